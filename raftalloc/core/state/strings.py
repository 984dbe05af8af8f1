"""Reference-counted string interning, which lets tables store strings as integers.

ID 0 is permanently the empty string. Unreferenced strings are collected lazily because agents tend
to return. Once the pool is large, `sweep` advances a cursor over two IDs per released reference and
frees the unreferenced ones. Freed IDs are reused in LIFO order. All of this is replicated state, so
every replica assigns the same IDs.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence

import numpy as np

from raftalloc.core.columnar.columns import Column, are_within
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.fields import picked

PATIENCE = 4_096
"""Minimum number of released references between sweeps."""
KEPT = 65_536
"""Pools up to this size (a few MB) are never swept."""
_FREE = -1
"""Reference count that marks a free ID."""


class _Numbers(dict[str, int]):
    """A dict that returns -1 for unknown strings. A hit runs no Python code."""

    __slots__ = ()

    def __missing__(self, _text: str) -> int:
        return -1


class Names:
    """A two-way mapping between strings and integer IDs."""

    __slots__ = ("_free", "_hand", "_numbers", "_references", "_released", "_texts")

    def __init__(
        self,
        texts: Sequence[str] = ("",),
        references: Sequence[int] = (1,),
        free: Sequence[int] = (),
        sweep: Sequence[int] = (0, 0),
    ) -> None:
        """Create an empty pool, or restore one from the output of `to_snapshot`."""
        self._texts = list(texts)
        self._references = array("q", references)
        self._free = list(free)
        self._hand, self._released = sweep
        for number in free:
            self._references[number] = _FREE
        self._numbers = _Numbers(zip(self._texts, range(len(self._texts)), strict=True))
        self._numbers[""] = 0  # Free IDs also hold the empty string.

    def acquire(self, text: str) -> int:
        """Add a reference to a string and return its ID."""
        number = self._number(text)
        self._references[number] += 1
        return number

    def _number(self, text: str) -> int:
        """Return a string's ID, assigning one if needed."""
        number = self._numbers[text]
        if number >= 0:
            return number
        if self._free:
            number = self._free.pop()
            self._texts[number] = text
            self._references[number] = 0
        else:
            number = len(self._texts)
            self._texts.append(text)
            self._references.append(0)
        self._numbers[text] = number
        return number

    def release(self, number: int) -> None:
        """Drop one reference."""
        assert self._references[number] > 0, "string reference count underflow"
        self._references[number] -= 1
        self._released += 1

    def acquire_all(self, texts: Sequence[str], places: Column) -> Column:
        """Acquire `texts[i]` for each of `indices` in order, looking up each string once."""
        used, which = distinct(places)
        words = picked(texts, used)
        known = list(map(self._numbers.__getitem__, words))
        if -1 in known:
            known = list(map(self._number, words))
        numbers = np.array(known, np.int64)[which]
        np.add.at(np.frombuffer(self._references, np.int64), numbers, 1)
        return numbers

    def release_all(self, numbers: Column) -> None:
        """Drop one reference per element."""
        references = np.frombuffer(self._references, np.int64)
        np.add.at(references, numbers, -1)
        assert are_within(references[numbers], 0), "string reference count underflow"
        self._released += len(numbers)

    def sweep(self) -> None:
        """Free the unreferenced IDs in the next range, if enough references were released.

        Call only between log entries. No ID is freed within an entry, so batched reference updates
        can be applied in any order.
        """
        if self._released < PATIENCE:
            return
        if len(self._texts) - len(self._free) <= KEPT:
            self._released = 0
            return
        end = min(self._hand + 2 * self._released, len(self._texts))
        references = np.frombuffer(self._references, np.int64)[self._hand : end]
        idle = (np.flatnonzero(references == 0) + self._hand).tolist()
        del references  # An exported buffer would prevent the array from growing.
        for number in idle[idle[:1] == [0] :]:  # Never free the empty string.
            del self._numbers[self._texts[number]]
            self._texts[number], self._references[number] = "", _FREE
            self._free.append(number)
        self._hand = end if end < len(self._texts) else 0
        self._released = 0

    def find(self, text: str) -> int:
        """Return a string's ID, or -1 if it is not interned."""
        return self._numbers[text]

    @property
    def finding(self) -> Callable[[str], int]:
        """An equivalent of `find` without Python call overhead, for bulk lookups."""
        return self._numbers.__getitem__

    def text(self, number: int) -> str:
        """Return the string with this ID."""
        return self._texts[number]

    def texts(self, numbers: Sequence[int]) -> Sequence[str]:
        """Return the string for each ID."""
        return picked(self._texts, numbers)

    def count(self) -> int:
        """Count the referenced strings, including the empty string."""
        return int((np.frombuffer(self._references, np.int64) > 0).sum())

    def parts(self) -> tuple[Sequence[str], Sequence[int], Sequence[int], Sequence[int]]:
        """Return the strings, reference counts, free IDs and sweep progress."""
        return self._texts, self._references, self._free, (self._hand, self._released)

"""Interned strings with reference counts: the tables hold int64 numbers, this holds the texts.

Number 0 is the empty text and is never given back. A text that nobody refers to any more keeps its number for a while,
since agents come again: once there are many, and some thousands of references were given back, `sweep` looks at twice
as many numbers, the next ones each time, and frees those without any. A freed number is used again, the latest freed
first. All of it is part of the state, so every replica gives the same text the same number.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence

import numpy as np

from raftalloc.core.columnar.columns import Column, are_within
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.fields import picked

PATIENCE = 4_096
"""So many references are given back before some numbers are looked at."""
KEPT = 65_536
"""So many texts are kept, whether anybody refers to them or not: a few MB."""
_FREE = -1
"""In place of the references of a number that is free."""


class _Numbers(dict[str, int]):
    """-1 for a text that has no number: a look-up of one that has runs no Python."""

    __slots__ = ()

    def __missing__(self, _text: str) -> int:
        return -1


class Names:
    """Text <-> number."""

    __slots__ = ("_free", "_hand", "_numbers", "_references", "_released", "_texts")

    def __init__(
        self,
        texts: Sequence[str] = ("",),
        references: Sequence[int] = (1,),
        free: Sequence[int] = (),
        sweep: Sequence[int] = (0, 0),
    ) -> None:
        """Start with the empty text alone, or with what `parts` gave."""
        self._texts = list(texts)
        self._references = array("q", references)
        self._free = list(free)
        self._hand, self._released = sweep
        for number in free:
            self._references[number] = _FREE
        self._numbers = _Numbers(zip(self._texts, range(len(self._texts)), strict=True))
        self._numbers[""] = 0  # which free numbers have as well

    def acquire(self, text: str) -> int:
        """The number of a text, with one more reference."""
        number = self._number(text)
        self._references[number] += 1
        return number

    def _number(self, text: str) -> int:
        """The number of a text, which may be new."""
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
        """One reference less."""
        assert self._references[number] > 0, "a name was released more often than acquired"
        self._references[number] -= 1
        self._released += 1

    def acquire_all(self, texts: Sequence[str], places: Column) -> Column:
        """(places,): as `acquire` of the text at each, in order; but each is looked up once."""
        used, which = distinct(places)
        words = picked(texts, used)
        known = list(map(self._numbers.__getitem__, words))
        if -1 in known:
            known = list(map(self._number, words))
        numbers = np.array(known, np.int64)[which]
        np.add.at(np.frombuffer(self._references, np.int64), numbers, 1)
        return numbers

    def release_all(self, numbers: Column) -> None:
        """As `release` of each."""
        references = np.frombuffer(self._references, np.int64)
        np.add.at(references, numbers, -1)
        assert are_within(references[numbers], 0), "a name was released too often"
        self._released += len(numbers)

    def sweep(self) -> None:
        """Between entries: free what nobody refers to of the next numbers, if enough was given back since last time.

        Within an entry no number is freed, so that many changes can be made at once, whatever their order.
        """
        if self._released < PATIENCE:
            return
        if len(self._texts) - len(self._free) <= KEPT:
            self._released = 0
            return
        end = min(self._hand + 2 * self._released, len(self._texts))
        references = np.frombuffer(self._references, np.int64)[self._hand : end]
        idle = (np.flatnonzero(references == 0) + self._hand).tolist()
        del references  # or the array could not grow
        for number in idle[idle[:1] == [0] :]:  # all but the empty text
            del self._numbers[self._texts[number]]
            self._texts[number], self._references[number] = "", _FREE
            self._free.append(number)
        self._hand = end if end < len(self._texts) else 0
        self._released = 0

    def find(self, text: str) -> int:
        """The number of a text, or -1 where it has none: then nobody refers to it."""
        return self._numbers[text]

    @property
    def finding(self) -> Callable[[str], int]:
        """`find`, for who asks for thousands."""
        return self._numbers.__getitem__

    def text(self, number: int) -> str:
        """The text of a number."""
        return self._texts[number]

    def texts(self, numbers: Sequence[int]) -> Sequence[str]:
        """Those of many."""
        return picked(self._texts, numbers)

    def count(self) -> int:
        """Texts that somebody refers to, and the empty one."""
        return int((np.frombuffer(self._references, np.int64) > 0).sum())

    def parts(self) -> tuple[Sequence[str], Sequence[int], Sequence[int], Sequence[int]]:
        """Texts, references and free numbers, and how far `sweep` is: all there is to write down."""
        return self._texts, self._references, self._free, (self._hand, self._released)

"""Reference-counted string interning, which lets tables store strings as integers.

ID 0 is permanently the empty string. An ID is *unreferenced* while its count is 0, but keeps its
string, because the same agent IDs tend to be used again. Only a sweep makes it *free* for another.

Once the pool is large, `sweep` advances a cursor over two IDs per released reference and
frees the unreferenced ones. `sweep_periodically` advances the same cursor in a pool of any size.
Freed IDs are reused in LIFO order. All of this is replicated state, so every replica assigns the same
IDs.
"""

from array import array
from collections.abc import Callable, Sequence

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, all_in_range
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.fields import select_strings

SWEEP_INTERVAL = 4_096
"""Minimum number of released references between sweeps."""
SWEEP_MIN_SIZE = 65_536
"""`sweep` skips pools up to this size (a few MB)."""
PERIODIC_SWEEP_SIZE = 8_192
"""IDs that one call of `sweep_periodically` visits."""
_FREE = -1
"""Reference count that marks a free ID."""


class _IdMap(dict[str, int]):
    """A dict that returns -1 for unknown strings. A hit runs no Python code."""

    __slots__ = ()

    def __missing__(self, _text: str) -> int:
        return -1


class StringPool:
    """A two-way mapping between strings and integer IDs."""

    __slots__ = ("_cursor", "_free", "_ids", "_references", "_released", "_texts")

    def __init__(
        self,
        texts: Sequence[str] = ("",),
        references: Sequence[int] = (1,),
        free: Sequence[int] = (),
        sweep: Sequence[int] = (0, 0),
    ) -> None:
        """Create an empty pool, or restore one from the output of `to_snapshot`.

        `texts` and `references` are indexed by ID. `free` is a stack of IDs, whose last is reused first.
        """
        self._texts = list(texts)
        self._references = array("q", references)
        self._free = list(free)
        # The next ID to sweep, and the references released since the last `sweep` that was due.
        self._cursor, self._released = sweep
        for string_id in free:
            self._references[string_id] = _FREE
        self._ids = _IdMap(zip(self._texts, range(len(self._texts)), strict=True))
        self._ids[""] = 0  # Free IDs also hold "", so one of them may have overwritten this.

    def acquire(self, text: str) -> int:
        """Add a reference to a string and return its ID."""
        string_id = self._intern(text)
        self._references[string_id] += 1
        return string_id

    def _intern(self, text: str) -> int:
        """Return a string's ID, assigning one if needed."""
        string_id = self._ids[text]
        if string_id >= 0:
            return string_id
        if self._free:
            string_id = self._free.pop()
            self._texts[string_id] = text
            self._references[string_id] = 0
        else:
            string_id = len(self._texts)
            self._texts.append(text)
            self._references.append(0)
        self._ids[text] = string_id
        return string_id

    def release(self, string_id: int) -> None:
        """Drop one reference."""
        assert self._references[string_id] > 0, "string reference count underflow"
        self._references[string_id] -= 1
        self._released += 1

    def is_referenced(self, string_id: int) -> bool:
        return self._references[string_id] > 0

    def acquire_all(self, texts: Sequence[str], indices: Column) -> Column:
        """Acquire `texts[i]` for each of `indices` in order, looking up each string once."""
        used, inverse = distinct(indices)
        unique_texts = select_strings(texts, used)
        unique_ids = list(map(self._ids.__getitem__, unique_texts))
        if -1 in unique_ids:  # Some are new, so take the slower path that assigns IDs.
            unique_ids = list(map(self._intern, unique_texts))
        string_ids = np.array(unique_ids, np.int64)[inverse]
        # This updates the counts in place. Unlike `+=`, `add.at` counts a repeated ID each time.
        np.add.at(np.frombuffer(self._references, np.int64), string_ids, 1)
        return string_ids

    def release_all(self, string_ids: Column) -> None:
        """Drop one reference per element."""
        references = np.frombuffer(self._references, np.int64)
        np.add.at(references, string_ids, -1)
        assert all_in_range(references[string_ids], 0), "string reference count underflow"
        self._released += len(string_ids)

    def sweep(self) -> None:
        """Free the unreferenced IDs in the next range, if enough references were released.

        Call only between log entries. No ID is freed within an entry, so batched reference updates
        can be applied in any order.
        """
        if self._released < SWEEP_INTERVAL:
            return
        if len(self._texts) - len(self._free) > SWEEP_MIN_SIZE:
            # Visiting more IDs than were released lets the sweep outpace the garbage.
            self._free_unreferenced(2 * self._released)
        self._released = 0

    def sweep_periodically(self) -> None:
        """Free the unreferenced IDs in the next range, and shrink a pool that is mostly free.

        Call only between log entries, like `sweep`.
        """
        self._free_unreferenced(PERIODIC_SWEEP_SIZE)
        has_finished_round = self._cursor == 0
        if has_finished_round and 2 * len(self._free) > len(self._texts):
            self._trim()

    def _trim(self) -> None:
        """Drop the free IDs at the end, and reuse the lowest of the others first."""
        work.spend(len(self._texts) // 10)
        is_assigned = np.array(self._references) != _FREE
        size = np.flatnonzero(is_assigned).item(-1) + 1
        del self._texts[size:]
        del self._references[size:]
        # Descending, because `_intern` pops from the end.
        self._free = np.flatnonzero(~is_assigned[:size])[::-1].tolist()

    def _free_unreferenced(self, count: int) -> None:
        """Advance the cursor over `count` IDs, or to the end of the pool, from where it restarts."""
        end = min(self._cursor + count, len(self._texts))
        references = np.frombuffer(self._references, np.int64)[self._cursor : end]
        unreferenced = (np.flatnonzero(references == 0) + self._cursor).tolist()
        del references  # An exported buffer would prevent the array from growing.
        for string_id in unreferenced:
            if string_id == 0:  # The empty string is permanent.
                continue
            del self._ids[self._texts[string_id]]
            self._texts[string_id] = ""
            self._references[string_id] = _FREE
            self._free.append(string_id)
        self._cursor = end if end < len(self._texts) else 0

    def find(self, text: str) -> int:
        """Return a string's ID, or -1 if it is not interned."""
        return self._ids[text]

    @property
    def fast_find(self) -> Callable[[str], int]:
        """An equivalent of `find` without Python call overhead, for bulk lookups."""
        return self._ids.__getitem__

    def text(self, string_id: int) -> str:
        """Return the string with this ID."""
        return self._texts[string_id]

    def texts(self, string_ids: Sequence[int]) -> Sequence[str]:
        """Return the string for each ID."""
        return select_strings(self._texts, string_ids)

    def count(self) -> int:
        """Count the referenced strings, including the empty string."""
        return int(np.count_nonzero(np.frombuffer(self._references, np.int64) > 0))

    def to_snapshot(self) -> tuple[Sequence[str], Sequence[int], Sequence[int], Sequence[int]]:
        """Return the strings, reference counts, free IDs and sweep progress."""
        return self._texts, self._references, self._free, (self._cursor, self._released)

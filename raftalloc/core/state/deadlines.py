"""What the state calls for at a later time, earliest first.

A heap of (time, sort, subject), derived from the tables and rebuilt after a restore. An item whose subject has another
deadline by now is stale and passed over; so the heap may hold more than the state, but what fires, and in which order,
depends on the state alone. Allocations are not in it: `due` finds the first of them.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable

from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.deadline_index import NEVER, Due

# At one moment what ends goes before what begins, so that room is there when it is wanted.
ALLOCATION = 0
RESERVATION_END = 1
DRAIN = 2
RESERVATION_START = 3
WAIT = 4
AGE = 5
SEEK = 6
MEASURED = 7
DRAIN_TRY = 8
DELEGATION = 9
OVERRUN = 10
BURST = 11
ADJUSTMENT = 12

PATIENT = (MEASURED, DRAIN_TRY, DELEGATION, ADJUSTMENT)
"""Of these nobody minds how exactly the log knows the time until they are due."""

Item = tuple[int, int, int | str]
"""(time in ms, sort, subject id; of a drain, and of what a node measured, the node id)."""


class Deadlines:
    """The heap. `current(sort, subject)` answers the subject's deadline now, 0 where it has none."""

    def __init__(self, current: Callable[[int, int | str], int], due: Due | None = None) -> None:
        """Start with none. due: what knows the allocations, of which there are too many for a heap."""
        self._heap: list[Item] = []
        self._current = current
        self._due = due
        self._impatient = 0

    def push(self, at_ms: int, sort: int, subject: int | str) -> None:
        """Something is due at at_ms; 0: never."""
        if at_ms:
            heapq.heappush(self._heap, (at_ms, sort, subject))
            self._impatient += sort not in PATIENT

    def first(self, now_ms: int = 0) -> Item | None:
        """What is due first, or None. now_ms: so late it is already."""
        allocation = self._due.first(now_ms) if self._due is not None else None
        item = self._first_of_heap()
        if allocation is None or (item is not None and item[0] < allocation[0]):
            return item
        return allocation[0], ALLOCATION, allocation[1]

    def _first_of_heap(self) -> Item | None:
        while self._heap:
            at_ms, sort, subject = self._heap[0]
            if self._current(sort, subject) == at_ms:
                return self._heap[0]
            heapq.heappop(self._heap)
            self._impatient -= sort not in PATIENT
        return None

    @property
    def any_impatient(self) -> bool:
        """Whether anything but what is PATIENT may be due one day; stale items count until their time has come."""
        return self._impatient > 0 or (self._due is not None and self._due.least_ms.item(0) < NEVER)

    def due(self, now_ms: int) -> Item | None:
        """What is due first, if that is by now. O(1) where nothing is: this is asked twice a command."""
        if (not self._heap or self._heap[0][0] > now_ms) and (
            self._due is None or self._due.least_ms.item(0) > now_ms
        ):
            return None
        item = self.first(now_ms)
        return item if item is not None and item[0] <= now_ms else None

    def allocations_due(self, now_ms: int) -> Column:
        """Rows of some that are due by now, before anything else, in the order in which `due` would name them."""
        assert self._due is not None, "there are allocations"
        other = self._first_of_heap()
        return self._due.rows_due(min(now_ms, other[0]) if other else now_ms)

    def clear(self) -> None:
        """Forget all, before a rebuild."""
        self._heap.clear()
        self._impatient = 0
        if self._due is not None:
            self._due.clear()

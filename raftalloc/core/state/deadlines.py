"""The state machine's timers: a min-heap with lazy deletion.

The heap is derived and is rebuilt after a restore. An entry is discarded if its subject's deadline
has changed, so the timers that fire, and their order, depend only on the state. Allocation
deadlines are too numerous for the heap and come from a `DeadlineIndex`.

A timer is never cancelled. For example, moving a drain's deadline from 50 to 80 pushes a second
entry. When the entry for 50 reaches the top, the state says 80, so the entry is stale and is
dropped.
"""

import heapq
from collections.abc import Callable
from enum import IntEnum
from functools import cache
from typing import Literal

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.deadline_index import NEVER, DeadlineIndex


class TimerType(IntEnum):
    """The timers that `settle` fires as it brings the state up to the current time.

    The numbers break ties, so they affect decisions. Ends precede starts to free capacity first.
    """

    ALLOCATION = 0  # An allocation's duration, lease, grace period or migration runs out.
    RESERVATION_END = 1
    DRAIN = 2
    RESERVATION_START = 3
    WAIT = 4  # A pending request is withdrawn.
    AGE = 5  # A pending request gains a priority class.
    VICTIM_SEARCH = 6
    LOAD_REPORT = 7  # A node's measured load expires.
    DRAIN_RETRY = 8
    DELEGATION = 9  # A delegated budget expires.
    OVERRUN = 10  # An exceeded quota begins to preempt.
    BURST = 11  # A quota's burst above its limit ends, or has recharged.
    ADJUSTMENT = 12  # A rule that adjusts a quota automatically is due.
    NODE_THROTTLE = 13
    RESERVATION_CHECK = 17  # 14 to 16 belong to `RateTimerType`.
    LOST_NODE = 18  # The allocations on a lost node time out.
    RESERVATION_IDLE = 19
    POOL_EVICTION = 20
    CARD_REPORT = 21  # A node's report of its GPUs expires.


NodeTimerType = Literal[
    TimerType.CARD_REPORT,
    TimerType.DRAIN,
    TimerType.DRAIN_RETRY,
    TimerType.LOAD_REPORT,
    TimerType.LOST_NODE,
    TimerType.NODE_THROTTLE,
]
"""The timers whose subject is a node ID."""


class RateTimerType(IntEnum):
    """The timers of rate limits, which have a heap of their own."""

    HOLD = 14
    HEALTH = 15
    SWEEP = 16


IMMEDIATELY = 1
"""A deadline that has always passed, for work that must precede all other timers. 0 means none."""

PASSIVE_TIMERS = (
    TimerType.CARD_REPORT,
    TimerType.LOST_NODE,
    TimerType.LOAD_REPORT,
    TimerType.DRAIN_RETRY,
    TimerType.DELEGATION,
    TimerType.ADJUSTMENT,
    TimerType.NODE_THROTTLE,
)
"""Timers that do not need the cluster clock to be kept current before they are due.

Cluster time advances only with log entries. The other timers are *clock-sensitive*: they can make an
idle leader log the time regularly (see `machine.needs_clock_ticks`).
"""

Timer = tuple[int, int, int | str]
"""(time in ms, timer type, subject). The subject is a numeric ID or a name."""


class Deadlines:
    """A timer heap. `current(timer_type, subject)` returns the valid deadline, or 0 if none.

    `allocations` adds the allocation deadlines, which are merged with the heap but never stored in it.
    """

    def __init__(
        self, current: Callable[[int, int | str], int], allocations: DeadlineIndex | None = None
    ) -> None:
        self._heap: list[Timer] = []
        self._current = current
        self._allocations = allocations
        # Heap entries outside `PASSIVE_TIMERS`, including stale ones.
        self._clock_sensitive_count = 0
        self._compacted_size = 0  # The heap's size after the last `drop_stale`.

    def push(self, at_ms: int, timer_type: int, subject: int | str) -> None:
        """Schedule a timer, unless `at_ms` is 0."""
        if at_ms:
            heapq.heappush(self._heap, (at_ms, timer_type, subject))
            self._clock_sensitive_count += timer_type not in PASSIVE_TIMERS

    def compact(self) -> None:
        """Drop stale and duplicate entries whenever the heap has doubled.

        `first` discards only the entries ahead of the earliest valid timer. The rest could stay
        until their deadlines, which can be years away.
        """
        if len(self._heap) > 2 * self._compacted_size + 64:  # The 64 spares small heaps.
            self.drop_stale()

    def drop_stale(self) -> None:
        current = cache(self._current)  # A busy subject has many stale entries.
        valid = dict.fromkeys(
            (at_ms, timer_type, subject)
            for at_ms, timer_type, subject in work.counted(self._heap, 2)
            if current(timer_type, subject) == at_ms
        )
        self._heap.clear()
        self._clock_sensitive_count = 0
        for timer in work.counted(valid, 1):
            self.push(*timer)
        self._compacted_size = len(valid)

    def first(self, now_ms: int = 0) -> Timer | None:
        """Return the earliest timer, or None. `now_ms` is a lower bound on the current time."""
        allocation = self._allocations.earliest(now_ms) if self._allocations is not None else None
        timer = self._peek_heap() if self._heap else None
        if allocation is None:
            return timer
        allocation_ms, allocation_id = allocation
        if timer is not None and timer[0] < allocation_ms:  # An allocation wins a tie.
            return timer
        return allocation_ms, TimerType.ALLOCATION, allocation_id

    def _peek_heap(self) -> Timer | None:
        """Return the earliest valid entry, discarding the stale ones ahead of it."""
        while self._heap:
            at_ms, timer_type, subject = self._heap[0]
            if self._current(timer_type, subject) == at_ms:
                return self._heap[0]
            heapq.heappop(self._heap)
            self._clock_sensitive_count -= timer_type not in PASSIVE_TIMERS
        return None

    @property
    def any_clock_sensitive(self) -> bool:
        """Whether any timer outside `PASSIVE_TIMERS` exists, counting stale heap entries."""
        return self._clock_sensitive_count > 0 or (
            self._allocations is not None and self._allocations.earliest_ms.item(0) < NEVER
        )

    def due(self, now_ms: int) -> Timer | None:
        """Return the earliest timer if it is due.

        This runs twice per command, and is O(1) when no timer is due.
        """
        # The heap's top, even if stale, and the index's one-element `earliest_ms` are lower bounds.
        if (not self._heap or self._heap[0][0] > now_ms) and (
            self._allocations is None or self._allocations.earliest_ms.item(0) > now_ms
        ):
            return None
        timer = self.first(now_ms)
        return timer if timer is not None and timer[0] <= now_ms else None

    def allocations_due(self, now_ms: int) -> Column:
        """Return a batch of due allocation rows that precede all other timers, in firing order."""
        assert self._allocations is not None, "this heap has no allocation deadline index"
        # Stop at the time of the next other timer. Allocations win a tie, so that time is included.
        other = self._peek_heap()
        return self._allocations.rows_due(min(now_ms, other[0]) if other else now_ms)

    def clear(self) -> None:
        self._heap.clear()
        self._clock_sensitive_count = 0
        if self._allocations is not None:
            self._allocations.clear()

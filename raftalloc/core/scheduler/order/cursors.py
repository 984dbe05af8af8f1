"""Track the request to try next in each queue bucket during one admission pass."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from raftalloc.core.model.events import (
    Queued,
)
from raftalloc.core.placement.demand import Demand
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    try_start,
)
from raftalloc.core.scheduler.reservations import imposed_end
from raftalloc.core.state.queue.buckets import UNKNOWN, QueueBucket
from raftalloc.core.state.root import State

_FOREVER = 1 << 62
_MIXED_BLOCKERS = Blocked(UNKNOWN, 1)
"""Marks a bucket whose requests have different blockers. Any release retries it."""


@dataclass(slots=True)
class _Cursor:
    """A position in one bucket. `shortest_ms` is the shortest duration blocked so far."""

    bucket: QueueBucket
    request_id: int
    remaining: Iterator[int]
    shortest_ms: int
    is_open_ended_blocked: bool = False


class BucketCursors:
    """Tracks the request to try next in each bucket during one scheduling pass."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._cursors: dict[int, _Cursor] = {}

    def current(self, bucket: QueueBucket) -> int:
        """Return the ID of the bucket's next request to try."""
        cursor = self._cursors.get(bucket.slot)
        return cursor.request_id if cursor else bucket.head

    def advance(
        self, bucket: QueueBucket, queued: Queued, demand: Demand, blocker: Blocked | None
    ) -> Blocked | None:
        """Record an attempt. Return the bucket's blocker, or None to keep trying it."""
        cursor = self._cursors.get(bucket.slot)
        if blocker is None and cursor is None:
            return None
        if blocker is not None and cursor is None:
            bucket_blocker = self._probe_shortest_run(bucket, queued, demand, blocker)
            if bucket_blocker is not None:
                return bucket_blocker
            cursor = self._cursors[bucket.slot] = self._new_cursor(bucket, queued)
        assert cursor is not None, "the bucket has no cursor"
        if blocker is not None:
            cursor.shortest_ms = min(cursor.shortest_ms, _duration_ms(queued))
            cursor.is_open_ended_blocked |= not queued.duration_ms
        return self._next_shorter(cursor)

    def reset(self) -> None:
        """Point every bucket back at its first request."""
        for cursor in self._cursors.values():
            if cursor.bucket.requests:
                self._state.queue.buckets.set_candidate(cursor.bucket.slot, cursor.bucket.head)
        self._cursors.clear()

    def slots(self) -> list[int]:
        """Return the buckets that have moved past their first request."""
        return list(self._cursors)

    def _probe_shortest_run(
        self, bucket: QueueBucket, queued: Queued, demand: Demand, blocker: Blocked
    ) -> Blocked | None:
        """Return the blocker of the whole bucket, or None if a 1 ms request would fit."""
        state = self._state
        duration_matters = state.reservations.any_upcoming() or state.has_plans or state.has_budgets
        if len(bucket.requests) == 1 or not duration_matters:
            return blocker
        claims = (each for each in state.planned_starts.claims if each in bucket.requests)
        if queued.request_id not in state.planned_starts.claims and any(
            map(state.has_firm_claim, claims)
        ):
            return None  # The probe cannot use the capacity that a shorter request has claimed.
        probe = try_start(state, replace(queued, duration_ms=1), demand)
        if not isinstance(probe, Blocked):
            return None
        same = (probe.reason, probe.quota_row) == (blocker.reason, blocker.quota_row)
        return blocker if same and probe.held_for == blocker.held_for else _MIXED_BLOCKERS

    def _new_cursor(self, bucket: QueueBucket, queued: Queued) -> _Cursor:
        remaining = iter(
            [request_id for request_id in bucket.requests if request_id > queued.request_id]
        )
        return _Cursor(bucket, queued.request_id, remaining, _FOREVER + 1)

    def _next_shorter(self, cursor: _Cursor) -> Blocked | None:
        requests = self._state.queue.requests
        for request_id in cursor.remaining:
            queued = requests[request_id].queued
            if _duration_ms(queued) < cursor.shortest_ms or (
                not cursor.is_open_ended_blocked and imposed_end.applies(self._state, queued)
            ):
                cursor.request_id = request_id
                self._state.queue.buckets.set_candidate(cursor.bucket.slot, request_id)
                return None
        return _MIXED_BLOCKERS


def _duration_ms(queued: Queued) -> int:
    return queued.duration_ms or _FOREVER

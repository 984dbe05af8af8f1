"""Track the request to try next in each queue bucket during one admission pass.

A bucket is served from its head, unless a reservation, plan or budget blocks only its longer
requests. A cursor then moves to the next request that is shorter than all blocked ones, and the
bucket takes that request's place in the queue order (`set_candidate`).

For example, a bucket has requests for 3, 4, 2 and 1 hours, and a reservation needs the node in 90
minutes. The cursor fails at 3, skips 4, fails at 2, and reaches 1, which starts.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice

from raftalloc.core import work
from raftalloc.core.model.events import (
    Queued,
)
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.scheduler.backfill.spare_access import BucketAccess, loosest_plans
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    place_members,
    try_start,
)
from raftalloc.core.scheduler.order.rules4 import ClaimsByArrival
from raftalloc.core.scheduler.reservations import imposed_end
from raftalloc.core.state.queue.buckets import UNKNOWN, QueueBucket
from raftalloc.core.state.root import State

_FOREVER = 1 << 62
"""The duration by which a request without one is compared."""
_NO_SINGLE_BLOCKER = Blocked(UNKNOWN, members=1)
"""The result for a bucket whose requests may be blocked for different reasons. Any release retries it.

That includes a bucket whose cursor has reached the end. `members` is only a placeholder here.
"""


@dataclass(slots=True)
class _Cursor:
    """A position in one bucket.

    Attributes:
        request_id: The request to try.
        remaining: The IDs of the requests behind it.
        shortest_ms: The shortest duration blocked so far.
        is_open_ended_blocked: Whether a request without a duration has been blocked.
        follows_turns: Whether the bucket has several agents, so that any grant can reorder it.
        shortest_by_access: `shortest_ms` for each `BucketAccess.key`, if plans have spare kinds.
    """

    bucket: QueueBucket
    request_id: int
    remaining: Iterator[int]
    shortest_ms: int
    is_open_ended_blocked: bool = False
    follows_turns: bool = False
    shortest_by_access: dict[tuple[int, ...], int] = field(default_factory=dict)


class _ClaimsByTurn:
    """Keeps a request that gets ahead of a preemptor, by its turn or a new priority, from hiding it."""

    def may_precede(self, state: State, _head: Queued) -> Collection[int]:
        """Return the requests whose claims may come due while a bucket's head is blocked."""
        return state.planned_starts.claims

    def never_skipped(self, state: State) -> Collection[int]:
        """Return the requests that a cursor tries whatever their durations."""
        return state.planned_starts.claims


class BucketCursors:
    """Tracks the request to try next in each bucket during one scheduling pass."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._cursors: dict[int, _Cursor] = {}
        self._claims = _ClaimsByTurn() if state.rules.claims_in_any_order else ClaimsByArrival()

    def current(self, bucket: QueueBucket) -> int:
        """Return the ID of the bucket's next request to try."""
        cursor = self._cursors.get(bucket.slot)
        return cursor.request_id if cursor else bucket.head

    def advance(
        self, bucket: QueueBucket, queued: Queued, demand: Demand, blocker: Blocked | None
    ) -> Blocked | None:
        """Record an attempt at `queued`, whose `blocker` is None if it was not blocked.

        Return the blocker of the whole bucket, or None to keep trying it.
        """
        cursor = self._cursors.get(bucket.slot)
        # A bucket gets a cursor only once its head is blocked and a later request may fit.
        if cursor is None:
            if blocker is None:
                return None
            bucket_blocker = self._probe_shortest_run(bucket, queued, demand, blocker)
            if bucket_blocker is not None:
                return bucket_blocker
            cursor = self._new_cursor(bucket, queued)
            self._cursors[bucket.slot] = cursor
        access = BucketAccess(self._state, queued)
        if blocker is not None:
            cursor.shortest_by_access[access.key(queued)] = queued.duration_ms
            cursor.shortest_ms = min(cursor.shortest_ms, _duration_ms(queued))
            cursor.is_open_ended_blocked |= not queued.duration_ms
        return self._next_shorter(cursor, access)

    def reset(self) -> None:
        """Point every bucket back at its first request."""
        for cursor in self._cursors.values():
            if cursor.bucket.requests:
                self._state.queue.buckets.set_candidate(cursor.bucket.slot, cursor.bucket.head)
        self._cursors.clear()

    def reset_shared(self) -> None:
        """Point the buckets in which agents take turns back at their heads, after a grant."""
        for slot, cursor in list(self._cursors.items()):
            if cursor.follows_turns:
                del self._cursors[slot]
                if cursor.bucket.requests:
                    self._state.queue.buckets.set_candidate(slot, cursor.bucket.head)

    def slots(self) -> Collection[int]:
        """Return a view of the buckets that have moved past their first request."""
        return self._cursors.keys()

    def _probe_shortest_run(
        self, bucket: QueueBucket, queued: Queued, demand: Demand, blocker: Blocked
    ) -> Blocked | None:
        """Return the blocker of the whole bucket, or None if another of its requests may fit.

        The probe is `queued` shortened to 1 ms. If that is blocked, so is every duration.
        """
        state = self._state
        duration_matters = state.reservations.any_upcoming() or state.has_plans or state.has_budgets
        if len(bucket.requests) == 1 or not duration_matters:
            return blocker
        claims = self._claims.may_precede(state, queued)
        claimants = (
            each for each in claims if each in bucket.requests and each != queued.request_id
        )
        if any(map(state.has_firm_claim, claimants)):
            # Another request here has a claim on what its victims free. It may use that capacity, but
            # the probe may not, so the probe would prove nothing.
            return _NO_SINGLE_BLOCKER if _lacks_free_capacity(state, queued, demand) else None
        probe = try_start(
            state, replace(queued, duration_ms=1), demand, loosest_plans(state, queued)
        )
        if not isinstance(probe, Blocked):
            return None
        has_same_cause = (
            probe.reason == blocker.reason
            and probe.quota_row == blocker.quota_row
            and probe.held_for == blocker.held_for
        )
        return blocker if has_same_cause else _NO_SINGLE_BLOCKER

    def _new_cursor(self, bucket: QueueBucket, queued: Queued) -> _Cursor:
        remaining: Iterator[int]
        if bucket.is_shared:
            remaining = iter(work.counted(islice(bucket.in_order(), 1, None), 2))
        else:
            remaining = iter([each for each in bucket.requests if each > queued.request_id])
        # Nothing is blocked yet, so even a request without a duration counts as shorter.
        return _Cursor(
            bucket, queued.request_id, remaining, _FOREVER + 1, follows_turns=bucket.is_shared
        )

    def _next_shorter(self, cursor: _Cursor, access: BucketAccess) -> Blocked | None:
        """Move to the next request that may fit, or return a blocker at the end of the bucket."""
        state = self._state
        requests = state.queue.requests
        claims = self._claims.never_skipped(state)
        has_budgets = state.has_budgets and state.rules.committed_budgets
        for request_id in cursor.remaining:
            queued = requests[request_id].queued
            # A request without a duration may fit too, by running only until a reservation or a budget's end.
            may_end_early = imposed_end.applies(state, queued) or (
                has_budgets and not queued.duration_ms
            )
            if (
                _duration_ms(queued) < cursor.shortest_ms
                or request_id in claims
                or (may_end_early and not cursor.is_open_ended_blocked)
                or (access.matters and _has_better_access(cursor, access, queued))
            ):
                cursor.request_id = request_id
                self._state.queue.buckets.set_candidate(cursor.bucket.slot, request_id)
                return None
        return _NO_SINGLE_BLOCKER


def _lacks_free_capacity(state: State, queued: Queued, demand: Demand) -> bool:
    """Return whether no request like this one could start now, even if it ignored every plan.

    That saves an attempt for each preemptor whose victims still run.
    """
    if queued.gang or not (queued.terms.is_simple and state.rules.total_order):
        return False
    capacity = FreeCapacity(state)
    capacity.planned_starts = None
    return place_members(state, capacity, queued, demand, end_ms=0) is None


def _has_better_access(cursor: _Cursor, access: BucketAccess, queued: Queued) -> bool:
    """Return whether a request may get spare kinds that plans kept from the blocked ones."""
    return queued.duration_ms < cursor.shortest_by_access.get(access.key(queued), _FOREVER)


def _duration_ms(queued: Queued) -> int:
    return queued.duration_ms or _FOREVER

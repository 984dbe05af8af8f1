"""Keep new reservations from taking what is kept for an overdue request, a preemptor or a wait.

A stream of reservations could otherwise starve those. A reservation of higher priority still goes
first, and the planned starts of requests that are not overdue do not restrict it.
"""

from __future__ import annotations

from raftalloc.core import work
from raftalloc.core.model.commands import Reserve
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.quota.checks import Charge
from raftalloc.core.scheduler.backfill.blocking_plan import held_rejection
from raftalloc.core.scheduler.backfill.forecast import subtract_plan
from raftalloc.core.scheduler.backfill.planned_quota import find_conflict
from raftalloc.core.scheduler.capacity_waits import waits
from raftalloc.core.scheduler.order.ranking import is_overdue
from raftalloc.core.state.queue.planned_starts import PlannedStart
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.table import DISTANT_MS
from raftalloc.core.state.root import State


class PlansAhead:
    """The planned starts that a reservation must respect."""

    def __init__(self, state: State, command: Reserve, owner_id: int) -> None:
        self._state = state
        self._command = command
        self._wait_holds = waits.holds_ahead(state, command.priority, owner_id)
        plans = work.counted(state.planned_starts.by_id.values(), 3)
        self._plans = [plan for plan in plans if _goes_first(state, plan, command.priority)]

    def ends_ms(self) -> list[int]:
        """Return the distinct times at which a plan stops mattering, in ascending order."""
        ends = [_until_ms(self._state, plan) for plan in self._plans]
        return sorted(dict.fromkeys(ends + [hold.event.end_ms for hold in self._wait_holds]))

    def subtract_from(self, capacity: FreeCapacity, start_ms: int, end_ms: int) -> FreeCapacity:
        """Remove the plans that overlap a window from its capacity, and return that."""
        for plan in self._during(start_ms, end_ms):
            subtract_plan(self._state, plan, capacity.free, capacity.device_free)
        waits.subtract_plans(self._state, capacity, self._wait_holds, start_ms, end_ms)
        return capacity

    def victims(self, start_ms: int, end_ms: int) -> list[int]:
        """Return the allocation rows whose capacity the claims in a window take over."""
        state = self._state
        if not state.rules.booking_precedence:
            return []
        rows: list[int] = []
        for plan in self._during(start_ms, end_ms) + self._wait_holds:
            if plan.is_claim:
                rows += state.allocations.victims.get(plan.event.request_id, ())
        return rows

    def check_quota(
        self, parts: tuple[tuple[int, int], ...], start_ms: int, end_ms: int
    ) -> Rejection | None:
        """Return a rejection if these totals would leave an overlapping plan short of quota."""
        plans = self._during(start_ms, end_ms)
        charge = Charge(self._command.agent_type, self._command.agent_id, parts, 1, 0)
        # Like a resize, a reservation takes amounts but adds no allocation.
        conflict = find_conflict(self._state, charge, plans, is_resize=True) if plans else None
        return held_rejection(self._state, *conflict) if conflict else None

    def _during(self, start_ms: int, end_ms: int) -> list[PlannedStart]:
        return [
            plan
            for plan in work.counted(self._plans, 3)
            if plan.event.start_ms < end_ms and start_ms < _until_ms(self._state, plan)
        ]


def _goes_first(state: State, plan: PlannedStart, priority: int) -> bool:
    """Return whether a request's plan takes precedence over a reservation of this priority."""
    pending = state.queue.requests[plan.event.request_id]
    if pending.queued.priority < priority:
        return False
    if not (is_overdue(state, pending) or (plan.is_claim and state.rules.booking_precedence)):
        return False
    # Timers can book before the plans of a removed node have been dropped.
    return all(state.fleet.row(supplier) >= 0 for supplier in plan.amounts)


def _until_ms(state: State, plan: PlannedStart) -> int:
    """Return the time until which a plan keeps reservations away."""
    event = plan.event
    if event.end_ms:
        return event.end_ms
    if plan.is_claim and state.rules.booking_precedence:
        return FOREVER_MS
    # Without a duration, the request needs only enough time to be granted with an imposed end.
    return max(event.start_ms, event.expires_ms) + DISTANT_MS

"""Forecast what the waiting requests of a higher priority need, so that a booking takes its turn.

Backfill plans only the first few requests, but a booking can take capacity at any later time. So the
starts of the others are searched here, in order of priority and age. These plans are never stored.

Beyond `SEARCHES_MAX` starts, the suppliers that the remaining requests could use are closed to the booking
until an estimate of when those have run.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from raftalloc.core import work
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import matching_nodes, max_members_when_empty
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.scheduler.backfill.forecast import ReleaseForecast
from raftalloc.core.scheduler.backfill.planning import build_planned_start_event
from raftalloc.core.scheduler.backfill.start_search import start_behind
from raftalloc.core.scheduler.reservations.draws.fleet_parts import choices_within_quota
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.queue.plans import PlannedStart, build_planned_start
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State

SEARCHES_MAX: Final = 64


class Backlog:
    """The expected runs of some pending requests, behind the stored plans `ahead`.

    Attributes:
        plans: One for each start that was found. Its `end_ms` is 0 if its end is unknown.
        closed_until_ms: When the requests without a plan are expected to have run, or 0.
    """

    def __init__(
        self, state: State, requests: Sequence[PendingRequest], ahead: Sequence[PlannedStart]
    ) -> None:
        self._state = state
        self._ahead = tuple(ahead)
        self.plans: list[PlannedStart] = []
        self.closed_until_ms = 0
        # The requests of a bucket have the same demand and quota.
        samples = {pending.slot: pending.queued for pending in work.counted(requests, 1)}
        self._demands: dict[int, list[Demand]] = {
            slot: [demand for _, demand in choices_within_quota(state, queued)]
            for slot, queued in work.counted(samples.items(), 20)
        }
        self._unplanned: Counter[int] = Counter()  # Members by request ID.
        self._plan(sorted(requests, key=self._rank))
        if self._unplanned:
            self.closed_until_ms = self._estimate_end_ms()

    def close_suppliers(self, capacity: FreeCapacity) -> None:
        """Remove from `capacity` the kinds that the requests without a plan could take."""
        state = self._state
        requests = state.queue.requests
        slots = dict.fromkeys(requests[each].slot for each in work.counted(self._unplanned, 1))
        for slot in work.counted(slots, 20):
            for demand in self._demands[slot]:
                for role, _ in demand.by_role(1):
                    rows = matching_nodes(state, role) | ~state.fleet.is_node
                    for column, _ in role.supplied_parts:
                        capacity.free[rows, column] = 0

    def _rank(self, pending: PendingRequest) -> tuple[bool, int, int]:
        """Put the requests that lack quota last, so that they cannot use up the searches."""
        queued = pending.queued
        return not self._demands[pending.slot], -queued.priority, queued.request_id

    def _plan(self, requests: list[PendingRequest]) -> None:
        forecast = ReleaseForecast(self._state)
        planned = {plan.event.request_id: plan.event.members for plan in self._ahead}
        searches = 0
        for pending in work.counted(requests, 2):
            queued = pending.queued
            if queued.gang and queued.request_id in planned:
                continue
            members = pending.remaining - planned.get(queued.request_id, 0)
            while members > 0 and searches < SEARCHES_MAX:
                searches += 1
                plan = self._plan_start(forecast, pending)
                members = members - plan.event.members if plan and not queued.gang else 0
            if members > 0 and self._demands[pending.slot]:
                self._unplanned[queued.request_id] = members
        # One that stops waiting before the last of those starts is not expected to start.
        last_start_ms = max((plan.event.start_ms for plan in self.plans), default=0)
        for request_id in work.counted(list(self._unplanned), 1):
            if self._state.queue.requests[request_id].queued.deadline_ms < last_start_ms:
                del self._unplanned[request_id]

    def _plan_start(
        self, forecast: ReleaseForecast, pending: PendingRequest
    ) -> PlannedStart | None:
        """Add the plan of a request's next start, unless it cannot start within its wait."""
        start = start_behind(forecast, pending, (*self._ahead, *self.plans))
        if start is None or start.start_ms > pending.queued.deadline_ms:
            return None
        event = build_planned_start_event(
            self._state, start.option, start.placements, start.start_ms, start.end_ms, held=False
        )
        self.plans.append(build_planned_start(replace(event, members=start.members)))
        return self.plans[-1]

    def _estimate_end_ms(self) -> int:
        """Estimate when the requests without a plan have run.

        They follow the planned ones, at the pace of those or at that of an empty fleet, whichever is
        slower. The longest run is added, as in Graham's bound for list scheduling.
        """
        state = self._state
        member_ms: Counter[int] = Counter()  # By bucket slot.
        longest_ms = last_deadline_ms = 0
        for request_id, members in work.counted(self._unplanned.items(), 2):
            pending = state.queue.requests[request_id]
            if not pending.queued.duration_ms:
                return FOREVER_MS
            member_ms[pending.slot] += members * pending.queued.duration_ms
            longest_ms = max(longest_ms, pending.queued.duration_ms)
            last_deadline_ms = max(last_deadline_ms, pending.queued.deadline_ms)
        on_empty_fleet_ms = sum(
            total_ms // max(max_members_when_empty(state, self._demands[slot][0]), 1)
            for slot, total_ms in work.counted(member_ms.items(), 20)
        )
        events = [plan.event for plan in self.plans]
        starts = [event.start_ms for event in events] or [state.now_ms]
        planned_members = max(sum(event.members for event in events), 1)
        at_pace_ms = (max(starts) - min(starts)) * self._unplanned.total() // planned_members
        from_ms = max(starts + [event.end_ms for event in events])
        last_start_ms = min(from_ms + max(on_empty_fleet_ms, at_pace_ms), last_deadline_ms)
        return min(last_start_ms + longest_ms, FOREVER_MS)

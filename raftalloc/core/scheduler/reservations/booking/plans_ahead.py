"""Keep a new reservation from taking the resources that are kept for waiting work.

A stream of reservations could otherwise starve that work. A reservation respects:

- The plan of an overdue request, and with the rule `booking_precedence` any request's claim. These count
  only if the request's priority is at least the reservation's.
- With the rule `booking_turns`, every request of a higher priority (see `backlog`). Rules 4 respect only
  the plans of those that have waited for an ageing interval.
- The wait holds and wait claims that `waits.holds_ahead` selects.
"""

from functools import cached_property

from raftalloc.core import work
from raftalloc.core.model.commands import Reserve
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.quota.checks import Charge
from raftalloc.core.scheduler.backfill.blocking_plan import held_rejection
from raftalloc.core.scheduler.backfill.forecast import subtract_plan
from raftalloc.core.scheduler.backfill.planned_quota import find_conflict
from raftalloc.core.scheduler.capacity_waits import waits
from raftalloc.core.scheduler.order.classes import is_overdue
from raftalloc.core.scheduler.reservations.booking.backlog import Backlog
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.table import DISTANT_MS
from raftalloc.core.state.root import State

LATE_START_MS = 60_000
"""The time left free after a planned run. A late timer or an election would otherwise cost it its turn."""


class PlansAhead:
    """The plans and wait holds that a reservation must respect.

    `owner_id` is the ID of the reservation or its template. A lower ID wins a tie with a wait.
    """

    def __init__(
        self, state: State, command: Reserve, owner_id: int, *, with_backlog: bool = True
    ) -> None:
        self._state = state
        self._command = command
        self._wait_holds = waits.holds_ahead(state, command.priority, owner_id)
        plans = work.counted(state.planned_starts.by_id.values(), 3)
        self._stored = [plan for plan in plans if _goes_first(state, plan, command.priority)]
        # A series keeps its windows against the requests that arrive after it.
        template = state.templates.by_id.get(owner_id)
        self._last_index = template.index if template and template.event.cron else state.index
        self._with_backlog = with_backlog and state.rules.booking_turns

    def _is_in_backlog(self, pending: PendingRequest) -> bool:
        is_higher = pending.queued.priority > self._command.priority
        is_older = pending.index <= self._last_index
        needs_fleet = pending.queued.needs_fleet or not pending.queued.reservation_id
        return self._with_backlog and is_higher and is_older and needs_fleet

    @cached_property
    def _backlog(self) -> Backlog:
        queue = self._state.queue
        has_higher = self._with_backlog and (queue.buckets.priority > self._command.priority).any()
        requests = work.counted(queue.requests.values() if has_higher else (), 1)
        return Backlog(self._state, list(filter(self._is_in_backlog, requests)), self._stored)

    @property
    def has_backlog(self) -> bool:
        return bool(self._backlog.plans or self._backlog.closed_until_ms)

    @cached_property
    def _plans(self) -> list[PlannedStart]:
        return self._stored + self._backlog.plans

    def _until_ms(self, plan: PlannedStart) -> int:
        """Return the time until which a plan keeps reservations away."""
        if not self._is_in_backlog(self._state.queue.requests[plan.event.request_id]):
            return self._with_slack(_until_ms(self._state, plan))
        # Without a duration, or behind work that has none, it needs the capacity indefinitely.
        has_end = plan.event.end_ms and not plan.kind.expires
        return self._with_slack(plan.event.end_ms) if has_end else FOREVER_MS

    @property
    def _closed_until_ms(self) -> int:
        return self._with_slack(self._backlog.closed_until_ms)

    def _with_slack(self, end_ms: int) -> int:
        if end_ms and self._state.rules.late_start_slack:
            return min(end_ms + LATE_START_MS, FOREVER_MS)
        return end_ms

    def ends_ms(self) -> list[int]:
        """Return the distinct times at which a plan stops mattering, in ascending order."""
        ends = [*map(self._until_ms, self._plans), self._closed_until_ms]
        return sorted(dict.fromkeys(ends + [hold.event.end_ms for hold in self._wait_holds]))

    def subtract_from(self, capacity: FreeCapacity, start_ms: int, end_ms: int) -> FreeCapacity:
        """Subtract the plans and holds that overlap a window from `capacity` in place, and return it."""
        for plan in self._during(start_ms, end_ms):
            subtract_plan(self._state, plan, capacity.free, capacity.device_free)
        # `subtract_plans` itself skips the wait holds outside the window.
        waits.subtract_plans(self._state, capacity, self._wait_holds, start_ms, end_ms)
        if start_ms < self._closed_until_ms:
            self._backlog.close_suppliers(capacity)
        return capacity

    def victims(self, start_ms: int, end_ms: int) -> list[int]:
        """Return the victims of the requests' claims that overlap a window, and of all waits' claims.

        A claim reuses the capacity of these allocation rows. The caller treats them as ended before
        it subtracts the claims, or that capacity would count twice. Without the rule
        `booking_precedence`, none are returned.
        """
        state = self._state
        if not state.rules.booking_precedence:
            return []
        rows: list[int] = []
        for plan in self._during(start_ms, end_ms) + self._wait_holds:
            if plan.kind.is_claim:
                rows += state.allocations.victims.get(plan.event.request_id, ())
        return rows

    def check_quota(
        self, parts: tuple[tuple[int, int], ...], start_ms: int, end_ms: int
    ) -> Rejection | None:
        """Return a rejection if the reservation would leave an overlapping plan short of quota.

        `parts` are its `(kind column, amount)` totals over all nodes. Wait holds are not checked.
        """
        plans = self._during(start_ms, end_ms)
        # The window has already selected the plans, so the charge needs no end.
        charge = Charge(
            self._command.agent_type, self._command.agent_id, parts, members=1, until_ms=0
        )
        # Like a resize, a reservation takes amounts but adds no allocation.
        conflict = find_conflict(self._state, charge, plans, is_resize=True) if plans else None
        return held_rejection(self._state, *conflict) if conflict else None

    def _during(self, start_ms: int, end_ms: int) -> list[PlannedStart]:
        """Return the requests' plans that overlap a window. Wait holds are not included."""
        return [
            plan
            for plan in work.counted(self._plans, 3)
            if plan.event.start_ms < end_ms and start_ms < self._until_ms(plan)
        ]


def _goes_first(state: State, plan: PlannedStart, priority: int) -> bool:
    """Return whether a request's plan takes precedence over a reservation of this priority."""
    pending = state.queue.requests[plan.event.request_id]
    if pending.queued.priority < priority:
        return False
    may_yield = plan.kind.yields_to_bookings or not state.rules.booking_precedence
    if may_yield and not (is_overdue(state, pending) or _is_long_ahead(state, pending, priority)):
        return False
    # Ignore a plan on a removed node. A timer can book a reservation before that plan is dropped.
    return all(state.fleet.row(supplier) >= 0 for supplier in plan.amounts)


def _is_long_ahead(state: State, pending: PendingRequest, priority: int) -> bool:
    """Return whether a request is above a priority, and has waited for an ageing interval."""
    has_waited = 0 < state.queue.settings.ageing_ms <= state.now_ms - pending.queued_ms
    return state.rules.waited_plans_first and pending.queued.priority > priority and has_waited


def _until_ms(state: State, plan: PlannedStart) -> int:
    """Return the end of a plan outside the backlog."""
    if plan.event.end_ms:
        return plan.event.end_ms
    # The request has no duration. If it has preempted for the capacity, it keeps it indefinitely.
    if plan.kind.is_claim and state.rules.booking_precedence:
        return FOREVER_MS
    # Any other such request may run until a reservation that is at least `DISTANT_MS` away. So
    # it is enough to keep reservations that far from the last time at which the plan lets it start:
    #
    #   start_ms                   last_start_ms
    #   |--- it may be granted ----|--- DISTANT_MS ---|--- a reservation may open ...
    return plan.last_start_ms + DISTANT_MS

"""Let the allocations that must leave a node, but fit nowhere, compete for capacity.

Such an allocation begins a capacity wait (see `scheduler.capacity_waits.waits`). Its hold keeps
capacity on a target node from lower priorities as it is freed. The wait can also preempt, which
turns the hold into a claim.

A wait and its hold are one `CapacityAwaited` event, which has a hold if it names suppliers. Its owner
is the allocation that must move. `allowed_nodes` is a mask over fleet rows, or None for any node.
"""

from collections.abc import Generator, Hashable, Iterator
from dataclasses import replace
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.events import Event
from raftalloc.core.model.scheduling.waits import CapacityAwaited
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.reservations import window_capacity
from raftalloc.core.preemption.eligibility import column
from raftalloc.core.preemption.planner import Plan, find_plan
from raftalloc.core.preemption.policy import modes
from raftalloc.core.preemption.search import eligible_victims, notify_victims
from raftalloc.core.scheduler.capacity_waits import wait_turns, waits
from raftalloc.core.scheduler.capacity_waits.replacements import Replacement, build_moving_request
from raftalloc.core.scheduler.feasibility import compile_pending, end_time_ms
from raftalloc.core.scheduler.reservations.imposed_end import shortest_run
from raftalloc.core.state.queue.plans import kind_of_wait
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State

WAITS_PER_NODE_MAX: Final = 32
"""Maximum waits for one node. Its other allocations begin theirs as these move."""


class DrainWaits:
    """The waits of one attempt to clear a node or provider.

    Call its methods with allocation rows in order of priority. Allocations with the same priority,
    quota, saved request and resources have one *shape*. The class remembers the shapes that got no
    hold or no victims, and does not repeat those searches.

    For an allocation that does not fit, call `wait` and then, if it still does not, `preempt`, which
    also counts the wait. For one that fits, call `give_way`.
    """

    def __init__(self, state: State, node_id: str, deadline_ms: int) -> None:
        self._state = state
        self._node_id = node_id
        self._until_ms = deadline_ms or FOREVER_MS
        self._wait_count = 0  # The waits seen in this attempt that still do not fit.
        self._shapes_without_hold: dict[Hashable, None] = {}
        self._shapes_without_victims: dict[Hashable, None] = {}

    def can_help(self, row: int) -> bool:
        """Return whether an allocation has a wait, or could gain from one.

        A new wait is of no use if an allocation of the same shape has just failed to get a hold.
        """
        if self._wait_of(row) is not None:
            return True
        is_full = self._wait_count >= WAITS_PER_NODE_MAX
        return not is_full and self._shape(row) not in self._shapes_without_hold

    def wait(self, row: int, allowed_nodes: Mask | None) -> Generator[Event, None, bool]:
        """Begin or review an allocation's wait. Return whether it has just begun."""
        if not self.can_help(row):
            return False
        state = self._state
        request = build_moving_request(self._state, row)  # Without the providers that it keeps.
        demand = compile_pending(state, request)
        is_new = self._wait_of(row) is None
        # Work without a duration may run until a reservation needs its node. So the hold need not
        # last forever, but only until the earliest end that could be imposed in that way.
        window = state.now_ms, end_time_ms(state, shortest_run(state, request)) or FOREVER_MS

        def place_after(ended: Column) -> list[waits.Slot]:
            """Place the request as if these allocation rows had ended."""
            capacity = window_capacity(state, *window, ended=ended)
            # Leave the capacity that is kept for the requests and waits that rank ahead.
            ahead = waits.plans_ahead(state, request.priority, request.allocation_id)
            waits.subtract_plans(state, capacity, ahead, *window)
            capacity.planned_starts = None  # Already subtracted, so `place` needs no end time.
            placement = place(state, capacity, demand, end_ms=0, allowed_nodes=allowed_nodes)
            return [(request.demand, placement)] if placement else []

        yield from waits.keep_waiting(state, self._build_wait(request), place_after, self._until_ms)
        return is_new

    def preempt(self, row: int, allowed_nodes: Mask | None) -> Iterator[Event]:
        """Notify victims for an allocation that still does not fit, and claim what they free."""
        state = self._state
        wait = self._wait_of(row)
        if wait is not None:
            self._wait_count += 1
            has_victims = kind_of_wait(wait).is_claim
            if not has_victims and self._shape(row) not in self._shapes_without_victims:
                yield from self._claim(row, wait, allowed_nodes)
        if state.allocations.get(row, "id") not in state.waits.holds:
            self._shapes_without_hold[self._shape(row)] = None

    def _claim(
        self, row: int, wait: CapacityAwaited, allowed_nodes: Mask | None
    ) -> Iterator[Event]:
        """Search for victims. If there are some, hold what they will free, and notify them."""
        state = self._state
        request = build_moving_request(state, row)
        plan = self._find_plan(request, allowed_nodes)
        if plan is None:
            self._shapes_without_victims[self._shape(row)] = None
            return
        # The target's window is when the replacement would run, once the victims have gone.
        start_ms = plan.target.start_ms
        end_ms = plan.target.end_ms
        # The victims' notices name the request's ID as their preemptor, which links them to the wait.
        claim = replace(wait, start_ms=start_ms, end_ms=end_ms, claim_id=request.request_id)
        yield waits.with_hold(
            state, claim, [(request.demand, plan.placements[0])], review_ms=start_ms
        )
        yield from notify_victims(state, plan)

    def give_way(self, row: int, placement: Placement) -> CapacityAwaited | None:
        """Return a wait with a brief hold if an allocation that fits must let others go first.

        Timers fire before the queue is served, so moving now could overtake a higher priority. The next
        attempt tries again. None means that it may move now.
        """
        if not (self._state.queue.requests or self._state.waits.by_id):
            return None  # There is no rival.
        new_wait = self._build_wait(build_moving_request(self._state, row))
        return wait_turns.give_way(self._state, new_wait, [(new_wait.demand, placement)])

    def _find_plan(self, request: Replacement, allowed_nodes: Mask | None) -> Plan | None:
        """Choose victims, unless the request may not preempt or their grace period would end too late."""
        state = self._state
        is_too_late = state.grace_end_ms >= self._until_ms
        # `modes` is empty if the preemption settings give this request no way to preempt.
        if is_too_late or request.terms.non_preempting or not modes(state, request):
            return None
        if allowed_nodes is not None:
            # The victim search takes no mask, so express the mask as a constraint.
            rows = np.flatnonzero(allowed_nodes & state.fleet.is_node).tolist()
            among = Constraint("node_id", IN, tuple(state.fleet.ids_for_rows(rows)))
            request = replace(request, constraints=(*request.constraints, among))
        # A wait's hold does not count on what draws free.
        eligible = eligible_victims(state, request) & (column(state, "reservation_id") == 0)
        plan = find_plan(state, request, remaining=1, eligible=eligible)
        # A plan has no victims if those of other requests free enough. There is nothing to claim then.
        return plan if plan and plan.victims else None

    def _build_wait(self, request: Replacement) -> CapacityAwaited:
        """Describe the wait of a request, without a hold."""
        state = self._state
        return CapacityAwaited(
            owner_id=request.allocation_id,
            priority=request.priority,
            demand=request.demand,
            constraints=compile_pending(state, request).constraints_and_pool,
            start_ms=state.now_ms,
            end_ms=end_time_ms(state, request),
            node_id=self._node_id,
        )

    def _wait_of(self, row: int) -> CapacityAwaited | None:
        return self._state.waits.by_id.get(self._state.allocations.get(row, "id"))

    def _shape(self, row: int) -> Hashable:
        """Return a key shared by the allocations that would get the same hold and victims."""
        allocations = self._state.allocations
        return (
            allocations.get(row, "priority"),
            allocations.get(row, "agent_type"),
            allocations.get(row, "wish"),  # The saved request.
            *allocations.parts(row),
        )

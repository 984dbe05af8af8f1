"""Let the allocations that must leave a node hold freed capacity and preempt, as requests do."""

from __future__ import annotations

from collections.abc import Generator, Hashable, Iterator
from dataclasses import replace
from typing import Final

import numpy as np

from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.events import Event
from raftalloc.core.model.waits import CapacityAwaited
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.reservations import window_capacity
from raftalloc.core.preemption.planner import Plan, find_plan
from raftalloc.core.preemption.policy import modes
from raftalloc.core.preemption.search import eligible_victims, notify_victims
from raftalloc.core.scheduler.capacity_waits import wait_turns, waits
from raftalloc.core.scheduler.capacity_waits.replacements import Replacement, build_moving_request
from raftalloc.core.scheduler.feasibility import compile_pending, end_time_ms
from raftalloc.core.scheduler.reservations.imposed_end import shortest_run
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State

WAITS_PER_NODE_MAX: Final = 32
"""The other allocations of a node follow as these move."""


class Contest:
    """One attempt to clear a node or provider. Call it with allocation rows in order of priority."""

    def __init__(self, state: State, node_id: str, deadline_ms: int) -> None:
        self._state, self._node_id, self._until_ms = state, node_id, deadline_ms or FOREVER_MS
        self._waiting = 0
        self._without_hold: dict[Hashable, None] = {}
        self._without_victims: dict[Hashable, None] = {}

    def admits(self, row: int) -> bool:
        """Return whether an allocation has a wait, or could gain from one."""
        return self._wait_of(row) is not None or (
            self._waiting < WAITS_PER_NODE_MAX and self._shape(row) not in self._without_hold
        )

    def wait(self, row: int, allowed_nodes: Mask | None) -> Generator[Event, None, bool]:
        """Begin or review an allocation's wait. Return whether it has just begun."""
        if not self.admits(row):
            return False
        state = self._state
        request = build_moving_request(self._state, row)
        demand = compile_pending(state, request)
        is_new = self._wait_of(row) is None
        window = state.now_ms, end_time_ms(state, shortest_run(state, request)) or FOREVER_MS

        def place_after(ended: Column) -> list[waits.Slot]:
            capacity = window_capacity(state, *window, ended=ended)
            ahead = waits.plans_ahead(state, request.priority, request.allocation_id)
            waits.subtract_plans(state, capacity, ahead, *window)
            capacity.planned_starts = None
            placement = place(state, capacity, demand, 0, allowed_nodes)
            return [(request.demand, placement)] if placement else []

        yield from waits.keep_waiting(state, self._need(request), place_after, self._until_ms)
        return is_new

    def preempt(self, row: int, allowed_nodes: Mask | None) -> Iterator[Event]:
        """Notify victims for an allocation that still does not fit, and claim what they free."""
        state = self._state
        wait = self._wait_of(row)
        self._waiting += wait is not None
        if wait is not None and not wait.claim_id and self._shape(row) not in self._without_victims:
            request = build_moving_request(state, row)
            plan = self._find_plan(request, allowed_nodes)
            if plan is None:
                self._without_victims[self._shape(row)] = None
            else:
                start_ms = plan.target.start_ms
                end_ms = plan.target.end_ms
                claim = replace(wait, start_ms=start_ms, end_ms=end_ms, claim_id=request.request_id)
                yield waits.with_hold(
                    state, claim, [(request.demand, plan.placements[0])], start_ms
                )
                yield from notify_victims(state, plan)
        if state.allocations.get(row, "id") not in state.waits.holds:
            self._without_hold[self._shape(row)] = None

    def give_way(self, row: int, placement: Placement) -> CapacityAwaited | None:
        """Return a brief hold if an allocation that fits must let others go first."""
        if not (self._state.queue.requests or self._state.waits.by_id):
            return None
        need = self._need(build_moving_request(self._state, row))
        return wait_turns.give_way(self._state, need, [(need.demand, placement)])

    def _find_plan(self, request: Replacement, allowed_nodes: Mask | None) -> Plan | None:
        state = self._state
        is_too_late = state.now_ms + state.queue.settings.grace_ms >= self._until_ms
        if is_too_late or request.terms.non_preempting or not modes(state, request):
            return None
        if allowed_nodes is not None:
            rows = np.flatnonzero(allowed_nodes & state.fleet.is_node).tolist()
            among = Constraint("node_id", IN, tuple(state.fleet.ids_for_rows(rows)))
            request = replace(request, constraints=(*request.constraints, among))
        plan = find_plan(state, request, 1, eligible_victims(state))
        return plan if plan and plan.victims else None

    def _need(self, request: Replacement) -> CapacityAwaited:
        state = self._state
        constraints = compile_pending(state, request).constraints_and_pool
        run = state.now_ms, end_time_ms(state, request)
        return CapacityAwaited(
            request.allocation_id,
            request.priority,
            request.demand,
            constraints,
            *run,
            self._node_id,
        )

    def _wait_of(self, row: int) -> CapacityAwaited | None:
        return self._state.waits.by_id.get(self._state.allocations.get(row, "id"))

    def _shape(self, row: int) -> Hashable:
        allocations = self._state.allocations
        return *(
            allocations.get(row, name) for name in ("priority", "agent_type", "wish")
        ), *allocations.parts(row)

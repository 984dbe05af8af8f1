"""Drop the plans that can no longer be kept, so that they stop blocking other requests.

A change to a node or provider marks the plans on it as `unchecked`, and `settle` checks them here.
A request that loses its plan stays in the queue, and can get a new one.
"""

from collections.abc import Hashable, Iterator
from itertools import islice

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.events import Event, PromiseDropped, Queued
from raftalloc.core.model.quantities import GPU
from raftalloc.core.placement import timeline
from raftalloc.core.placement.pools import usable_providers
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.scheduler.backfill import withheld_cards
from raftalloc.core.scheduler.backfill.lane_scan import surplus_plans
from raftalloc.core.scheduler.backfill.open_ended import free_once_released
from raftalloc.core.scheduler.feasibility import (
    compile_pending,
)
from raftalloc.core.scheduler.order import overdue, ranking
from raftalloc.core.scheduler.order.classes import is_overdue, may_hold
from raftalloc.core.scheduler.reservations.draws.fleet_parts import is_still_drawable
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State

KEPT_STARTS_MIN = 16
"""Planned starts that are kept whatever the backfill depth."""


def drop_infeasible_starts(state: State) -> Iterator[Event]:
    """Drop planned starts made infeasible by changes to their rows."""
    unchecked = state.planned_starts.unchecked
    while unchecked:
        if not (request_id := _first_infeasible(state)):
            continue
        if postponed := withheld_cards.postpone(state, state.planned_starts.by_id[request_id]):
            yield postponed
            unchecked[request_id] = None
        else:
            yield PromiseDropped(request_id)
            unchecked.pop(request_id, None)


def _first_infeasible(state: State) -> int:
    """Check the flagged plans until one is infeasible, and return its request ID, or 0."""
    plans = state.planned_starts
    feasible_claims: dict[Hashable, None] = {}
    # Sort, because insertion order differs between replicas.
    for request_id in work.counted(sorted(plans.unchecked), 3):
        planned = plans.by_id[request_id]
        key = _claim_key(state, planned)
        if key not in feasible_claims:
            work.spend(30)
            if not _is_feasible(state, planned):
                return request_id
            if key is not None:
                feasible_claims[key] = None
        del plans.unchecked[request_id]
    return 0


def _claim_key(state: State, planned: PlannedStart) -> Hashable:
    """Return a key that the equal claims of a crowd share, or None for a draw or another kind of plan."""
    event = planned.event
    pending = state.queue.requests[event.request_id]
    if not planned.kind.is_claim or event.reservation_id or pending.queued.reservation_id:
        return None
    resources = event.demand, event.nodes, event.suppliers, event.devices, event.spare_kinds
    return pending.slot, event.start_ms, event.end_ms, resources


def drop_missed_starts(state: State) -> Iterator[Event]:
    """Drop expired holds, and starts that were missed because of a quota or an earlier request."""
    plans = state.planned_starts
    has_ranked_holds = overdue.has_ranked_holds(state)
    if has_ranked_holds and state.now_ms < plans.first_missed_ms():
        return  # The usual case, checked first because every command comes here.
    for request_id, planned in plans.by_id.items():
        if planned.kind.ends_if_missed and planned.event.start_ms >= state.now_ms:
            continue
        pending = state.queue.requests[request_id]
        # A change of the queue settings can end a request's right to a hold.
        is_disabled = planned.kind.expires and not (has_ranked_holds or may_hold(state, pending))
        is_late = planned.missed_ms <= state.now_ms
        is_missed = is_late and not _is_claim_in_progress(state, request_id)
        if is_disabled or is_missed:
            yield PromiseDropped(request_id)


def may_have_surplus(state: State) -> bool:
    """Return whether `settle` looks for surplus plans. With lanes, it does so only in an entry that made one."""
    if state.rules.backfill_lanes and not state.caches.new_plans:
        return False
    return state.rules.paced_planning and len(state.planned_starts.by_id) > _kept_count(state)


def _kept_count(state: State) -> int:
    # One scan can plan `depth` heads and as many quota rivals, and none of those may be dropped.
    return max(KEPT_STARTS_MIN, 2 * state.queue.backfill_depth())


def drop_surplus_starts(state: State) -> Iterator[Event]:
    """Drop the planned starts that have fallen furthest behind in the queue, down to the limit.

    Each plan adds to the cost of every grant and release. Claims and the plans of overdue requests
    have limits of their own.
    """
    if not may_have_surplus(state):
        return
    limit = _kept_count(state)
    requests = state.queue.requests
    owners = [
        requests[request_id]
        for request_id, plan in work.counted(state.planned_starts.by_id.items(), 2)
        if plan.kind.ends_if_surplus and not is_overdue(state, requests[request_id])
    ]
    if len(owners) <= limit:
        return
    request_ids = [owner.queued.request_id for owner in owners]
    slots = np.array([owner.slot for owner in owners])
    tiers = ranking.request_tiers(state, slots, np.array(request_ids))
    ranked_ids = [each for _, each in sorted(zip(tiers.tolist(), request_ids, strict=True))]
    by_lane = state.rules.backfill_lanes
    surplus = surplus_plans(state, ranked_ids, limit) if by_lane else ranked_ids[limit:]
    yield from map(PromiseDropped, surplus)


def _is_claim_in_progress(state: State, request_id: int) -> bool:
    """Return whether a preemptor is late only because `settle` has left work for its next call.

    Its victims may have yet to end, or its members to start. A claim is kept meanwhile only under
    the rule `firm_claims`.
    """
    # Work is left if freed capacity has yet to be offered to the queue, or a timer is due.
    return state.has_firm_claim(request_id) and (
        state.freed.any() or state.deadlines.due(state.now_ms) is not None
    )


def _may_supply(state: State, queued: Queued, row: int, planned: PlannedStart) -> bool:
    """Return whether a ready row's pool, attributes and taints admit a request."""
    demand = compile_pending(state, queued)
    node_id = state.fleet.ids[row]
    if state.fleet.is_node[row]:
        # The plan lists the members' nodes role by role.
        nodes = iter(planned.event.nodes)
        roles_on_node = [
            role for role, count in demand.roles if node_id in list(islice(nodes, count))
        ]
        # A request without roles has a single demand.
        return all(eligible_nodes(state, needed)[row] for needed in roles_on_node or [demand])
    kinds = planned.amounts[node_id]  # The row is a provider.
    return all(row in usable_providers(state, demand, state.kinds.column(kind)) for kind in kinds)


def _is_feasible(state: State, planned: PlannedStart) -> bool:
    """Return whether a plan's rows still accept its request and will have capacity for it."""
    queued = state.queue.requests[planned.event.request_id].queued
    is_draw = queued.reservation_id or planned.event.reservation_id
    if is_draw and not is_still_drawable(state, planned):
        return False
    for node_id, amounts in planned.amounts.items():
        row = state.fleet.row(node_id)
        if row < 0 or not state.fleet.is_ready[row]:
            return False
        cordoned = state.fleet.cordoned_devices(row)
        if cordoned and any(device in cordoned for device in planned.devices.get(node_id, ())):
            return False
        # A throttled node accepts only critical work. A hold stays, because the load may come from
        # the allocations that it waits for.
        if (
            row in state.fleet.throttled
            and queued.priority < CRITICAL
            and planned.kind.ends_without_room
        ):
            return False
        # Without this rule, a plan survives changes to its supplier's pool, attributes and taints.
        if state.rules.pools and not _may_supply(state, queued, row, planned):
            return False
        if not planned.kind.ends_without_room:
            # The awaited capacity is in use, so only the row's size can rule the hold out.
            sizes = state.fleet.matrix.capacity[row]
            if any(sizes[state.kinds.column(kind)] < amount for kind, amount in amounts.items()):
                return False
        elif not _will_have_capacity(state, planned, node_id, row):
            return False
    return True


def _will_have_capacity(state: State, planned: PlannedStart, node_id: str, row: int) -> bool:
    """Check one supplier at the plan's start, and at each reservation that opens during its run."""
    event = planned.event
    start_ms = max(event.start_ms, state.now_ms)
    openings = [booked.event.start_ms for booked in state.reservations.upcoming_on(node_id)]
    during_run = [
        at_ms
        for at_ms in openings
        if at_ms > start_ms and (not event.end_ms or at_ms < event.end_ms)
    ]
    awaited = withheld_cards.awaited_units(state, planned, node_id)
    for at_ms in (start_ms, *during_run):
        # Only a claim may count on victims leaving at their preemption deadlines.
        free, device_free = timeline.project_row_cached(
            state, row, at_ms, victims=planned.kind.is_claim
        )
        for kind, amount in planned.amounts[node_id].items():
            column = state.kinds.column(kind)
            available = free.item(column)
            if available < amount and kind in event.spare_kinds:
                available = free_once_released(state, row, at_ms).item(column)
            if available + (sum(awaited.values()) if kind == GPU else 0) < amount:
                return False
        for device, units in planned.devices.get(node_id, {}).items():
            if device_free.item(device) + awaited.get(device, 0) < units:
                return False
    return True

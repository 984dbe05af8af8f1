"""Spare a request its imposed end if the reservations in its way can get new nodes instead."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import accumulate

from raftalloc.core import work
from raftalloc.core.model.events import AWAITING_NODE, Queued, ReservationAtRisk
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.lookahead import free_until
from raftalloc.core.placement.pools import growth_left, node_templates
from raftalloc.core.scheduler.capacity_waits.replacements import Replacement
from raftalloc.core.scheduler.feasibility import compile_options, quota_blocker
from raftalloc.core.scheduler.pools.nodes import template_serves
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def may_defer_bookings(state: State) -> bool:
    return (
        state.rules.capacity_waits
        and state.reservations.any_upcoming()
        and bool(node_templates(state).pools)
    )


def lift_imposed_end(
    state: State, queued: Queued, demand: Demand, placements: list[Placement]
) -> tuple[list[Placement], list[ReservationAtRisk]]:
    """Return the placements without an end if possible, and the events that must precede their grants.

    All upcoming reservations leave the nodes. Those that still fit return at their next check.
    """
    if not (placements[0].end_ms and may_defer_bookings(state)):
        return placements, []
    demand = compile_options(state, queued, demand)[placements[0].alternative]
    node_ids = dict.fromkeys(state.fleet.ids[each.node] for each in placements if each.node >= 0)
    leaving = [each for node_id in node_ids for each in state.reservations.upcoming_on(node_id)]
    if not (
        leaving
        and _can_get_nodes(state, leaving)
        and _lasts_otherwise(state, queued, demand, placements)
    ):
        return placements, []
    return [replace(each, end_ms=0) for each in placements], [
        ReservationAtRisk(
            each.reservation_id, AWAITING_NODE, each.agent_id, each.workflow_id, each.node_id
        )
        for each in (reservation.event for reservation in leaving)
    ]


def _lasts_otherwise(
    state: State, queued: Queued, demand: Demand, placements: list[Placement]
) -> bool:
    """Return whether quotas, providers and waits allow a run without an end."""
    uses: Counter[tuple[int, int]] = Counter()
    for each in placements:
        for column, amount in demand.by_role(1)[each.role][0].parts:
            uses[column, each.suppliers[column]] += amount
    for (column, row), amount in work.counted(uses.items(), 5):
        if state.waits.on_supplier(state.fleet.ids[row]):
            return False
        if not state.fleet.is_node[row]:
            free, _ = free_until(state, FreeCapacity(state), row, 0)
            if free[column] < amount:
                return False
    return isinstance(queued, Replacement) or not quota_blocker(
        state, queued, demand, len(placements)
    )


def _can_get_nodes(state: State, leaving: list[Reservation]) -> bool:
    """Return whether their pools can add a node in time for each, and for all that already wait."""
    templates = node_templates(state)
    reservations = state.reservations
    for each in work.counted(leaving, 10):
        if each.event.pool not in templates.indexes or not all(each.event.suppliers):
            return False
        pool = templates.pools[templates.indexes[each.event.pool]]
        if each.event.start_ms < state.now_ms + pool.startup_ms or not template_serves(
            state, pool, each
        ):
            return False
    unplaced = leaving + [reservations.by_id[each] for each in reservations.at_risk]
    for name in dict.fromkeys(each.event.pool for each in leaving):
        rivals = [each for each in work.counted(unplaced, 2) if each.event.pool == name]
        edges = sorted(
            edge for each in rivals for edge in ((each.event.start_ms, 1), (each.until_ms, -1))
        )
        if max(accumulate(step for _, step in edges)) > growth_left(
            state, state.pools.by_name[name]
        ):
            return False
    return True

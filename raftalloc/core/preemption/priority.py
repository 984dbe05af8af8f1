"""Preempt allocations for a pending request of strictly higher priority.

A request blocked only by capacity searches when it reaches the head of its bucket, and every
`SEARCH_INTERVAL_MS` afterwards. Victims get a `Preempting` event and `grace_ms` to release. Their
capacity is held exclusively for the request. They are spared if the request leaves or its placement
becomes infeasible.

A candidate must have run for `min_run_ms` and must not be protected, drawn from a reservation,
migrating or already a victim. Each agent type loses at most `per_hour` allocations per hour.

Victim sets are ranked as in Kubernetes' pickOneNodeForPreemption, without disruption budgets:

1. Lowest maximum priority.
2. Fewest victims.
3. Lowest sum of priorities.
4. Latest start among the highest-priority victims.
5. Earliest registered node.

The search is exhaustive on nodes with up to `victims.EXACT_MAX` candidates. Otherwise it adds
victims, lowest priority and youngest first, until the request fits, then drops unneeded ones in
reverse order. That set is minimal but may not be the smallest.

Gangs of up to `GANG_MAX` members are placed one member at a time, using free capacity first. Each
member considers the `ROWS_MAX` earliest registered nodes, excluding those with bookings or planned
starts. Provider resources must already be free.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from raftalloc.core.model.commands import NO_RECLAIM
from raftalloc.core.model.events import HOUR_MS, Preempting, Queued, Spared
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.free_capacity import Placement, Room
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.topology import standing
from raftalloc.core.preemption.borrowers import is_safe, spare_owners
from raftalloc.core.preemption.victims import Search
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    ask_of,
    known_options,
    quota_blocker,
    try_start,
)
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.matrix import Column, score_of
from raftalloc.core.state.root import State

ROWS_MAX = 256
GANG_MAX = 64


@dataclass(slots=True)
class Plan:
    """A request's placements and the allocations to preempt for them.

    Attributes:
        option: The chosen primary demand or alternative.
        victims: Rows of the allocation table.
        quotas: For reclaim, the borrowing quota's name by victim row.
    """

    option: Queued
    placements: list[Placement]
    victims: list[int]
    quotas: dict[int, str] = field(default_factory=dict)


def preempting(
    state: State, row: int, preemptor: int, deadline_ms: int, quota: str = ""
) -> Preempting:
    """Build a victim's notice. `quota` names the borrowing or overrun quota, if any."""
    ident = state.leases.get(row, "id")
    return Preempting(ident, preemptor, deadline_ms, *_whose(state, row), quota)


def spared(state: State, allocation_id: int) -> Spared:
    """Build the event that cancels an allocation's preemption."""
    return Spared(allocation_id, *_whose(state, state.leases.row(allocation_id)))


def _whose(state: State, row: int) -> tuple[str, str, str]:
    """Return an allocation's agent, workflow and node IDs."""
    leases, names, node = state.leases, state.names, state.leases.get(row, "node")
    agent, workflow = leases.get(row, "agent"), leases.get(row, "workflow")
    return names.text(agent), names.text(workflow), state.fleet.ids[node] if node >= 0 else ""


def find(state: State, queued: Queued) -> Plan | None:
    """Plan a preemption for the first option that quotas allow and victims can satisfy.

    Return None if there is no such option or the request already fits.
    """
    ask = ask_of(state, queued)
    assert isinstance(ask, Ask), "a pending request has an unknown resource kind"
    members = queued.count if queued.gang else 1
    if members > GANG_MAX or queued.terms.follows_others:
        return None
    allowed = [
        (option, each)
        for option, each in known_options(state, queued)
        if each.node_parts and quota_blocker(state, option, each, members) is None
    ]
    if not allowed or not isinstance(try_start(state, queued, ask), Blocked):
        return None
    candidates = _candidates(state, queued)
    reclaims = state.queue.settings.reclaim != NO_RECLAIM
    for option, each in allowed if len(candidates) else ():
        among = spare_owners(state, queued, each, candidates) if reclaims else candidates
        plan = _plan(state, option, each, members, among)
        if plan is not None and reclaims and not is_safe(state, queued, each, plan.victims):
            fewer = spare_owners(state, queued, each, candidates, all_at_once=True)
            plan = _plan(state, option, each, members, fewer)
        if plan is not None:
            return plan
    return None


def _candidates(state: State, queued: Queued) -> Column:
    """Return the allocation rows that the request may preempt, ignoring the hourly cap."""
    table, settings = state.leases.table, state.queue.settings
    columns = {name: column[: table.high] for name, column in table.columns.items()}
    may = (columns["id"] > 0) & (columns["priority"] < queued.priority)
    may &= (columns["protected"] == 0) & (columns["reservation_id"] == 0)
    may &= (columns["preempt_ms"] == 0) & (columns["preemptor"] == 0) & (columns["node"] >= 0)
    may &= columns["replacement"] == 0
    may &= columns["granted_ms"] + settings.min_run_ms <= state.now_ms
    rows: Column = np.flatnonzero(may)
    return rows


def _plan(state: State, option: Queued, ask: Ask, members: int, candidates: Column) -> Plan | None:
    """Place each member on free capacity if possible, else on the cheapest victims."""
    room = Room(state).copy()
    room.ahead = state.promises
    plan, left = Plan(option, [], []), _by_node(state, candidates)
    budget, search = budget_of(state), Search(state, room, ask)
    for _ in range(members):
        placement = place(state, room, ask, 0)
        if placement is None:
            placement = _with_victims(state, room, ask, left, plan, budget, search)
        if placement is None:
            return None
        room.take(ask, placement)
        search.forget(placement.node)
        plan.placements.append(placement)
    return plan if plan.victims else None


def _by_node(state: State, candidates: Column) -> dict[int, list[int]]:
    """Group candidates on uncommitted nodes by node, lowest priority and youngest first."""
    columns, fleet = state.leases.table.columns, state.fleet
    candidates = candidates[standing_alone(state)[columns["node"][candidates]]]
    nodes = columns["node"][candidates]
    keys = (-columns["id"][candidates], -columns["granted_ms"][candidates])
    order = np.lexsort((*keys, columns["priority"][candidates], fleet.serial[nodes]))
    rows, nodes = candidates[order].tolist(), nodes[order]
    starts = np.flatnonzero(np.diff(nodes, prepend=-1)).tolist()
    ends = [*starts, len(rows)][1:]
    return {nodes.item(begin): rows[begin:end] for begin, end in zip(starts, ends, strict=True)}


def standing_alone(state: State) -> Mask:
    """Return a `(rows,)` mask of ready rows without bookings or planned starts."""
    fleet = state.fleet
    alone = fleet.is_ready.copy()
    taken = [node_id for promise in state.promises.by_id.values() for node_id in promise.takes]
    for node_id in (*taken, *state.reservations.booked_rows()):
        if fleet.row(node_id) >= 0:
            alone[fleet.row(node_id)] = False
    return alone


def budget_of(state: State) -> dict[str, int]:
    """Return the number of victims in the current hour, by agent type."""
    hour = state.now_ms // HOUR_MS
    return {name: count for name, (of, count) in state.preemptions.items() if of == hour}


def _with_victims(
    state: State,
    room: Room,
    ask: Ask,
    left: dict[int, list[int]],
    plan: Plan,
    budget: dict[str, int],
    search: Search,
) -> Placement | None:
    """Place one member on the cheapest node, updating the plan, capacity and candidates."""
    suppliers = _free_providers(state, room, ask)
    if suppliers is None:
        return None
    constrained = standing(state, ask)
    nodes = [node for node in left if constrained[node]][:ROWS_MAX]
    best = search.best({node: _affordable(state, left[node], budget) for node in nodes})
    if best is None:
        return None
    for row in best.victims:
        left[best.row].remove(row)
        give_back(state, room, row)
        agent_type = state.names.text(state.leases.get(row, "agent_type"))
        budget[agent_type] = budget.get(agent_type, 0) + 1
    plan.victims += best.victims
    suppliers.update((column, best.row) for column, _ in ask.node_parts)
    return Placement(best.row, suppliers, best.devices)


def _free_providers(state: State, room: Room, ask: Ask) -> dict[int, int] | None:
    """Choose providers from free capacity, or return None if any kind is short."""
    if not ask.provider_parts:
        return {}
    kinds = tuple((state.kinds.names[column], amount) for column, amount in ask.provider_parts)
    alone = Ask(kinds, (), ask.provider_parts, 0, (), (), ask.policy)
    placement = place(state, room, alone, 0)
    return placement.suppliers if placement else None


def _affordable(state: State, rows: list[int], budget: dict[str, int]) -> list[int]:
    """Keep the candidates that fit their agent type's hourly cap, preserving order."""
    most = state.queue.settings.per_hour
    if not most or max(budget.values(), default=0) + len(rows) <= most:
        return rows
    spent = dict(budget)
    affordable = []
    for row in rows:
        agent_type = state.names.text(state.leases.get(row, "agent_type"))
        if spent.get(agent_type, 0) < most:
            spent[agent_type] = spent.get(agent_type, 0) + 1
            affordable.append(row)
    return affordable


def give_back(state: State, room: Room, row: int) -> None:
    """Add a victim's node resources to a copy of the free capacity."""
    leases, node = state.leases, state.leases.get(row, "node")
    for kind, amount, supplier in leases.parts(row):
        if supplier == node:
            room.free[node, kind] += amount
    for device in leases.devices(row):
        room.device_free[node, device] += leases.get(row, "device_amount")
    room.score[node] = score_of(room.free[node], room.weights)

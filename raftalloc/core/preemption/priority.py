"""Preemption: what runs makes room for a waiting request of strictly higher priority.

A request that may wait, and that only room keeps from starting, looks for VICTIMS when it comes to the front of its
line, and every SEEK_EVERY_MS from then on. Victims are told (a Preempting event) and have `grace_ms` to give back by
themselves; the request is promised their room, held: nobody else may take it. If the request goes away, or can no
longer be given the place, its victims are spared.

Who may be a victim: what runs at a lower priority, for at least `min_run_ms`, is not protected, is no draw from a
reservation and no victim yet, and whose agent type has not had `per_hour` victims in this hour.

Which: on each node the least set, and of all nodes the one whose set is best by, in this order (the Kubernetes rules of
pickOneNodeForPreemption, without disruption budgets):
    1. the lowest highest priority      2. the fewest      3. the lowest sum of priorities
    4. the latest start among those of highest priority     5. the node registered first
On a node with at most EXACT_MAX candidates all sets are compared, by the same rules. With more, victims are added
lowest priority first, youngest first, until the request fits, and then given back, highest priority and oldest first,
where it still fits without: then none is superfluous, though another set might be smaller.

A gang of up to GANG_MAX members is placed member by member: where there is room without victims first, then wherever
the next member costs least. Bounds: ROWS_MAX nodes (those registered first) are looked at for a member. Nodes with
windows booked or starts promised on them are left alone. Of providers what is asked must be free: nobody is preempted
for it.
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
    """Where the members go, and which rows of `leases` end for it. option: which of its demands they are given.

    quotas: by victim, the quota that has more than its own, of those that are reclaimed.
    """

    option: Queued
    placements: list[Placement]
    victims: list[int]
    quotas: dict[int, str] = field(default_factory=dict)


def preempting(
    state: State, row: int, preemptor: int, deadline_ms: int, quota: str = ""
) -> Preempting:
    """An allocation becomes a victim; quota: the one that has more than its own."""
    ident = state.leases.get(row, "id")
    return Preempting(ident, preemptor, deadline_ms, *_whose(state, row), quota)


def spared(state: State, allocation_id: int) -> Spared:
    """A victim that is none any more."""
    return Spared(allocation_id, *_whose(state, state.leases.row(allocation_id)))


def _whose(state: State, row: int) -> tuple[str, str, str]:
    """Agent, workflow and node."""
    leases, names, node = state.leases, state.names, state.leases.get(row, "node")
    agent, workflow = leases.get(row, "agent"), leases.get(row, "workflow")
    return names.text(agent), names.text(workflow), state.fleet.ids[node] if node >= 0 else ""


def find(state: State, queued: Queued) -> Plan | None:
    """The victims that make room for a request, or None: it fits now, a quota blocks it, or nothing suffices.

    Of a request with alternatives the first of them, in its order, that a quota allows and that victims suffice for.
    """
    ask = ask_of(state, queued)
    assert isinstance(ask, Ask), "a waiting request asks for known kinds"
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
    """Rows of `leases` that may become victims of this request, but for the budget of their agent type."""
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
    """Member by member: without victims where there is room, else where they cost least."""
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
    """Candidates by node, on nodes without windows and promises; lowest priority first, then youngest."""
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
    """(rows,): those that are ready, and on which nothing is booked or promised."""
    fleet = state.fleet
    alone = fleet.is_ready.copy()
    taken = [node_id for promise in state.promises.by_id.values() for node_id in promise.takes]
    for node_id in (*taken, *state.reservations.booked_rows()):
        if fleet.row(node_id) >= 0:
            alone[fleet.row(node_id)] = False
    return alone


def budget_of(state: State) -> dict[str, int]:
    """Victims of each agent type in this hour."""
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
    """The next member on the node where it costs least; takes its victims out of the room and of `left`."""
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
    """Providers of the cluster-wide kinds, which must be free."""
    if not ask.provider_parts:
        return {}
    kinds = tuple((state.kinds.names[column], amount) for column, amount in ask.provider_parts)
    alone = Ask(kinds, (), ask.provider_parts, 0, (), (), ask.policy)
    placement = place(state, room, alone, 0)
    return placement.suppliers if placement else None


def _affordable(state: State, rows: list[int], budget: dict[str, int]) -> list[int]:
    """Those of the candidates that the budgets of their agent types still allow, in their order."""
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
    """Count a victim's resources as free in a plan's room."""
    leases, node = state.leases, state.leases.get(row, "node")
    for kind, amount, supplier in leases.parts(row):
        if supplier == node:
            room.free[node, kind] += amount
    for device in leases.devices(row):
        room.device_free[node, device] += leases.get(row, "device_amount")
    room.score[node] = score_of(room.free[node], room.weights)

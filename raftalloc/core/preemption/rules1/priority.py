"""Preempt allocations for a pending request of strictly higher priority.

A request blocked only by capacity searches when it becomes the first of its queue bucket, and every
`SEARCH_INTERVAL_MS` afterwards. Victims get a `Preempting` event and `grace_ms` to release. The
request claims their capacity. They are spared if it leaves or its placement becomes infeasible.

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
member considers the `ROWS_MAX` earliest registered nodes, excluding those with upcoming reservations or
planned starts. Provider resources must already be free.
"""

from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import NO_RECLAIM
from raftalloc.core.model.events import Queued
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.pressure import accepting_nodes
from raftalloc.core.preemption.eligibility import hourly_victim_counts, is_old_enough
from raftalloc.core.preemption.rules1.nominal import filter_borrowed, preserves_nominal_quotas
from raftalloc.core.preemption.victims import VictimSearch
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    compile_request,
    known_options,
    quota_blocker,
    try_start,
)
from raftalloc.core.state.fleet.matrix import weighted_score
from raftalloc.core.state.root import State

ROWS_MAX = 256
"""Maximum nodes compared for each member."""
GANG_MAX = 64
"""A gang with more members does not preempt."""


@dataclass(slots=True)
class PreemptionPlan:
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


def find_plan(state: State, queued: Queued) -> PreemptionPlan | None:
    """Plan a preemption for the first option that quotas allow and victims can satisfy.

    Return None if there is no such option or the request already fits.
    """
    demand = compile_request(state, queued)
    assert isinstance(demand, Demand), "a pending request has an unknown resource kind"
    members = queued.count if queued.gang else 1  # A job array preempts for one member at a time.
    if members > GANG_MAX or queued.terms.has_topology_rules:
        return None
    # This search frees only node capacity, so an option must need a node and have its quota.
    allowed = [
        (option, option_demand)
        for option, option_demand in known_options(state, queued)
        if option_demand.node_parts and quota_blocker(state, option, option_demand, members) is None
    ]
    if not allowed or not isinstance(try_start(state, queued, demand), Blocked):
        return None
    candidates = _candidates(state, queued)
    if not len(candidates):
        return None
    for option, option_demand in allowed:
        if state.queue.settings.reclaim == NO_RECLAIM:
            plan = _plan_option(state, option, option_demand, members, candidates)
        else:
            plan = _plan_above_nominal(state, queued, option, option_demand, members, candidates)
        if plan is not None:
            return plan
    return None


def _plan_above_nominal(
    state: State, queued: Queued, option: Queued, demand: Demand, members: int, candidates: Column
) -> PreemptionPlan | None:
    """Plan an option without taking another quota below its nominal amount."""
    safe_alone = filter_borrowed(state, queued, demand, candidates)
    plan = _plan_option(state, option, demand, members, safe_alone)
    if plan is None or preserves_nominal_quotas(state, queued, demand, plan.victims):
        return plan
    # Each victim was safe alone, but together they take too much. Use a set that is safe as a whole.
    safe_together = filter_borrowed(state, queued, demand, candidates, cumulative=True)
    return _plan_option(state, option, demand, members, safe_together)


def _candidates(state: State, queued: Queued) -> Column:
    """Return the allocation rows that the request may preempt, ignoring the hourly cap."""
    table = state.allocations.table
    columns = {name: column[: table.high_water] for name, column in table.columns.items()}
    # An unused row has the ID 0. `preempt_ms` and `preemptor` mark a victim, `reservation_id` an
    # allocation from a reservation, and `replacement` the original of a migration.
    eligible = (columns["id"] > 0) & (columns["priority"] < queued.priority)
    eligible &= (columns["protected"] == 0) & (columns["reservation_id"] == 0)
    eligible &= (columns["preempt_ms"] == 0) & (columns["preemptor"] == 0) & (columns["node"] >= 0)
    eligible &= columns["replacement"] == 0
    eligible &= is_old_enough(state)
    rows: Column = np.flatnonzero(eligible)
    return rows


def _plan_option(
    state: State, option: Queued, demand: Demand, members: int, candidates: Column
) -> PreemptionPlan | None:
    """Place each member on free capacity if possible, else on the cheapest victims."""
    capacity = FreeCapacity(state).copy()
    # Placements on free capacity must respect every planned start, whatever its rank in the queue.
    capacity.planned_starts = state.planned_starts
    plan = PreemptionPlan(option, [], [])
    candidates_by_node = _group_by_node(state, candidates)
    victim_counts = hourly_victim_counts(state)
    search = VictimSearch(state, capacity, demand)
    for _ in range(members):
        placement = place(state, capacity, demand, end_ms=0)
        if placement is None:
            placement = _place_with_victims(
                state, capacity, demand, candidates_by_node, plan, victim_counts, search
            )
        if placement is None:
            return None
        capacity.take(demand, placement)
        search.invalidate(placement.node)
        plan.placements.append(placement)
    return plan if plan.victims else None


def _group_by_node(state: State, candidates: Column) -> dict[int, list[int]]:
    """Group candidates on uncommitted nodes by node, lowest priority and youngest first."""
    columns = state.allocations.table.columns
    fleet = state.fleet
    is_uncommitted = uncommitted_rows(state)[columns["node"][candidates]]
    candidates = candidates[is_uncommitted]
    nodes = columns["node"][candidates]
    # `np.lexsort` sorts by its last key first, so each node's candidates end up adjacent.
    youngest_first = (-columns["id"][candidates], -columns["granted_ms"][candidates])
    order = np.lexsort((*youngest_first, columns["priority"][candidates], fleet.serial[nodes]))
    rows = candidates[order].tolist()
    nodes = nodes[order]
    # The indexes at which the node changes. The prepended -1 makes index 0 one of them.
    starts = np.flatnonzero(np.diff(nodes, prepend=-1)).tolist()
    return {nodes.item(begin): rows[begin:end] for begin, end in pairwise([*starts, len(rows)])}


def uncommitted_rows(state: State) -> Mask:
    """Return a `(rows,)` mask of ready rows without upcoming reservations or planned starts.

    The victim search looks only at what is free now, so it avoids capacity that is promised later.
    """
    fleet = state.fleet
    uncommitted = fleet.is_ready.copy()
    planned_suppliers = [
        node_id for planned in state.planned_starts.by_id.values() for node_id in planned.amounts
    ]
    for node_id in (*planned_suppliers, *state.reservations.upcoming_suppliers()):
        if fleet.row(node_id) >= 0:
            uncommitted[fleet.row(node_id)] = False
    return uncommitted


def _place_with_victims(
    state: State,
    capacity: FreeCapacity,
    demand: Demand,
    candidates_by_node: dict[int, list[int]],
    plan: PreemptionPlan,
    victim_counts: dict[str, int],
    search: VictimSearch,
) -> Placement | None:
    """Place one member on the cheapest node, updating the plan, capacity and candidates."""
    suppliers = _choose_providers(state, capacity, demand)
    if suppliers is None:
        return None
    is_accepting = accepting_nodes(state, demand)
    nodes = [node for node in candidates_by_node if is_accepting[node]][:ROWS_MAX]
    within_cap = {
        node: _within_hourly_cap(state, candidates_by_node[node], victim_counts) for node in nodes
    }
    best = search.best(within_cap)
    if best is None:
        return None
    for row in best.victims:  # These are allocation rows, and `best.row` is their node's fleet row.
        candidates_by_node[best.row].remove(row)
        release_victim(state, capacity, row)
        agent_type = state.strings.text(state.allocations.get(row, "agent_type"))
        victim_counts[agent_type] = victim_counts.get(agent_type, 0) + 1
    plan.victims += best.victims
    suppliers.update((column, best.row) for column, _ in demand.node_parts)
    return Placement(best.row, suppliers, best.devices)


def _choose_providers(
    state: State, capacity: FreeCapacity, demand: Demand
) -> dict[int, int] | None:
    """Choose providers from free capacity, or return None if any kind is short.

    The result maps each cluster-wide kind's column to its provider's fleet row.
    """
    if not demand.provider_parts:
        return {}
    kinds = tuple((state.kinds.names[column], amount) for column, amount in demand.provider_parts)
    # Place a copy of the demand without its node parts, which do not fit yet.
    provider_demand = Demand(
        resources=kinds,
        node_parts=(),
        provider_parts=demand.provider_parts,
        gpu=0,
        models=(),
        constraints=(),
        policy=demand.policy,
    )
    placement = place(state, capacity, provider_demand, end_ms=0)
    return placement.suppliers if placement else None


def _within_hourly_cap(state: State, rows: list[int], victim_counts: dict[str, int]) -> list[int]:
    """Keep the candidates that fit their agent type's hourly cap, preserving order."""
    hourly_cap = state.queue.settings.per_hour
    if not hourly_cap or max(victim_counts.values(), default=0) + len(rows) <= hourly_cap:
        return rows  # No agent type could exceed the cap, even if it lost all of these.
    counts = dict(victim_counts)
    allowed = []
    for row in rows:
        agent_type = state.strings.text(state.allocations.get(row, "agent_type"))
        if counts.get(agent_type, 0) < hourly_cap:
            counts[agent_type] = counts.get(agent_type, 0) + 1
            allowed.append(row)
    return allowed


def release_victim(state: State, capacity: FreeCapacity, row: int) -> None:
    """Add a victim's node resources to a copy of the free capacity."""
    allocations = state.allocations
    node = state.allocations.get(row, "node")
    for kind, amount, supplier in allocations.parts(row):
        if supplier == node:
            capacity.free[node, kind] += amount
    for device in allocations.devices(row):
        capacity.device_free[node, device] += allocations.get(row, "device_amount")
    capacity.score[node] = weighted_score(capacity.free[node], capacity.weights)

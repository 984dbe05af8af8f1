"""Compare candidate nodes by policy cost, soft rule violations and resulting load."""

from dataclasses import dataclass

import numpy as np

from raftalloc.core.columnar.columns import Mask
from raftalloc.core.model.commands import POLICY_NAMES
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import Vector
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.scorers import score_nodes
from raftalloc.core.placement.topology import count_soft_violations
from raftalloc.core.scheduler.feasibility import request_options
from raftalloc.core.state.fleet.node_load import FULL_UTILIZATION
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Candidate:
    """A feasible node, ranked as in `pipeline.choose_node`: by `rules_broken` first, and `cost` last.

    `load` is the utilization of each kind after placement, in thousandths. It includes granted,
    reserved and measured usage. `policy` names the source of `cost`, which a pool may override.
    """

    node_id: str
    cost: int
    rules_broken: int
    load: Vector
    measured: Vector
    policy: str


def compare_nodes(
    state: State,
    request: Queued,
    alternative: int,
    node_ids: tuple[str, ...],
    allowed_nodes: Mask | None = None,
) -> tuple[Candidate, ...]:
    """Score those of `node_ids` that fit one member now.

    `allowed_nodes` is an optional `(rows,)` mask that restricts the candidates.
    """
    # A request for GPU memory has an option for each size of card. A node counts with its first.
    found: dict[str, Candidate] = {}
    for number, _, demand in request_options(state, request):
        if number == alternative and isinstance(demand, Demand):
            for candidate in _score(state, demand, node_ids, allowed_nodes):
                found.setdefault(candidate.node_id, candidate)
    return tuple(found[node_id] for node_id in node_ids if node_id in found)


def _score(
    state: State, demand: Demand, node_ids: tuple[str, ...], allowed_nodes: Mask | None
) -> tuple[Candidate, ...]:
    capacity = FreeCapacity(state)
    mask = feasible_nodes(state, capacity, demand)
    rows = (mask if allowed_nodes is None else mask & allowed_nodes).nonzero()[0]
    if not len(rows):
        return ()
    costs = score_nodes(state, capacity, demand, rows)
    violations = count_soft_violations(state, capacity, demand, rows)
    index_by_row = {int(row): index for index, row in enumerate(rows)}
    candidates = []
    for node_id in node_ids:
        index = index_by_row.get(state.fleet.row(node_id))
        if index is not None:
            rules_broken = 0 if violations is None else int(violations[index])
            candidates.append(
                _build_candidate(
                    state, capacity, demand, int(rows[index]), int(costs[index]), rules_broken
                )
            )
    return tuple(candidates)


def _build_candidate(
    state: State,
    free_capacity: FreeCapacity,
    demand: Demand,
    row: int,
    cost: int,
    rules_broken: int,
) -> Candidate:
    fleet = state.fleet
    event = fleet.load_reports.by_row.get(row)
    excess = dict(event.beyond) if event else {}
    requested = dict(demand.node_parts)
    load = []
    for column in np.flatnonzero(fleet.matrix.capacity[row]).tolist():
        kind = state.kinds.names[column]
        capacity = fleet.matrix.capacity.item(row, column)
        used = (
            capacity
            - free_capacity.free.item(row, column)
            + requested.get(column, 0)
            + excess.get(kind, 0)
        )
        load.append((kind, max(0, min(used, capacity)) * FULL_UTILIZATION // capacity))
    measured = event.shares if event else ()
    scorers = ",".join(f"{name}={weight}" for name, weight in demand.spec.scorers)
    policy = scorers or POLICY_NAMES[demand.policy]
    return Candidate(fleet.ids[row], cost, rules_broken, tuple(sorted(load)), measured, policy)

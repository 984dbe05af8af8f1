"""Describe the conditions that keep a request from some nodes: its pool, constraints and taints.

Each description is a phrase that follows "node", such as "in pool batch with zone=eu".
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.scheduling.constraints import format_constraint
from raftalloc.core.model.scheduling.placement_spec import Constraint, Toleration
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import matching_nodes, members_when_empty
from raftalloc.core.state.fleet.inventory import tolerates
from raftalloc.core.state.root import State


def describe_conditions(pool: str, constraints: Sequence[Constraint]) -> str:
    phrases = [f"in pool {pool}"] if pool else []
    if constraints:
        phrases.append(f"with {' and '.join(map(format_constraint, constraints))}")
    return " ".join(phrases)


def describe_usable_nodes(state: State, demand: Demand) -> str:
    """Describe the nodes that a demand may use, or return "" if no suitable node is excluded."""
    fleet = state.fleet
    deciding = [
        each
        for each in demand.constraints
        if not fleet.constraint_mask((each,))[fleet.is_node].all()
    ]
    phrases = [describe_conditions(demand.spec.pool, deciding), describe_untainted(state, demand)]
    return " ".join(filter(None, phrases))


def describe_untainted(state: State, demand: Demand) -> str:
    """Name the taints of a node that could otherwise hold a member, or return ""."""
    if not state.fleet.count_untolerated_taints(demand.spec.tolerations).any():
        return ""
    rows = np.flatnonzero(matching_nodes(state, tolerating_all(demand)))
    rows = rows[~matching_nodes(state, demand)[rows]]
    taints = taints_to_tolerate(state, demand, rows, members_when_empty(state, demand, rows), 1)
    return f"without the taint {' or '.join(taints)}" if taints else ""


def tolerating_all(demand: Demand) -> Demand:
    return replace(demand, spec=replace(demand.spec, tolerations=(Toleration(),)))


def taints_to_tolerate(
    state: State, demand: Demand, rows: Column, room: Column, members: int
) -> tuple[str, ...]:
    """Return the untolerated taints of the least tainted nodes that have room for the members.

    `room` has the number of members for each of `rows`. The result is empty if those are too few.
    """
    tolerations = demand.spec.tolerations
    taint_counts = state.fleet.count_untolerated_taints(tolerations)[rows]
    order = np.lexsort((state.fleet.serial[rows], taint_counts))
    order = order[room[order] > 0]
    needed = int(np.minimum(room[order], members).cumsum().searchsorted(members)) + 1
    if needed > len(order):
        return ()
    registrations = (state.fleet.registered[row] for row in rows[order[:needed]].tolist())
    taints = {
        f"{key}={value}" if value else key: None
        for event in work.counted(filter(None, registrations), 2)
        for key, value in event.taints
        if not tolerates(tolerations, (key, value))
    }
    return tuple(taints)

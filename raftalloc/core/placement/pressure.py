"""Keep non-critical work off throttled nodes. `state.fleet.node_load` decides which those are.

A throttled node acts like a full one: it still counts as a topology domain, and a request that
needs it must wait but is not unsatisfiable. Reservations and draws from them are exempt.

Backfill and preemption plan no start on such a node. Migrations move work off it but not onto it,
and a resize there may only shrink.
"""

from raftalloc.core.columnar.columns import Mask
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.state.root import State


def throttling_applies(state: State, demand: Demand) -> bool:
    """Return whether there are throttled nodes that the demand must avoid."""
    return bool(state.fleet.throttled and demand.throttleable and demand.node_parts)


def accepting_nodes(state: State, demand: Demand) -> Mask:
    """Return a `(rows,)` mask of the eligible nodes that do not throttle the demand."""
    eligible = eligible_nodes(state, demand)
    return eligible & ~state.fleet.is_throttled if throttling_applies(state, demand) else eligible


def is_throttled_everywhere(state: State, demand: Demand) -> bool:
    """Return whether throttling leaves no node that is large enough for the demand."""
    if not throttling_applies(state, demand):
        return False
    nodes = accepting_nodes(state, demand)
    for column, amount in demand.node_parts:
        nodes = nodes & (state.fleet.matrix.capacity[:, column] >= amount)
    return not nodes.any()

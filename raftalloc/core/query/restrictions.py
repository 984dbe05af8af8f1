"""The limits on nodes that an external scheduler cannot see."""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.events import CORDONED, READY
from raftalloc.core.model.fleet.node_layers import CLUSTER_ATTRIBUTE, CORDON_ATTRIBUTE, DEVICES
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, Vector
from raftalloc.core.placement.external import free_without, in_workflow
from raftalloc.core.quota.model_usage import charged_columns, limited_models
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Restriction:
    """See `NodeRestriction` in fleet.proto. `limit` is None if the workflow may use the whole node."""

    node_id: str
    is_closed: bool
    is_avoided: bool
    limit: Vector | None


def closed_pools(state: State, agent_type: str) -> list[str]:
    admitted = state.admitted_pools(agent_type)
    pools = state.pools.by_name
    return sorted(name for name in pools if pools[name].dedicated_to and name not in admitted)


def restrictions(
    state: State, principal: str, cluster: str, agent_type: str, end_ms: int
) -> Iterator[Restriction]:
    """Yield the restricted nodes of a cluster, whose name is also its workflow ID."""
    fleet = state.fleet
    allocations = state.allocations
    owner = map(state.strings.find, (principal, cluster))
    live = allocations.live_rows()
    work.spend(len(live) // 50)
    is_own = np.zeros(allocations.table.high_water, np.bool_)
    is_own[live] = in_workflow(state, live, *owner)
    used_by_others = allocations.table.columns["node"][live[~is_own[live]]]
    is_shared = np.any(fleet.matrix.held > 0, axis=1)
    is_shared[used_by_others[used_by_others >= 0]] = True
    is_open = fleet.access_mask(state.admitted_pools(agent_type))
    booked = dict.fromkeys(state.reservations.upcoming_suppliers())
    planned = dict.fromkeys((*state.planned_starts.suppliers(), *state.waits.by_supplier))
    members = fleet.constraint_mask((Constraint(CLUSTER_ATTRIBUTE, IN, (cluster,)),))
    for row in work.counted(np.flatnonzero(members).tolist(), 2):
        node = fleet.registered[row]
        assert node is not None, "only a registered node matches a constraint"
        overridden = [key.partition(".")[0] for key, _ in node.settings]
        is_closed = not is_open[row] or "taints" in overridden or _is_closed_by_operator(state, row)
        is_avoided = node.node_id in planned or row in fleet.throttled
        limit = None
        is_resized = "capacity" in overridden or DEVICES in overridden
        if not is_closed and (is_shared[row] or node.node_id in booked or is_resized):
            own = filter(is_own.item, allocations.supplier_index.rows(row))
            free, device_free = free_without(state, row, own, end_ms)
            free[state.kinds.column(GPU)] = (device_free >= DEVICE_UNITS).sum() * DEVICE_UNITS
            limit = state.kinds.vector(free.clip(min=0).tolist())
        if is_closed or is_avoided or limit is not None:
            yield Restriction(node.node_id, is_closed, is_avoided, limit)


def model_restrictions(
    state: State, principal: str, cluster: str, agent_type: str
) -> Iterator[tuple[str, list[str], list[int]]]:
    """Yield each limited model kind, the cluster's nodes that have it, and the allocations charged to it."""
    limited = limited_models(state, agent_type)
    if not limited:
        return
    fleet = state.fleet
    columns = state.allocations.table.columns
    live = state.allocations.live_rows()
    work.spend(len(live) // 50)
    is_own = in_workflow(state, live, *map(state.strings.find, (principal, cluster)))
    is_own &= columns["agent_type"][live] == state.strings.find(agent_type)
    rows, kinds, _ = charged_columns(state, live[is_own])
    members = fleet.constraint_mask((Constraint(CLUSTER_ATTRIBUTE, IN, (cluster,)),))
    for column in limited:
        if models := state.covered_models(column):
            nodes = np.flatnonzero(members & fleet.installed_mask(models).any(axis=1))
            ids = columns["id"][rows[kinds == column]].tolist()
            yield state.kinds.names[column], [fleet.ids[row] for row in nodes.tolist()], ids


def _is_closed_by_operator(state: State, row: int) -> bool:
    if state.fleet.states[row] == CORDONED:
        return CORDON_ATTRIBUTE not in state.fleet.attributes(row)
    return state.fleet.states[row] != READY

"""Recognize a request that has its node and lacks only a provider.

The queue for nodes concerns it only if a plan is in its way, or if the provider's holders leave room for other work.
"""

from dataclasses import replace

import numpy as np

from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import NODE
from raftalloc.core.model.records import FLEET_CHANGES, FREE, Change
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.timeline import allocations_on, releases_of
from raftalloc.core.query.explanation.plans_ahead import depends_on_plans
from raftalloc.core.state.root import State

Room = dict[str, int]
"""The most of each kind that any node has free."""


def room_after_release(
    state: State, queued: Queued, demand: Demand, changes: tuple[Change, ...]
) -> Room | None:
    """Return the room once the provider's holders have left, or None unless a request lacks only providers."""
    if not (demand.node_parts and _lacks_only_providers(state, queued, demand, changes)):
        return None
    kinds = state.kinds
    freed = (state.fleet.row(each.subject) for each in changes if each.what == FREE)
    on_providers = [allocations_on(state, row) for row in freed]
    holders = np.unique(np.concatenate([np.zeros(0, np.int64), *on_providers]))
    held = releases_of(state, holders, np.zeros_like(holders))
    free = state.fleet.matrix.free.copy()
    is_kind = held.slots >= 0
    np.add.at(free, (held.rows[is_kind], held.slots[is_kind]), held.amounts[is_kind])
    most_free = free[state.fleet.is_node].max(axis=0, initial=0)
    columns = (each for each in kinds.supplied_columns() if kinds.scope(kinds.names[each]) == NODE)
    return {kinds.names[each]: most_free.item(each) for each in columns}


def _lacks_only_providers(
    state: State, queued: Queued, demand: Demand, changes: tuple[Change, ...]
) -> bool:
    """Return whether every change is to a provider, and the rest of the request fits a node now."""
    kinds = [state.kinds.names[column] for column, _ in demand.provider_parts]
    if not (changes and all(each.what in FLEET_CHANGES and each.kind in kinds for each in changes)):
        return False
    on_node = replace(demand, provider_parts=())
    return not depends_on_plans(state, queued, on_node, changes, np.zeros(0, np.int64))

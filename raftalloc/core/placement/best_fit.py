"""Prepare a demand for the compiled `best_fit` search, which the fast path's kernel uses too.

That search, `state.fleet.node_search`, reads only arrays. So the requirements that do not depend on
usage are compiled once into a node filter, which all demands with the same `filter_key` share:

    tiers       each node's rank, from 0, or `CLOSED` if it is not eligible or is throttled
    exclusions  a bit mask per row: a node's GPUs of other models, or a provider's unusable kinds

The search takes the lowest tier, and the best fit within it. It must choose the same node as
`pipeline.choose_node`.
"""

from collections.abc import Hashable
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.columnar.jit import Octets
from raftalloc.core.model.commands import BEST_FIT
from raftalloc.core.model.quantities import GPU, KINDS_MAX, NODE
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.pools import prefers_dedicated, ready_providers, shared_rows
from raftalloc.core.placement.timeline import spare_table
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.state.fleet.node_search import CLOSED, best_node, bit
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.spare_capacity import NO_SPARE
from raftalloc.core.state.root import State

_ALL_KINDS: Final = np.ones(KINDS_MAX, np.bool_)
"""Tells the search to check every kind that it is given, since only node kinds are passed here."""


def best_fit_node(state: State, capacity: FreeCapacity, demand: Demand, end_ms: int) -> int | None:
    """Return the best node that may last until `end_ms`, -1 if none can, or None if unsupported.

    An `end_ms` of 0 means no end. After None, the caller falls back to the search by masks.

    The search ignores planned starts. It sees reservations only through the spare capacity table (see
    `timeline`), which may lack some rows. So the caller must verify the node.
    """
    if not (demand.is_best_fit and best_node.is_compiled):
        return None
    fleet = state.fleet
    spare = NO_SPARE
    # `planned_starts` is None if the caller wants no checks against the future, reservations included.
    if capacity.planned_starts is not None and state.reservations.any_upcoming():
        if capacity.free is not fleet.matrix.free or state.planned_starts.claims:
            # The table describes the live state, not a modified copy or what a preemptor's victims free.
            return None
        spare = spare_table(state).arrays
    number = filter_number(state, demand)
    if number < 0:  # The table of filters is full.
        return None
    work.spend(5 + len(fleet.ids) // 100)
    return best_node.run(
        demand.node_kinds,
        demand.node_amounts,
        demand.gpu,
        number,
        end_ms or FOREVER_MS,
        fleet.is_ready[: len(fleet.ids)],
        _ALL_KINDS,
        fleet.filters.tiers,
        fleet.filters.excluded,
        np.asfortranarray(capacity.free),  # The search is compiled for one layout.
        np.ascontiguousarray(capacity.device_free),
        capacity.score,
        fleet.serial,
        *spare,
    )


def avoids_gpu_nodes(state: State, demand: Demand) -> bool:
    """Return whether a demand prefers nodes without GPUs.

    A node whose GPUs are busy looks fullest, so best fit alone would give away the cores that they need.
    """
    is_default = demand.policy == BEST_FIT and not demand.spec.scorers
    return is_default and not demand.gpu and has_spared_gpus(state)


def has_spared_gpus(state: State) -> bool:
    """Return whether the fleet has GPUs, and the rules keep other work away from them."""
    return state.rules.spared_gpu_nodes and state.fleet.totals[state.kinds.column(GPU)] > 0


def gpu_nodes(state: State) -> Mask:
    """Return a `(rows,)` mask of the nodes that have GPUs."""
    has_gpus: Mask = state.fleet.matrix.capacity[:, state.kinds.column(GPU)] > 0
    return has_gpus


def filter_key(state: State, demand: Demand) -> Hashable:
    """Return everything about a demand that its filter depends on."""
    pool = demand.spec.pool
    return (
        demand.cards,
        demand.constraints,
        demand.spec.tolerations,
        demand.admitted,
        demand.spec.providers,
        demand.spec.constrains_providers,
        demand.throttleable and bool(state.fleet.throttled),  # Irrelevant if none is throttled.
        avoids_gpu_nodes(state, demand),
        pool,
        pool in state.pools.by_name,  # Only a defined pool restricts the providers.
    )


def filter_number(state: State, demand: Demand) -> int:
    """Return a demand's row in `Fleet.filters`, adding it if needed, or -1 if the table is full."""
    filters = state.fleet.filters
    key = filter_key(state, demand)
    number = filters.numbers.get(key, -1)
    if number < 0 and not filters.is_full:
        work.spend(50 + len(state.fleet.ids) // 50)
        tiers, tier_count = _rank_nodes(state, demand)
        number = filters.add(key, tiers, tier_count, _find_exclusions(state, demand))
    return number


def _rank_nodes(state: State, demand: Demand) -> tuple[Octets, int]:
    """Return each row's tier, and the number of tiers."""
    fleet = state.fleet
    is_open = eligible_nodes(state, demand)
    if demand.throttleable:
        is_open = is_open & ~fleet.is_throttled
    tiers = np.where(is_open, np.uint8(0), np.uint8(CLOSED))
    # Elastic nodes are those that the autoscaler added. Avoiding them lets their pools shrink.
    prefers_fixed = state.rules.fixed_nodes_first and fleet.is_elastic.any()
    spares_gpus = avoids_gpu_nodes(state, demand)
    is_dedicated_first = prefers_dedicated(state, demand)
    if not (prefers_fixed or spares_gpus or is_dedicated_first or fleet.has_taints(soft=True)):
        return tiers, 1
    taints = fleet.count_untolerated_taints(demand.spec.tolerations, soft=True)
    # Fewer untolerated soft taints rank first. Then come dedicated nodes, those without GPUs, and fixed ones.
    ranks = 8 * taints + 4 * (shared_rows(state) & is_dedicated_first)
    ranks += 2 * (gpu_nodes(state) & spares_gpus) + (fleet.is_elastic & prefers_fixed)
    # Renumber the ranks without gaps: ranks 0, 2 and 5 become tiers 0, 1 and 2.
    distinct_ranks, tiers[is_open] = np.unique(ranks[is_open], return_inverse=True)
    assert len(distinct_ranks) <= CLOSED, "nodes have more soft taints than the API accepts"
    return tiers, len(distinct_ranks)


def _find_exclusions(state: State, demand: Demand) -> Column:
    """Return a bit mask per row of the GPU devices, or provider kinds, that the demand cannot use."""
    fleet = state.fleet
    excluded = np.zeros(len(fleet.is_node), np.int64)
    if any(demand.cards):
        for device, matches in enumerate(fleet.model_mask(*demand.cards).T):
            excluded[~matches] |= bit(device)
    if not fleet.providers():
        return excluded
    # Exclude every kind of every provider (all bits set), then allow the usable ones.
    excluded[list(fleet.providers())] = -1
    for column, kind in enumerate(state.kinds.names):
        if state.kinds.scope(kind) != NODE:
            work.spend(5 + len(fleet.providers()) // 4)
            excluded[ready_providers(state, demand, column)] &= ~bit(column)
    return excluded

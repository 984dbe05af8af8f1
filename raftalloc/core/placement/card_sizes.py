"""List the sizes of the GPU cards that a demand could get."""

import numpy as np

from raftalloc.core import work
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import matching_nodes
from raftalloc.core.placement.pools import matching_templates, template_cards
from raftalloc.core.state.root import CACHE_MAX, State


def matching_sizes(state: State, demand: Demand) -> list[int]:
    """Return the distinct MiB of acceptable models on matching nodes and templates, ascending.

    Nodes count whatever their state and usage. 0 stands for an unknown size.
    """
    cache = state.caches.card_sizes
    key = demand.models, demand.constraints_and_pool, demand.spec.tolerations, demand.admitted
    if key not in cache:
        if len(cache) >= CACHE_MAX:
            cache.clear()
        fleet = state.fleet
        work.spend(50 + len(fleet.ids) // 10)
        is_matching = (
            fleet.installed_mask(*demand.requested_cards) & matching_nodes(state, demand)[:, None]
        )
        sizes = np.unique(fleet.device_mib[is_matching]).tolist()
        for pool in matching_templates(state, demand):
            sizes += template_cards(fleet, pool, demand.requested_cards)
        cache[key] = sorted(dict.fromkeys(sizes))
    return cache[key]

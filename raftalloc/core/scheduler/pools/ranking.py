"""Rank the elastic pools that could add nodes for the same work.

Each criterion breaks the ties of the one before:

1. No failed order since the work began to wait, or else the earliest failure.
2. The highest configured preference.
3. The lowest price of the nodes needed. This is skipped if some pool has no price. The exception is an
   unpriced GPU pool for work that needs no GPU, which just follows the pools that have a price.
4. The fewest GPUs in total, and then per node.
5. The smallest total size.
6. The oldest pool.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.accounting.pricing import price_class
from raftalloc.core.model.fleet.pools import PoolSet
from raftalloc.core.model.quantities import GPU
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.pools import node_templates
from raftalloc.core.state.root import State


class PoolRanking:
    """Compares templates. Pools are indexes of `node_templates`."""

    def __init__(self, state: State) -> None:
        templates = node_templates(state)
        backoffs = state.pools.backoffs
        # A machine costs what its template states, whatever it registers.
        pools = [state.pools.by_name[pool.name] for pool in templates.pools]
        prices = [_price(state, pool) for pool in work.counted(pools, 20)]
        self._is_priced = np.array([price is not None for price in prices], np.bool_)
        self._prices = _relative([price or 0 for price in prices])
        # A node's size sums its amounts, each relative to the largest template's.
        self._sizes = np.zeros(len(pools), np.int64)
        capacities = [dict(pool.capacity) for pool in pools]
        for kind in dict.fromkeys(kind for capacity in capacities for kind in capacity):
            self._sizes += _relative(
                [capacity.get(kind, 0) for capacity in work.counted(capacities, 1)]
            )
        self._gpus = np.array([len(pool.devices) for pool in pools], np.int64)
        self._preferences = np.array([pool.preference for pool in pools], np.int64)
        self._failed_ms = np.array(
            [backoffs[pool.name].failed_ms if pool.name in backoffs else 0 for pool in pools],
            np.int64,
        )

    def failed_ms(self, pools: Column, since_ms: int) -> Column:
        """Return the time of each pool's latest failed order, or 0 if it was before `since_ms`."""
        return np.where(self._failed_ms[pools] >= since_ms, self._failed_ms[pools], 0)

    def order(
        self, pools: Column, demand: Demand, per_node: Column, members: int, since_ms: int
    ) -> Column:
        """Return positions in `pools`, best first, for members that have waited from `since_ms`.

        `per_node` is the members that fit on one node of each pool. Pools whose orders have failed
        since then go last, in the order of failure, so that every pool gets a turn.
        """
        work.spend(30 + len(pools) // 4)
        nodes = -(-members // np.maximum(per_node, 1))  # Rounded up.
        gpus = self._gpus[pools]
        is_priced = self._is_priced[pools]
        wastes_gpus = (gpus > 0) & (not demand.gpu)
        # The criteria of the module docstring, in order. Lower values go first.
        keys: list[Column | Mask] = [self.failed_ms(pools, since_ms), -self._preferences[pools]]
        if (is_priced | wastes_gpus).all():
            keys += [~is_priced, nodes * self._prices[pools]]
        # GPUs dominate the cost of a machine, and one long task keeps all of them.
        keys += [nodes * gpus, gpus, nodes * self._sizes[pools], pools]
        positions: Column = np.lexsort(keys[::-1])  # `lexsort` sorts by the last key first.
        return positions


def _price(state: State, pool: PoolSet) -> int | None:
    """Return the scaled cost of a machine, or None if it or its GPUs have no price."""
    prices = state.budgets.prices.resources
    node_class = price_class(pool.attributes, pool.devices)
    kinds = [GPU] if pool.devices else [kind for kind, _ in pool.capacity]
    if not any(prices.has_rate(kind, node_class) for kind in kinds):
        return None
    return sum(prices.scaled_cost(kind, node_class, amount) for kind, amount in pool.capacity)


def _relative(values: list[int]) -> Column:
    """Scale the largest value to 2^24, so that products with node counts cannot overflow."""
    largest = max(values, default=0) or 1
    return np.array([(value << 24) // largest for value in values], np.int64)

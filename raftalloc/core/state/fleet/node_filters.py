"""A cache of node filters: the requirements of a request that do not depend on usage.

A node filter gives each node a tier. Placement prefers lower tiers, and never uses a node in the tier
`node_search.CLOSED` (255), which is ineligible or throttled. The filters of `placement.filters` are
something else: separate, named masks, some of which do depend on usage.

Requests with the same requirements share a filter, which the loops of `node_search` refer to by number.
`placement.best_fit` fills the cache, and the fleet clears it when a node's eligibility may have changed.
"""

from collections.abc import Hashable
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.jit import Octets

FILTERS_MAX: Final = 128


class NodeFilters:
    """Filters by key. `clear` invalidates every number, so it must not run during a search.

    Attributes:
        numbers: Each filter's row in the arrays.
        tiers: (filters, rows) a node's tier, from 0, or `CLOSED`. Fewer untolerated soft taints rank
            first. With the rule `fixed_nodes_first`, fixed nodes then precede elastic ones.
        tier_counts: (filters,) the number of tiers other than `CLOSED`.
        excluded: (filters, rows) bit masks. For a node, bit i means that GPU i is not of a requested
            model. For a provider, it means that the provider may not supply kind column i.
        epoch: Incremented when numbering restarts at 0, which invalidates caches keyed by number.
    """

    def __init__(self) -> None:
        self.numbers: dict[Hashable, int] = {}
        self.epoch = 0
        self._allocate(0)

    def clear(self) -> None:
        self.numbers.clear()

    @property
    def is_full(self) -> bool:
        return len(self.numbers) == FILTERS_MAX

    def add(self, key: Hashable, tiers: Octets, tier_count: int, excluded: Column) -> int:
        """Store a filter and return its number. The table must not be full.

        `tiers` and `excluded` have one value per fleet row.
        """
        if not self.numbers:  # Only an empty cache can change its width without losing filters.
            self.epoch += 1
            if self.tiers.shape[1] != len(tiers):
                self._allocate(len(tiers))
        number = len(self.numbers)
        self.numbers[key] = number
        self.tiers[number] = tiers
        self.tier_counts[number] = tier_count
        # Most masks are zero, and pages of zeros take no memory until written. So write only changes.
        (rows,) = (excluded != self.excluded[number]).nonzero()
        self.excluded[number, rows] = excluded[rows]
        return number

    def _allocate(self, rows: int) -> None:
        self.tiers = np.zeros((FILTERS_MAX, rows), np.uint8)
        self.tier_counts = np.zeros(FILTERS_MAX, np.int64)
        self.excluded = np.zeros((FILTERS_MAX, rows), np.int64)

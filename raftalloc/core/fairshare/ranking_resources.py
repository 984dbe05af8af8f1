"""Compute a quota's share of one *ranking resource*: some providers or GPUs, or a limit that teams share.

The share is what the quota holds of that, over the total and its weight. As with the dominant share,
its nominal quota and dedicated pools do not count. `scheduler.order.ranking_resources` finds these resources.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.fairshare import contested
from raftalloc.core.fairshare.units import Units
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.state.quotas.shares import ZERO_SHARE, Share
from raftalloc.core.state.root import State

ALLOCATION_COUNT: Final = -1
"""Stands for the kind in a limit on the number of allocations."""


@dataclass(slots=True, eq=False)
class RankingResource:
    """Something that teams compete for. Valid until the fleet or a quota's settings change.

    Attributes:
        total: The capacity of the units, or the limit.
        limit_row: The quota that has the limit, or -1.
        tally: The holdings of each subtree, once needed. The quota tree has those of a whole kind.
    """

    units: Units
    total: int
    limit_row: int = -1
    tally: Counter[int] | None = None

    def share(self, state: State, row: int, change: int = 0) -> Share:
        """Return a subtree's share if it held `change` more. `~row` stands for a group's own work."""
        amount = self._held(state, row) + change
        kind = self.units.kind
        if amount > 0 and row >= 0 and kind >= 0 and contested.has_exemptions(state):
            exempt = contested.exempt_usage(state, row).item(kind)
            amount = min(amount, state.quotas.charged(row, kind) + change - exempt)
        if amount <= 0:
            return ZERO_SHARE
        weight = state.quotas.weights[row] if row >= 0 else WEIGHT_ONE
        return amount * WEIGHT_ONE, (self.total or amount) * weight

    def ranks(self, state: State, row: int) -> bool:
        """Return whether this compares a quota with its siblings. A limit does so only below its quota."""
        if self.limit_row < 0 or row < 0:
            return True
        return not state.quotas.in_subtree(self.limit_row, row)

    def charge(self, state: State, allocation_row: int, sign: int) -> None:
        """Add (+1) or remove (-1) an allocation in the tally."""
        if self.tally is not None and (amount := self.units.held_by(state, allocation_row)):
            for row in state.quotas.chain(state.allocations.get(allocation_row, "quota")):
                self.tally[row] += sign * amount

    def _held(self, state: State, row: int) -> int:
        quotas = state.quotas
        if row < 0:
            children = work.counted(quotas.child_rows.get(~row, ()), 1)
            return self._held(state, ~row) - sum(self._held(state, child) for child in children)
        if self.units.kind == ALLOCATION_COUNT:
            return quotas.allocations[row]
        if self.units.places is None:
            return quotas.used.item(row, self.units.kind)
        if self.tally is None:
            self.tally = self._count_holdings(state)
        return self.tally[row]

    def _count_holdings(self, state: State) -> Counter[int]:
        rows = state.charged_rows(state.allocations.live_rows())
        by_quota = np.zeros(len(state.quotas.names), np.int64)
        quotas = state.allocations.table.columns["quota"][rows]
        np.add.at(by_quota, quotas, self.units.held_by_each(state, rows))
        tally: Counter[int] = Counter()
        for quota in work.counted(by_quota.nonzero()[0].tolist(), 3):
            for row in state.quotas.chain(quota):
                tally[row] += by_quota.item(quota)
        return tally


RankingResources = tuple[RankingResource, ...]
"""The ranking resources by which a request ranks. Its quota's largest share of them counts."""

"""Estimate how many nodes of an elastic pool a set of demands needs."""

from __future__ import annotations

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.pools import PoolSet
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.pools import members_per_template
from raftalloc.core.state.root import State


class TemplatePacker:
    """Packs members onto at most `nodes_max` empty copies of a pool's template, by first fit."""

    def __init__(self, state: State, pool: PoolSet, nodes_max: int) -> None:
        self._state, self._pool = state, pool
        self._free = {
            column: np.full(max(nodes_max, 0), amount, np.int64)
            for column, amount in state.kinds.columns(pool.capacity).items()
        }
        self.nodes_used = 0

    def add(self, demand: Demand, members: int, *, minimum: int = 1, apart: bool = False) -> int:
        """Pack up to `members`, or none if fewer than `minimum` fit. Return the number packed.

        With `apart`, each member needs a node of its own.
        """
        per_node = members_per_template(self._state, self._pool, demand)
        if not per_node:
            return 0
        parts = self._padded_parts(demand)
        slots = np.minimum.reduce([self._free[column] // amount for column, amount in parts])
        work.spend(30 + len(slots) // 50)
        slots = np.minimum(slots, min(1 if apart else per_node, members))
        taken = np.diff(np.minimum(slots.cumsum(), members), prepend=0)
        packed = int(taken.sum())
        if packed < max(minimum, 1):
            return 0
        for column, amount in parts:
            self._free[column] -= taken * amount
        self.nodes_used = max(self.nodes_used, int(np.flatnonzero(taken)[-1]) + 1)
        return packed

    def _padded_parts(self, demand: Demand) -> list[tuple[int, int]]:
        """Round a GPU fraction up to a divisor of a device, since it cannot span two."""
        parts = dict(demand.node_parts)
        if 0 < demand.gpu < DEVICE_UNITS:
            parts[self._state.kinds.column(GPU)] = DEVICE_UNITS // (DEVICE_UNITS // demand.gpu)
        return list(parts.items())

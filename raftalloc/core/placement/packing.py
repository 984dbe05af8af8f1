"""Estimate how many nodes of an elastic pool a set of demands needs."""

from __future__ import annotations

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.pools import PoolSet
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, Vector
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.pools import members_per_template
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.root import State


class TemplatePacker:
    """Packs members onto at most `nodes_max` empty copies of a pool's template, by first fit.

    With `apart`, each member needs a node of its own. Every `together` members share a node.
    """

    def __init__(self, state: State, pool: PoolSet, nodes_max: int) -> None:
        self._state, self._pool, self._nodes_max = state, pool, max(nodes_max, 0)
        self._capacity = state.kinds.columns(pool.capacity)
        self._free = {column: np.zeros(0, np.int64) for column in self._capacity}
        self.nodes_used = 0

    def add(self, demand: Demand, members: int, *, apart: bool = False, together: int = 1) -> int:
        """Pack up to `members`, and return the number packed."""
        per_node = self._per_node(demand, members, apart, together)
        if not per_node:
            return 0
        slots = self._slots(demand, per_node, together)
        missing = max(members - int(slots.sum()), 0)
        if added := min(-(-missing // per_node), self._nodes_max - self.nodes_used):
            self.nodes_used += added
            slots = np.append(slots, np.full(added, per_node))
            for column, amount in self._capacity.items():
                self._free[column] = np.append(self._free[column], np.full(added, amount))
        rows = np.flatnonzero(slots)[:members]
        taken = np.diff(np.minimum(slots[rows].cumsum(), members), prepend=0)
        for column, amount in self._padded_parts(demand):
            self._free[column][rows] -= taken * amount
        return int(taken.sum())

    def room_on_used_nodes(
        self, demand: Demand, members: int, *, apart: bool = False, together: int = 1
    ) -> int:
        """Return how many of `members` would fit without another node."""
        per_node = self._per_node(demand, members, apart, together)
        return min(int(self._slots(demand, per_node, together).sum()), members) if per_node else 0

    def largest_load(self) -> Vector:
        """Return the most that any used node holds of each kind."""
        names = self._state.kinds.names
        return tuple(
            (names[column], amount - int(self._free[column].min(initial=amount)))
            for column, amount in self._capacity.items()
        )

    def _per_node(self, demand: Demand, members: int, apart: bool, together: int) -> int:
        per_node = members_per_template(self._state, self._pool, demand)
        return min(per_node, 1 if apart else members) // together * together

    def _slots(self, demand: Demand, per_node: int, together: int) -> Column:
        """Return the number of members that each used node could still hold."""
        work.spend(50 + self.nodes_used // 100)
        slots = np.full(self.nodes_used, per_node, np.int64)
        for column, amount in self._padded_parts(demand):
            np.minimum(slots, self._free[column] // amount, out=slots)
        return slots // together * together if together > 1 else slots

    def _padded_parts(self, demand: Demand) -> list[tuple[int, int]]:
        """Round a GPU fraction up to a divisor of a device, since it cannot span two."""
        parts = dict(demand.node_parts)
        if 0 < demand.gpu < DEVICE_UNITS:
            parts[self._state.kinds.column(GPU)] = DEVICE_UNITS // (DEVICE_UNITS // demand.gpu)
        return list(parts.items())

"""Estimate how many nodes of an elastic pool a set of demands needs.

This is first-fit bin packing onto empty copies of the pool's node template. A node is added only
when the nodes already used cannot take a member. The result is an estimate: it depends on the order
of the demands, and it tracks a node's GPUs as one total.

For example, with a template of 8 CPUs, five members of 3 CPUs need three nodes (2 + 2 + 1). Four
members of 2 CPUs then fit in what is left (1 + 1 + 2).
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.fleet.pools import PoolSet
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, Vector
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.pools import members_per_template
from raftalloc.core.state.root import State


class TemplatePacker:
    """Packs members onto at most `nodes_max` empty copies of a pool's template, by first fit.

    With `apart`, the members of one call each need a different node, which they may share with those of
    other calls. A node takes members only in multiples of `together`, the size of a gang that must stay
    on one node.
    """

    def __init__(self, state: State, pool: PoolSet, nodes_max: int) -> None:
        self._state = state
        self._pool = pool
        self._nodes_max = max(nodes_max, 0)
        self._capacity = state.kinds.columns(pool.capacity)
        # For each kind column, the free amount on each used node.
        self._free = {column: np.zeros(0, np.int64) for column in self._capacity}
        self.nodes_used = 0

    def add(self, demand: Demand, members: int, *, apart: bool = False, together: int = 1) -> int:
        """Pack up to `members`, and return the number packed."""
        per_node = self._members_per_empty_node(demand, members, apart, together)
        if not per_node:
            return 0
        room_by_node = self._room_by_node(demand, per_node, together)
        missing = max(members - int(room_by_node.sum()), 0)
        nodes_needed = -(-missing // per_node)  # Rounded up.
        added = min(nodes_needed, self._nodes_max - self.nodes_used)
        if added:
            self.nodes_used += added
            room_by_node = np.append(room_by_node, np.full(added, per_node))
            for column, amount in self._capacity.items():
                self._free[column] = np.append(self._free[column], np.full(added, amount))
        # Fill the nodes in order until the running total reaches `members`. For 5 members and room for
        # [2, 2, 2], the totals are [2, 4, 5] and the nodes take [2, 2, 1].
        rows = np.flatnonzero(room_by_node)[:members]  # Each takes at least one.
        running_total = np.minimum(room_by_node[rows].cumsum(), members)
        taken = np.diff(running_total, prepend=0)
        for column, amount in self._padded_parts(demand):
            self._free[column][rows] -= taken * amount
        return int(taken.sum())

    def room_on_used_nodes(
        self, demand: Demand, members: int, *, apart: bool = False, together: int = 1
    ) -> int:
        """Return how many of `members` would fit without another node."""
        per_node = self._members_per_empty_node(demand, members, apart, together)
        if not per_node:
            return 0
        room_by_node = self._room_by_node(demand, per_node, together)
        return min(int(room_by_node.sum()), members)

    def largest_load(self) -> Vector:
        """Return the most that any used node holds of each kind."""
        names = self._state.kinds.names
        return tuple(
            (names[column], amount - int(self._free[column].min(initial=amount)))
            for column, amount in self._capacity.items()
        )

    def _members_per_empty_node(
        self, demand: Demand, members: int, apart: bool, together: int
    ) -> int:
        """Return the most of `members` that an empty node would take."""
        per_node = members_per_template(self._state, self._pool, demand)
        allowed = 1 if apart else members
        return min(per_node, allowed) // together * together

    def _room_by_node(self, demand: Demand, per_node: int, together: int) -> Column:
        """Return the number of members that each used node could still hold, at most `per_node`."""
        work.spend(50 + self.nodes_used // 100)
        room_by_node = np.full(self.nodes_used, per_node, np.int64)
        for column, amount in self._padded_parts(demand):
            np.minimum(room_by_node, self._free[column] // amount, out=room_by_node)
        return room_by_node // together * together if together > 1 else room_by_node

    def _padded_parts(self, demand: Demand) -> list[tuple[int, int]]:
        """Return the node parts, with a GPU fraction rounded up to an equal share of a device.

        A fraction cannot span two devices. Only two members of 400 fit on one, so each counts as 500.
        """
        parts = dict(demand.node_parts)
        if 0 < demand.gpu < DEVICE_UNITS:
            members_per_device = DEVICE_UNITS // demand.gpu
            parts[self._state.kinds.column(GPU)] = DEVICE_UNITS // members_per_device
        return list(parts.items())

"""The unit of demand for which elastic pools are sized.

A `Column` here holds either pool indexes, or one number for each entry of `Batch.pools`.
"""

from dataclasses import dataclass

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.commands import COUNT_MAX
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.pools import node_templates
from raftalloc.core.scheduler.pools.nodes import NodeCensus
from raftalloc.core.state.root import State

Shares = tuple[tuple[Column, int], ...]
"""For each topology domain, such as a zone: its pools, and the members that they must take."""


@dataclass(frozen=True, slots=True)
class Batch:
    """Identical members that are packed together.

    Attributes:
        pools: Indexes of the node templates that could serve them, oldest pool first.
        gang_size: Members that must start together.
        apart: Whether each member needs its own node.
        together: Members that must share a node: the gang size if packed on one node, or else 1.
        one_per_pool: Whether each member needs its own topology domain. All new nodes of a pool
            are in one domain, so a pool can then take only one member.
        since_ms: When the members began to wait, or 0 if that is unknown.
        shares: Under a spread rule, the pools and members of each domain.
    """

    demand: Demand
    members: int
    pools: Column
    gang_size: int = 1
    apart: bool = False
    together: int = 1
    one_per_pool: bool = False
    since_ms: int = 0
    shares: Shares = ()

    def rank(self, state: State, census: NodeCensus, members: int) -> Column:
        """Return positions in `pools`, best first for this many members."""
        per_node = self.room(state, np.ones(len(self.pools), np.int64))
        return census.ranking.order(self.pools, self.demand, per_node, members, self.since_ms)

    def room(self, state: State, nodes: Column) -> Column:
        """Return how many members each pool could hold, if `pools[i]` has `nodes[i]` empty nodes."""
        per_node = node_templates(state).members_per_node(self.demand)[self.pools]
        per_node = np.minimum(per_node, 1 if self.apart else COUNT_MAX)
        per_node = per_node // self.together * self.together  # Round down to whole sets.
        room: Column = per_node * nodes
        return np.minimum(room, 1) if self.one_per_pool else room

    def startable(self, room: int) -> int:
        """Return how many members could start if there is room for `room`, in whole gangs."""
        return min(self.members, room) // self.gang_size * self.gang_size

"""The unit of demand for which elastic pools are sized."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from raftalloc.core.model.commands import COUNT_MAX
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.pools import node_templates
from raftalloc.core.scheduler.pools.nodes import NodeCensus
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.root import State

Shares = tuple[tuple[Column, int], ...]
"""`(pools, members)` for each topology domain."""


@dataclass(frozen=True, slots=True)
class Batch:
    """Identical members that are packed together.

    Attributes:
        pools: Indexes of the node templates that could serve them, oldest pool first.
        gang_size: Members that must start together.
        apart: Whether each member needs its own node.
        together: Members that must share a node.
        one_per_pool: Whether each needs its own topology domain, of which a template has one.
        since_ms: When they began to wait, if that is known.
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
        """Return the positions of its pools, best first for this many members."""
        per_node = self.room(state, np.ones(len(self.pools), np.int64))
        return census.ranking.order(self.pools, self.demand, per_node, members, self.since_ms)

    def room(self, state: State, nodes: Column) -> Column:
        """Return the members that each of its pools could hold on this many empty nodes."""
        per_node = node_templates(state).members_per_node(self.demand)[self.pools]
        per_node = np.minimum(per_node, 1 if self.apart else COUNT_MAX)
        per_node = per_node // self.together * self.together  # Round down to whole sets.
        room: Column = per_node * nodes
        return np.minimum(room, 1) if self.one_per_pool else room

    def startable(self, room: int) -> int:
        """Return how many members could start in this much room, counting only whole gangs."""
        return min(self.members, room) // self.gang_size * self.gang_size

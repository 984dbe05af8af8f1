"""Compute the desired size of elastic pools.

Imminent reservations without a node, and then the waiting work that `demand` selects, are packed
onto empty copies of the node templates. A pool needs the copies that this fills, in addition to its
occupied nodes, within its minimum and maximum. If it needs no copy, it keeps only the nodes in use.

For example, a pool of 8-core nodes has 2 occupied ones, and 5 requests for 3 cores are pending. Two
fit on a node, so 3 nodes are needed and the desired size is 5.

With the rule `adaptive_scaling`, the work that the fewest pools could serve is packed first, and
size breaks ties. It goes to the nodes that are empty or on order, and then to pools by `ranking`.
Without that rule, the largest work is packed first, and goes to the oldest pool with room.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.quantities import Vector
from raftalloc.core.placement.packing import TemplatePacker
from raftalloc.core.placement.pools import node_templates
from raftalloc.core.scheduler.pools.batch import Batch
from raftalloc.core.scheduler.pools.demand import PendingDemand
from raftalloc.core.scheduler.pools.nodes import NodeCensus
from raftalloc.core.scheduler.reservations.booking.search import missing_nodes
from raftalloc.core.state.root import State

USED_POOLS_TRIED: Final = 4
"""Pools whose partly filled nodes are searched for one batch, which bounds its cost."""


@dataclass(frozen=True, slots=True)
class PoolSize:
    """Node counts of an elastic pool.

    Attributes:
        needed: Empty nodes that waiting work needs.
        ready: Nodes that accept work.
        ordered: Nodes that have yet to register.
        total: All nodes, including ordered, unready and retired ones. The maximum applies to this.
        largest_load: The most of each kind that waiting work needs on one node.
        keeps_idle: Whether idle nodes must stay. A gang needs them together with further nodes,
            whose order has failed and will be retried.
    """

    desired: int
    needed: int
    ready: int
    ordered: int
    total: int
    largest_load: Vector = ()
    keeps_idle: bool = False


def compute_pool_sizes(state: State, names: Sequence[str]) -> dict[str, PoolSize]:
    """Return the size of each elastic pool among `names`."""
    templates = node_templates(state)
    indexes = [templates.indexes[name] for name in names if name in templates.indexes]
    if not indexes:
        return {}
    census = NodeCensus(state)
    packing = _Packing(state, census)
    batches = PendingDemand(state, census).batches()
    # Largest first. The second sort is stable, so size then breaks its ties.
    requests = sorted(batches, key=lambda batch: -_relative_size(state, batch))
    if state.rules.adaptive_scaling:
        # Otherwise work that fits anywhere would take the nodes that were ordered for work that does not.
        requests.sort(key=lambda batch: len(batch.pools))
    for batch in (*_imminent_reservations(state), *requests):
        packing.add(batch)
    sizes = {}
    for index in work.counted(indexes, 10):
        pool = templates.pools[index]
        counts = census.counts(index)
        needed = packing.nodes_used.item(index)
        # `occupied` is `in_use` plus the idle nodes that cannot stand in for a new one, such as those
        # with a distant reservation. They may be removed, but must not count towards `needed`.
        wanted = counts.occupied + needed if needed else counts.in_use
        desired = min(max(wanted, pool.min_nodes), pool.max_nodes)
        sizes[pool.name] = PoolSize(
            desired,
            needed,
            counts.ready,
            counts.ordered,
            counts.total,
            packing.largest_load(index),
            census.is_kept.item(index),
        )
    return sizes


class _Packing:
    """Spreads batches over the pools, each of which has a packer that fills empty nodes.

    Attributes:
        nodes_used: For each pool, the spare nodes on which members have been packed so far.
    """

    def __init__(self, state: State, census: NodeCensus) -> None:
        self._state = state
        self._census = census
        self._pools = node_templates(state).pools
        self._packers: dict[int, TemplatePacker] = {}
        self.nodes_used = np.zeros(len(self._pools), np.int64)

    def largest_load(self, index: int) -> Vector:
        return self._packers[index].largest_load() if index in self._packers else ()

    def add(self, batch: Batch) -> None:
        """Pack as many members as could start."""
        # `spread` rounded to whole gangs before it divided the members among domains. A share may be
        # only part of a gang, so `gang_size=1` keeps it from being rounded down again.
        for pools, members in batch.shares:
            self._pack(replace(batch, pools=pools, members=members, gang_size=1))
        if not batch.shares:
            self._pack(batch)

    def _pack(self, batch: Batch) -> None:
        """Add a batch to its pools' packers.

        The arrays have one entry per pool of the batch, and room is a number of members. A pool's
        spare nodes fill up in this order:

            | packed by earlier batches | unused: empty or on order | still to be ordered |
        """
        work.spend(100 + len(batch.pools) // 20)
        spare_nodes = self._census.spare(batch.pools)
        packed_nodes = self.nodes_used[batch.pools]
        room_on_packed = self._room_on_packed(batch, packed_nodes)
        room = room_on_packed + batch.room(self._state, spare_nodes - packed_nodes)
        if batch.one_per_pool:
            room = np.minimum(room, 1)
        members = batch.startable(int(room.sum()))
        pool_limits = room
        if self._state.rules.adaptive_scaling and members and len(room) > 1:
            # Fill the nodes that need no new order first.
            unused_nodes = np.maximum(self._census.unused(batch.pools) - packed_nodes, 0)
            room_on_unused = batch.room(self._state, unused_nodes)
            room_without_order = np.minimum(room_on_packed + room_on_unused, room)
            without_order = self._allot(batch, room_without_order, members)
            members_left = members - int(without_order.sum())
            pool_limits = without_order + self._allot(batch, room - without_order, members_left)
        self._add_to_packers(batch, members, pool_limits, spare_nodes)

    def _room_on_packed(self, batch: Batch, packed_nodes: Column) -> Column:
        """Count the members that fit beside earlier batches, in at most `USED_POOLS_TRIED` pools."""
        room: Column = np.zeros(len(packed_nodes), np.int64)
        for position in np.flatnonzero(packed_nodes)[-USED_POOLS_TRIED:].tolist():
            packer = self._packers[batch.pools.item(position)]
            room[position] = packer.room_on_used_nodes(
                batch.demand, batch.members, apart=batch.apart, together=batch.together
            )
        return room

    def _add_to_packers(
        self, batch: Batch, members_left: int, pool_limits: Column, spare_nodes: Column
    ) -> None:
        """Pack members into the batch's pools in order, giving each at most its limit."""
        for position in np.flatnonzero(pool_limits):
            if not members_left:
                break
            index = batch.pools.item(position)
            members = min(members_left, pool_limits.item(position))
            if index not in self._packers:
                pool = self._pools[index]
                self._packers[index] = TemplatePacker(self._state, pool, spare_nodes.item(position))
            packer = self._packers[index]
            members_left -= packer.add(
                batch.demand, members, apart=batch.apart, together=batch.together
            )
            self.nodes_used[index] = packer.nodes_used

    def _allot(self, batch: Batch, room: Column, members: int) -> Column:
        """Return how many of `members` each pool takes, filling the `room` of the best pool first."""
        taken = np.zeros(len(room), np.int64)
        if members and room.any():
            order = batch.rank(self._state, self._census, members)
            # For example, rooms of 3, 4 and 5 for 6 members give totals of 3, 6, 6, and so 3, 3, 0.
            running_total = np.minimum(room[order].cumsum(), members)
            taken[order] = np.diff(running_total, prepend=0)
        return taken


def _imminent_reservations(state: State) -> Iterator[Batch]:
    """Yield the reservations without a node that open within some pool's startup time."""
    templates = node_templates(state)
    startup_ms = np.array([pool.startup_ms for pool in templates.pools], np.int64)
    for reservation, demand, members in work.counted(missing_nodes(state)):
        if state.reservations.is_late(reservation, state.now_ms):
            continue  # It lacks quota, so a new node would stand idle.
        is_due = startup_ms >= reservation.event.start_ms - state.now_ms
        pools = np.flatnonzero(is_due & (templates.members_per_node(demand) > 0))
        if len(pools):
            yield Batch(demand, members, pools, apart=True)


def _relative_size(state: State, batch: Batch) -> int:
    """Return the largest share of its first template that a batch needs at once, in millionths."""
    work.spend(5)
    capacity = node_templates(state).capacity
    first = batch.pools.item(0)
    return batch.together * max(
        amount * 10**6 // capacity[column].item(first) for column, amount in batch.demand.node_parts
    )

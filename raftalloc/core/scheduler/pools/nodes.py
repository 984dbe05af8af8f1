"""Count the nodes of elastic pools: those in use, those still free, and those that may be added.

An empty node has no allocations or reservations, and is as good as a new one. For each pool:

    unused = empty nodes + nodes on order
    spare  = unused + nodes that may still be ordered
"""

from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.fleet.pools import ORDERED, PoolSet
from raftalloc.core.placement.pools import (
    node_templates,
    pool_nodes,
    reserved_on_new_node,
    template_satisfies,
)
from raftalloc.core.scheduler.pools.ranking import PoolRanking
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State

GANG_RETRIES: Final = 3
"""An incomplete gang keeps the machines that have arrived until its pool has failed more often than this."""


@dataclass(frozen=True, slots=True)
class NodeCounts:
    """A pool's nodes. `ready`, `ordered` and `total` are as in `PoolSize`.

    Attributes:
        in_use: Ready nodes that may not be removed.
        occupied: Ready nodes that are not empty: those in use, those with a distant reservation, and
            those added by hand that fall short of the template.
    """

    ready: int
    ordered: int
    total: int
    in_use: int
    occupied: int


class NodeCensus:
    """Counts a pool's nodes when they are first needed. Pools are indexes of `node_templates`.

    Attributes:
        is_kept: Whether each pool keeps its idle nodes for an incomplete gang.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._pools = node_templates(state).pools
        self._counts: dict[int, NodeCounts] = {}
        # By pool. A `_spare` of -1 means that the pool has not been counted.
        self._spare = np.full(len(self._pools), -1, np.int64)
        self._unused = np.zeros(len(self._pools), np.int64)
        self.is_kept = np.zeros(len(self._pools), np.bool_)
        # By fleet row: the pool in which the node counts as spare, or -1.
        self._spare_in = np.full(len(state.fleet.is_node), -1, np.int64)

    def counts(self, index: int) -> NodeCounts:
        if index not in self._counts:
            self._count(index)
        return self._counts[index]

    def spare(self, pools: Column) -> Column:
        """Return the number of empty nodes that each pool has, expects or may order."""
        for index in pools[self._spare[pools] < 0].tolist():
            self._count(index)
        spare: Column = self._spare[pools]
        return spare

    def unused(self, pools: Column) -> Column:
        """Return the part of `spare` that needs no new order."""
        self.spare(pools)  # Count any pools that have not been counted.
        unused: Column = self._unused[pools]
        return unused

    def keep_for_gang(self, suitable: Mask) -> None:
        """Keep the idle nodes of a gang's pools if one of them is about to retry a failed order.

        The gang could otherwise lose the nodes that have arrived while it waits for the rest.
        """
        if (self._is_retrying & suitable).any():
            self.is_kept |= suitable

    @cached_property
    def _is_retrying(self) -> Mask:
        # By pool: whether it is in a backoff, within `GANG_RETRIES` failures.
        pools = self._state.pools
        now_ms = self._state.now_ms
        is_retrying = [
            pools.retry_ms(pool) > now_ms and pools.backoffs[pool.name].failures <= GANG_RETRIES
            for pool in work.counted(self._pools, 2)
        ]
        return np.array(is_retrying, np.bool_)

    @cached_property
    def ranking(self) -> PoolRanking:
        return PoolRanking(self._state)

    def is_spare(self, pools: Column) -> Mask:
        """Return a `(rows,)` mask of the existing nodes that `spare` has counted for these pools."""
        return np.isin(self._spare_in, pools)

    def _count(self, index: int) -> None:
        """Fill in one pool's counts, and its entries in the arrays."""
        state = self._state
        fleet = self._state.fleet
        pool = self._pools[index]
        rows = pool_nodes(state, pool.name)
        # Managed machines are those that the service ordered, as opposed to nodes added by hand.
        managed = work.counted(state.pools.managed_in(pool.name), 1)
        unregistered = [machine for machine in managed if fleet.row(machine.node_id) < 0]
        ready = [row for row in rows if fleet.is_ready[row]]
        empty = [row for row in work.counted(ready, 5) if self._stands_in_for_new(pool, row)]
        counts = NodeCounts(
            ready=len(ready),
            ordered=sum(machine.stage == ORDERED for machine in unregistered),
            total=len(rows) + len(unregistered),
            in_use=sum(is_in_use(state, pool, row) for row in work.counted(ready, 3)),
            occupied=len(ready) - len(empty),
        )
        self._counts[index] = counts
        self._spare_in[empty] = index
        self._unused[index] = counts.ordered + len(empty)
        # A backoff after failed orders can allow fewer than the pool's maximum does.
        orders = min(pool.max_nodes - counts.total, state.pools.orders_allowed(pool, state.now_ms))
        self._spare[index] = max(orders, 0) + self._unused[index]

    def _stands_in_for_new(self, pool: PoolSet, row: int) -> bool:
        """Return whether a node is empty, and as good as a new one."""
        state = self._state
        node_id = self._state.fleet.ids[row]
        if state.fleet.allocations[row] or state.reservations.on_supplier(node_id):
            return False
        # An ordered node counts even if it falls short of the template, since the next would too.
        return node_id in state.pools.managed or matches_template(state, pool, row)


def matches_template(state: State, pool: PoolSet, row: int) -> bool:
    """Return whether a node offers all that a pool's template does, without taints."""
    work.spend(10)
    node = state.fleet.registered[row]
    assert node is not None, "a pool member is not registered"
    capacity = dict(node.capacity)
    return (
        not node.taints
        and all(capacity.get(kind, 0) >= amount for kind, amount in pool.capacity)
        and dict(pool.attributes).items() <= state.fleet.attributes(row).items()
        and all(
            sum(state.fleet.is_model_among(device, (model,)) for device in node.devices) >= count
            for model, count in Counter(pool.devices).items()
        )
    )


def is_in_use(state: State, pool: PoolSet, row: int) -> bool:
    """Return whether a node has allocations, or a reservation that a later node could not serve."""
    if state.fleet.allocations[row]:
        return True
    # A reservation that opens before then leaves no time to remove the node and start another.
    soon_ms = state.now_ms + pool.startup_ms + pool.cooldown_ms
    return any(
        reservation.event.start_ms <= soon_ms or not template_serves(state, pool, reservation)
        for reservation in work.counted(state.reservations.booked_on(state.fleet.ids[row]), 10)
    )


def template_serves(state: State, pool: PoolSet, reservation: Reservation) -> bool:
    """Return whether a reservation names a pool, and would fit on a new node of it."""
    booking = reservation.event
    capacity = dict(pool.capacity)
    return (
        booking.pool == pool.name
        and template_satisfies(state.fleet, pool, booking.constraints)
        and all(state.fleet.is_model_among(device, booking.gpu_models) for device in pool.devices)
        and all(
            amount <= capacity.get(kind, 0) for kind, amount in reserved_on_new_node(state, booking)
        )
    )

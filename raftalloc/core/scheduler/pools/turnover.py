"""Estimate the pending members that existing nodes will start before a new node could."""

from __future__ import annotations

from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.timeline import release_times
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.root import State

BOOT_MS_DEFAULT: Final = 120_000
"""The boot time that is assumed until a machine has registered."""
_WHOLE: Final = 1 << 30


class Turnover:
    """Shares out the nodes on which allocations end within a boot time.

    That time counts from a request's arrival, so a wrong estimate delays its order by at most as much.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        observed = (each.boot_ms for each in state.pools.machines.values() if each.boot_ms)
        timeouts = (pool.startup_ms for pool in state.pools.elastic())
        self._boot_ms = min([min(observed, default=BOOT_MS_DEFAULT), *timeouts])
        allocations = state.allocations
        rows = state.allocations.live_rows()
        work.spend(100 + len(rows) // 10)
        ends_ms = release_times(state, rows, victims=False)
        nodes = allocations.table.columns["node"][rows]
        is_ending = (ends_ms <= state.now_ms + self._boot_ms) & (nodes >= 0)
        self._rows, positions = np.unique(nodes[is_ending], return_inverse=True)
        self._from_ms = np.zeros(len(self._rows), np.int64)
        np.maximum.at(self._from_ms, positions, ends_ms[is_ending])
        self._free = state.fleet.matrix.free.copy()
        if len(self._rows):
            _, kinds, amounts, suppliers, _ = allocations.all_parts(rows[is_ending])
            np.add.at(self._free, (suppliers, kinds), amounts)
        self._unclaimed = np.full(len(self._rows), _WHOLE, np.int64)

    def take(self, head: PendingRequest, demand: Demand, members: int) -> int:
        """Return how many members of a queue bucket need no new node, and set their time aside."""
        state = self._state
        rows = self._rows
        until_ms = head.queued_ms + self._boot_ms
        is_plain = demand.node_parts and not (head.queued.gang or demand.spec.has_topology_rules)
        if not (is_plain and len(rows) and state.now_ms < until_ms):
            return 0
        work.spend(50 + len(rows) // 10)
        is_open = eligible_nodes(state, demand)[rows] & ~state.fleet.is_throttled[rows]
        if demand.gpu:
            is_open &= state.fleet.model_mask(demand.models)[rows].any(axis=1)
        starts = np.where(is_open & (self._from_ms <= until_ms), _WHOLE, 0)
        for column, amount in demand.node_parts:
            starts = np.clip(self._free[rows, column] // amount, 0, starts)
        ids = work.counted(state.queue.buckets.at(head.slot).requests, 2)
        total_ms = sum(
            each.remaining * min(each.queued.duration_ms or self._boot_ms, self._boot_ms)
            for each in map(state.queue.requests.__getitem__, ids)
        )
        rounds = 1 + (until_ms - self._from_ms) // max(total_ms // members, 1)
        starts = np.minimum(starts * np.clip(rounds, 0, _WHOLE), _WHOLE)
        room = starts * self._unclaimed // _WHOLE
        taken = np.diff(np.minimum(room.cumsum(), members), prepend=0)
        self._unclaimed -= taken * _WHOLE // np.maximum(starts, 1)
        return int(taken.sum())

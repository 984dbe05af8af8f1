"""Estimate the pending members that existing nodes will start before a new node could.

Ordering a node for them would be wasted. The estimate takes the nodes on which allocations end within
a boot time, and assumes that the members then run there in rounds of their mean duration.

The boot time counts from a request's arrival, so a wrong estimate delays its order by at most as much.
It is the shortest of all pools' observed boot times and startup timeouts.

For example, a request for 10 members of 30 s arrives at 0 s, and the boot time is 120 s. A node has
room for 2 of them from 40 s on. Rounds start at 40, 70 and 100 s, so only 4 members need a new node.
"""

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
"""All of a node's time, as a fixed-point fraction. It also caps counts, against overflow."""


class Turnover:
    """Shares out the time of the nodes on which allocations end within a boot time."""

    def __init__(self, state: State) -> None:
        self._state = state
        observed = (machine.boot_ms for machine in state.pools.machines.values() if machine.boot_ms)
        timeouts = (pool.startup_ms for pool in state.pools.elastic())
        self._boot_ms = min([min(observed, default=BOOT_MS_DEFAULT), *timeouts])
        allocations = state.allocations
        rows = state.allocations.live_rows()
        work.spend(100 + len(rows) // 10)
        ends_ms = release_times(state, rows, victims=False)  # Ignore preemption deadlines.
        nodes = allocations.table.columns["node"][rows]
        # The node is -1 for an allocation that uses only providers.
        is_ending = (ends_ms <= state.now_ms + self._boot_ms) & (nodes >= 0)
        # `_rows` are the fleet rows of those nodes. `_from_ms` and `_time_left` are parallel to it.
        self._rows, positions = np.unique(nodes[is_ending], return_inverse=True)
        # For each of those nodes, the time by which all of these allocations have ended.
        self._from_ms = np.zeros(len(self._rows), np.int64)
        np.maximum.at(self._from_ms, positions, ends_ms[is_ending])
        # The capacity that is free once they have ended, indexed by fleet row.
        self._free = state.fleet.matrix.free.copy()
        if len(self._rows):
            _, kinds, amounts, suppliers, _ = allocations.all_parts(rows[is_ending])
            np.add.at(self._free, (suppliers, kinds), amounts)
        # The fraction of each node's time that `take` has not given away yet.
        self._time_left = np.full(len(self._rows), _WHOLE, np.int64)

    def take(self, head: PendingRequest, demand: Demand, members: int) -> int:
        """Return how many members need no new node, and set their time aside.

        `members` are those of a queue bucket: alike requests, of which `head` is the first.
        """
        state = self._state
        rows = self._rows
        until_ms = head.queued_ms + self._boot_ms
        # The estimate treats members as independent, which gangs and topology rules are not.
        is_simple = demand.node_parts and not (head.queued.gang or demand.spec.has_topology_rules)
        if not (is_simple and len(rows) and state.now_ms < until_ms):
            return 0
        work.spend(50 + len(rows) // 10)
        is_usable = eligible_nodes(state, demand)[rows] & ~state.fleet.is_throttled[rows]
        # Require an acceptable GPU model. The amount is checked with the other kinds below.
        if demand.gpu:
            is_usable &= state.fleet.model_mask(*demand.cards)[rows].any(axis=1)
        # The members that each node runs at once: unbounded if it is usable, then capped by each kind.
        at_once = np.where(is_usable & (self._from_ms <= until_ms), _WHOLE, 0)
        for column, amount in demand.node_parts:
            at_once = np.clip(self._free[rows, column] // amount, 0, at_once)
        mean_run_ms = max(self._total_run_ms(head) // members, 1)
        # One round starts at `_from_ms`, and another after each mean duration up to `until_ms`.
        rounds = np.clip(1 + (until_ms - self._from_ms) // mean_run_ms, 0, _WHOLE)
        starts = np.minimum(at_once * rounds, _WHOLE)
        # Earlier buckets have used part of each node's time. Fill the rest, node by node.
        room = starts * self._time_left // _WHOLE
        running_total = np.minimum(room.cumsum(), members)
        taken = np.diff(running_total, prepend=0)
        # Taking 2 of a node's 6 possible starts uses a third of its time.
        self._time_left -= taken * _WHOLE // np.maximum(starts, 1)
        return int(taken.sum())

    def _total_run_ms(self, head: PendingRequest) -> int:
        """Sum the durations of a bucket's members, counting a boot time for longer or endless ones."""
        queue = self._state.queue
        total_ms = 0
        for request_id in work.counted(queue.buckets.at(head.slot).requests, 2):
            pending = queue.requests[request_id]
            run_ms = min(pending.queued.duration_ms or self._boot_ms, self._boot_ms)
            total_ms += pending.remaining * run_ms
        return total_ms

"""Select the buckets to try without the rule `screened_buckets`.

Trying a blocked bucket can then move its cursor, which changes the order in which backfill plans.
So a bucket is ruled out only if it is blocked for any duration.
"""

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.scheduler.order.rules7 import depends_on_blocked_slots
from raftalloc.core.scheduler.screening import pruning
from raftalloc.core.scheduler.screening.candidates import Candidates, woken_slots
from raftalloc.core.state.queue.buckets import CAPACITY, SlotMask
from raftalloc.core.state.root import State

FREED_ROWS_MAX = 64
"""Above this many freed rows, retrying every bucket is cheaper than matching rows to buckets."""


class CandidatesWithoutCeilings(Candidates):
    """Screens only against the amounts that are free now."""

    _looks_ahead = False

    def _screenable(self, slots: Column) -> Column:
        """Also keep the families that `pruning` may split, since its groups decide which cursors move."""
        families = self._buckets.family
        is_screenable = np.bincount(families)[families] < pruning.GROUP_MIN
        is_screenable[list(self._cursors)] = False
        return super()._screenable(slots[is_screenable[slots]])

    def _screen_by_nodes(self, asleep: SlotMask) -> None:
        self.mask |= asleep & _unblocked_by_nodes(self._state)
        if np.count_nonzero(self.mask) < pruning.GROUP_MIN:
            return
        fleet = self._state.fleet
        # The maximum of each kind over ready nodes and providers, which may come from different rows.
        most_free = fleet.matrix.free[np.flatnonzero(fleet.is_ready)].max(axis=0, initial=0)
        fitting = self._buckets.filter_fitting(most_free, self.mask.copy())
        # The buckets list only the primary demand, and an alternative may be smaller.
        oversized = self.mask & ~fitting & (self._buckets.has_alternatives == 0)
        self._block(np.flatnonzero(oversized), CAPACITY, -1)


def retry_candidates(state: State) -> SlotMask:
    """Select the possibly unblocked buckets, with no false negatives."""
    if depends_on_blocked_slots(state):
        return state.queue.buckets.all_slots()
    return woken_slots(state) | _unblocked_by_nodes(state)


def _unblocked_by_nodes(state: State) -> SlotMask:
    buckets = state.queue.buckets
    if len(state.freed.rows) > FREED_ROWS_MAX:
        return buckets.all_slots()
    slots: SlotMask = np.zeros(len(buckets.status), np.bool_)
    for row in filter(state.fleet.is_node.item, state.freed.rows):
        slots |= buckets.unblocked_by_node(state.fleet.matrix.free[row])
    return slots

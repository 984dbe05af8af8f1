"""Find the queue buckets for which some node may have room, for long enough.

The checks are a subset of those in `placement.filters` and `placement.lookahead`.
"""

from functools import cached_property
from itertools import accumulate, pairwise

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.scheduler.bucket_groups import Selectors
from raftalloc.core.scheduler.screening import ceilings
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State

NODES_PER_STEP = 64
"""Nodes that are compared with the buckets at once."""
COMMITTED_NODES_MAX = 64
"""Once the ceilings of this many nodes have been checked, the rest are judged by their free capacity."""


class NodeScreen:
    """The screen for some buckets. Valid only while the state is unchanged."""

    _ceilings = ceilings.PlanCeilings
    _plans_max = ceilings.PLANS_MAX

    def __init__(self, state: State, slots: Column) -> None:
        self._state = state
        self._slots = slots
        self._kinds = state.queue.buckets.node_kinds()

    def select_placeable(self, rows: Column) -> Mask:
        """Return whether each bucket may have room for its primary demand on one of these nodes."""
        state = self._state
        if not self._kinds:
            return np.ones(len(self._slots), np.bool_)
        work.spend(30 + (len(self._slots) + len(rows)) // 50)
        free = state.fleet.matrix.free
        placeable: Mask = np.zeros(len(self._slots), np.bool_)
        if not 0 < len(rows) <= NODES_PER_STEP:
            placeable |= self._needs_no_node  # These pass even if none is left.
            for kind, least in zip(self._kinds, self._needs.min(axis=1).tolist(), strict=True):
                rows = rows[free[:, kind].take(rows) >= least] if least else rows
        committed_left = COMMITTED_NODES_MAX
        for first in range(0, len(rows), NODES_PER_STEP):
            step = rows[first : first + NODES_PER_STEP]
            fits, useful = self._fit_now(step)
            committed = []
            for index in useful:
                if committed_left and is_committed(state, step.item(index)):
                    committed.append(index)
                    committed_left -= 1
                else:
                    placeable |= fits[index]
            if committed:
                fits = fits[committed]
                (left,) = (fits.any(axis=0) & ~placeable).nonzero()
                if len(left):
                    lasts = self._stay_below_ceilings(self._slots[left], step[committed].tolist())
                    placeable[left] = (fits[:, left] & lasts).any(axis=0)
            if np.count_nonzero(placeable) == len(placeable):
                break
        return placeable

    @cached_property
    def _needs(self) -> Column:
        return self._state.queue.buckets.node_needs_of(self._slots, self._kinds)

    @cached_property
    def _needs_no_node(self) -> Mask:
        selected: Mask = ~np.logical_or.reduce(self._needs)
        return selected

    @cached_property
    def _selectors(self) -> Selectors:
        return Selectors(self._state, self._slots)

    def _fit_now(self, rows: Column) -> tuple[Mask, list[int]]:
        """Return whether a member fits, of shape (rows, slots), and the lines on which any does."""
        fleet = self._state.fleet
        buckets = self._state.queue.buckets
        fits, useful = buckets.fit_on_nodes(self._slots, rows, fleet.matrix.free)
        if not useful or not self._has_closed_nodes():
            return fits, useful
        is_open = self._selectors.accept_nodes(rows)
        if fleet.throttled:
            is_open &= ~fleet.is_throttled[rows, None] | (buckets.priority[self._slots] >= CRITICAL)
        fits &= is_open | self._needs_no_node
        return fits, np.flatnonzero(fits.any(axis=1)).tolist()

    def _has_closed_nodes(self) -> bool:
        """Return whether a node with enough free capacity may refuse some bucket."""
        state = self._state
        if state.pools.by_tenant or state.fleet.throttled or state.fleet.has_taints():
            return True
        return bool(np.count_nonzero(state.queue.buckets.selector))

    def _stay_below_ceilings(self, slots: Column, rows: list[int]) -> Mask:
        """Return a `(rows, slots)` mask of the buckets whose shortest request exceeds no ceiling."""
        state = self._state
        needs = state.queue.buckets.node_needs_of(slots, self._kinds)
        exceeded = np.zeros((len(rows), len(slots)), np.bool_)
        plans_by_row = list(map(self._plans_on, rows))
        if plans := [plan for on_row in plans_by_row for plan in on_row]:
            by_plans = self._ceilings(state, slots, plans)
            spans = pairwise(accumulate(map(len, plans_by_row), initial=0))
            for index, span in enumerate(spans):
                exceeded[index] = by_plans.exceeded_on(
                    rows[index], range(*span), self._kinds, needs
                )
        for index, row in enumerate(rows):
            if state.reservations.any_upcoming_on(state.fleet.ids[row]):
                exceeded[index] |= self._exceed_reservations(slots, row, needs)
        return ~exceeded | ceilings.have_claims(state, slots)

    def _exceed_reservations(self, slots: Column, row: int, needs: Column) -> Mask:
        return ceilings.exceed_reservations(self._state, slots, row, self._kinds, needs)

    def _plans_on(self, row: int) -> list[PlannedStart]:
        state = self._state
        plans = state.planned_starts.on_supplier(state.fleet.ids[row])
        return ceilings.plans_with_own_rank(state, plans[: self._plans_max])


def is_committed(state: State, row: int) -> bool:
    """Return whether a node has a plan or an upcoming reservation."""
    node_id = state.fleet.ids[row]
    is_planned = node_id in state.planned_starts.suppliers()
    return is_planned or state.reservations.any_upcoming_on(node_id)

"""Screen as release 0.4.0 did while `order.rules7.depends_on_blocked_slots`.

The queue order then depends on which buckets pass, so the result must never change. With the rule
`total_order`, there is no such state.
"""

from collections.abc import Collection

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.scheduler.order import ranking
from raftalloc.core.scheduler.order.rules7 import depends_on_blocked_slots
from raftalloc.core.scheduler.screening.candidates import Candidates
from raftalloc.core.scheduler.screening.ceilings import PlanCeilings
from raftalloc.core.scheduler.screening.nodes import NodeScreen
from raftalloc.core.scheduler.screening.rules3 import CandidatesWithoutCeilings
from raftalloc.core.state.queue.buckets import SlotMask
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State


def select_candidates(state: State, slots: SlotMask, cursors: Collection[int]) -> Candidates:
    has_ceilings = state.rules.screened_buckets
    select: type[Candidates] = Candidates if has_ceilings else CandidatesWithoutCeilings
    if depends_on_blocked_slots(state):
        select = FrozenCandidates if has_ceilings else FrozenWithoutCeilings
    return select(state, slots, cursors)


class PrefixCeilings(PlanCeilings):
    """Looser ceilings, under which a bucket that passes one plan also passes all that rank behind it."""

    def _rank(self, slots: Column, request_ids: Column, _head_count: int, /) -> Column:
        # The order among the owners matters too.
        return ranking.request_places(self._state, slots, request_ids)

    def exceeded_at(
        self, starting: int, needs: Column, free: Column, kept: dict[int, list[int]]
    ) -> Mask:
        lines = list(kept)
        is_bound: Mask = self._binding(lines)[lines.index(starting)]
        return super().exceeded_at(starting, needs, free, kept) & is_bound

    def _binding(self, lines: list[int]) -> Mask:
        return np.logical_and.accumulate(self.binds[lines])


class FrozenNodeScreen(NodeScreen):
    """A looser screen of nodes."""

    _ceilings = PrefixCeilings
    _plans_max = 8

    def _has_closed_nodes(self) -> bool:
        return False

    def _exceed_reservations(self, slots: Column, row: int, needs: Column) -> Mask:
        is_timed: Mask = self._state.queue.buckets.has_open_ended[slots] == 0
        return super()._exceed_reservations(slots, row, needs) & is_timed

    def _plans_on(self, row: int) -> list[PlannedStart]:
        may_evict = self._state.queue.allows_victims()
        plans = super()._plans_on(row)
        return [plan for plan in plans if not (may_evict and plan.kind.yields_to_evictors)]


class FrozenCandidates(Candidates):
    """Wakes every bucket, and screens it only against nodes."""

    _looks_ahead = False
    _node_screen = FrozenNodeScreen

    def _woken_slots(self) -> SlotMask:
        return self._buckets.all_slots()

    def _skip_unchanged_quotas(self) -> dict[int, object]:
        return {}

    def _screenable(self, slots: Column) -> Column:
        return slots[:0]


class FrozenWithoutCeilings(CandidatesWithoutCeilings, FrozenCandidates):
    """The same without the rule `screened_buckets`."""

"""The least that the requests of queue buckets need, as arrays."""

from functools import cached_property

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.scheduler.bucket_groups import group_heads, quota_paths
from raftalloc.core.scheduler.model_choices import group_models
from raftalloc.core.state.root import State


class Options:
    """The primary demand of each of some buckets, followed by their alternatives.

    Valid only while the state is unchanged.

    Attributes:
        slots: The bucket of each option.
        amounts: One member's demand, of shape (kinds, options).
        members: The fewest members with which each option starts.
    """

    def __init__(self, state: State, slots: Column) -> None:
        buckets = state.queue.buckets
        work.spend(20 + len(slots) // 20)
        self._state = state
        self._bucket_count = len(slots)
        self._positions = np.arange(len(slots))
        self.amounts = buckets.amounts(slots, len(state.kinds))
        if np.count_nonzero(buckets.has_alternatives[slots]):
            self._add_alternatives(slots)
        self.slots = slots[self._positions]
        self.members = buckets.members[self.slots]

    def _add_alternatives(self, slots: Column) -> None:
        state = self._state
        buckets = state.queue.buckets
        positions = []
        demands = []
        for position in work.counted(buckets.has_alternatives[slots].nonzero()[0].tolist(), 5):
            terms = state.queue.requests[buckets.head.item(slots[position])].queued.terms
            if terms.has_open_share:
                self.amounts[GPU_COLUMN, position] = 1  # The share depends on the card.
            positions += [position] * len(terms.alternatives)
            demands += [alternative.demand for alternative in terms.alternatives]
        amounts = np.zeros((len(self.amounts), len(demands)), np.int64)
        for number, demand in enumerate(demands):
            for kind, amount in demand:
                if (column := state.kinds.column(kind)) >= 0:
                    amounts[column, number] = amount
        self.amounts = np.hstack([self.amounts, amounts])
        self._positions = np.concatenate([self._positions, np.array(positions, np.int64)])

    def all_by_bucket(self, selected: Mask) -> Mask:
        """Return whether all the options of each bucket are selected."""
        if len(selected) == self._bucket_count:
            return selected.copy()
        by_bucket = np.ones(self._bucket_count, np.bool_)
        by_bucket[self._positions[~selected]] = False
        return by_bucket

    @cached_property
    def paths(self) -> Column:
        """The `quota_paths` of the options."""
        return quota_paths(self._state, self.slots)

    def charged(self, column: int) -> Column:
        """Return the least that each option counts against quotas. Column -1 counts allocations."""
        if column < 0:
            return self.members
        if column in self._state.kinds.models:
            return self.charged(GPU_COLUMN) * self._needs_model(column)
        if column in self._state.kinds.sums:
            summed: Column = self.amounts[self._state.kinds.sums[column]].sum(axis=0)
            return summed * self.members
        amounts: Column = self.amounts[column] * self.members
        return amounts

    def _needs_model(self, column: int) -> Mask:
        """Select the options for which every acceptable card counts against a model's column."""
        state = self._state
        buckets = state.queue.buckets
        heads, groups = group_heads(state, self.slots, buckets.selector[self.slots])
        columns_by_group = [
            list(group_models(state, [column], head.gpu_models, unplaced=head.terms.unplaced))
            for head in heads
        ]
        needs_model = np.array([columns == [(column,)] for columns in columns_by_group], np.bool_)
        selected: Mask = needs_model[groups] & (buckets.has_alternatives[self.slots] == 0)
        return selected

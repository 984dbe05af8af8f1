"""Select the queue buckets that `backfill.precedence.may_pass` may let pass a plan as its evictors."""

from functools import cached_property

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import LOWER_PRIORITY, NO_RECLAIM
from raftalloc.core.scheduler.backfill.precedence import fits_nominal
from raftalloc.core.scheduler.bucket_groups import quota_paths
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State


class Evictors:
    """The result may have false positives. Valid only while the state is unchanged."""

    def __init__(self, state: State, slots: Column) -> None:
        settings = state.queue.settings
        self._state = state
        self._slots = slots
        self._preempts = settings.preemption == LOWER_PRIORITY
        self._reclaims = settings.reclaim != NO_RECLAIM and state.quotas.lending.active
        self.may_exist = self._preempts or self._reclaims

    def select(self, plan: PlannedStart) -> Mask:
        """Select the buckets that could preempt a plan's owner, or reclaim from it."""
        owner = self._state.queue.requests[plan.event.request_id].queued
        selected: Mask = np.zeros(len(self._slots), np.bool_)
        if self._preempts and not owner.protected:
            selected |= self._state.queue.buckets.above(owner)[self._slots]
        if self._reclaims and not owner.protected:
            selected |= self._could_reclaim(owner.agent_type, plan)
        return selected

    def _could_reclaim(self, owner_type: str, plan: PlannedStart) -> Mask:
        """Select the buckets that stay within a nominal amount of their own while the owner would borrow."""
        quotas = self._state.quotas
        is_within = self._fit_nominals.copy()
        work.spend(30 + is_within.size // 100)
        for row in quotas.chain(quotas.charged_row(owner_type)):
            is_shared = self._paths == row
            is_within &= ~is_shared
            if fits_nominal(self._state, row, plan.event.total()):
                is_within &= is_shared.any(axis=0)
        selected: Mask = np.logical_or.reduce(is_within)
        return selected

    @cached_property
    def _paths(self) -> Column:
        return quota_paths(self._state, self._slots)

    @cached_property
    def _fit_nominals(self) -> Mask:
        """`fits_nominal` for each of `_paths`."""
        buckets = self._state.queue.buckets
        lending = self._state.quotas.lending
        needs = buckets.amounts(self._slots, len(self._state.kinds)) * buckets.members[self._slots]
        has_nominal = np.zeros(self._paths.shape, np.bool_)
        is_over = has_nominal.copy()
        for column in work.counted(np.flatnonzero(needs.any(axis=1)).tolist(), 20):
            nominal = lending.quota[self._paths, column]
            counts = (nominal != 0) & (needs[column] > 0)
            has_nominal |= counts
            is_over |= counts & (lending.load[self._paths, column] + needs[column] > nominal)
        # The amounts leave out a gang's further roles.
        fits: Mask = (has_nominal & ~is_over) | (buckets.has_alternatives[self._slots] != 0)
        return fits & (self._paths >= 0)

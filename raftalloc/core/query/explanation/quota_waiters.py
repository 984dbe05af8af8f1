"""Recognize the pending requests that wait only for a quota, and still do after a suggested change.

Such a request can neither start nor keep capacity, so it takes nothing that the change provides.
For example, a team at its limit of 4 cores does not get the cores that another team releases.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model import records
from raftalloc.core.model.commands import NO_RECLAIM
from raftalloc.core.model.events import Queued
from raftalloc.core.model.scheduling.grades import preemptor_grade
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.timeline import allocations_on, releases_of
from raftalloc.core.preemption.eligibility import grades
from raftalloc.core.query.shortages import bucket_head
from raftalloc.core.quota import checks
from raftalloc.core.scheduler import feasibility
from raftalloc.core.scheduler.backfill.own_limits import waits_only_for_quota
from raftalloc.core.scheduler.reservations.draws.fleet_parts import start_choices
from raftalloc.core.state.queue.buckets import NO_DURATION
from raftalloc.core.state.quotas.tenancy import agent_of
from raftalloc.core.state.root import State


class QuotaWaiters:
    """Checks queue buckets against one suggested change. In doubt, a bucket can use the change."""

    def __init__(self, state: State, changes: Sequence[records.Change]) -> None:
        self._state = state
        self._changes = changes
        raises = (records.RAISE_QUOTA, records.RAISE_BUDGET)
        self._raised = [state.quotas.row(each.subject) for each in changes if each.what in raises]
        requests = state.queue.requests
        plans = work.counted(state.planned_starts.by_id.items(), 1)
        self._slots_with_capacity = [
            requests[request_id].slot for request_id, plan in plans if plan.keeps_capacity
        ]

    def stays_blocked(self, slot: int) -> bool:
        """Return whether every request of a bucket goes on waiting for a quota, and for nothing else."""
        state = self._state
        if slot in self._slots_with_capacity:
            return False
        queued = bucket_head(state, slot)
        if (shortest_ms := state.queue.buckets.shortest_ms.item(slot)) != NO_DURATION:
            if state.has_budgets and state.queue.buckets.has_open_ended[slot]:
                shortest_ms = 1  # A budget admits work without an end until it is exhausted.
            queued = replace(queued, duration_ms=shortest_ms)
        choices = work.counted(start_choices(state, queued), 20)
        lacks_quota = all(self._lacks_quota(option, demand) for option, demand in choices)
        return lacks_quota and waits_only_for_quota(state, queued)

    def _lacks_quota(self, option: Queued, demand: Demand) -> bool:
        state = self._state
        members = feasibility.required_members(state, option)
        end_ms = feasibility.end_time_ms(state, option)
        charge = feasibility.build_charge(state, option, demand, members, end_ms)
        return any(self._persists(option, each) for each in checks.find_shortfalls(state, charge))

    def _persists(self, queued: Queued, rule: checks.Shortfall) -> bool:
        """Return whether a rule still blocks a request, whichever holders the change ends."""
        state = self._state
        quotas = state.quotas
        if rule.requested <= rule.free + rule.booked or rule.row in quotas.burstable:
            return False
        if any(row >= 0 and quotas.in_subtree(row, rule.row) for row in self._raised):
            return False
        ending = np.concatenate([self._released, self._possible_victims(queued)])
        if rule.rule in checks.AGENT_RULES:
            ending = agent_of(state, queued).select(state, ending)
        charged = np.unique(state.allocations.table.columns["quota"][ending]).tolist()
        return not any(quotas.in_subtree(row, rule.row) for row in work.counted(charged, 2))

    @cached_property
    def _released(self) -> Column:
        """The allocations that hold something which the change says to release."""
        state = self._state
        found = [np.zeros(0, np.int64)]
        for change in work.counted(self._changes):
            if change.what == records.FREE:
                row = state.fleet.row(change.subject)
                holders = allocations_on(state, row)
                held = releases_of(state, holders, holders)
                is_kind = held.slots == state.kinds.column(change.kind)
                found.append(held.times[is_kind & (held.rows == row)])
        return np.concatenate(found)

    def _possible_victims(self, queued: Queued) -> Column:
        """Return the allocations that a request might preempt for quota, once it has capacity."""
        state = self._state
        if not state.queue.allows_victims():
            return np.zeros(0, np.int64)
        rows = state.allocations.live_rows()
        work.spend(30 + len(rows) // 20)
        if state.queue.settings.reclaim != NO_RECLAIM:
            return rows
        return rows[grades(state, rows) < preemptor_grade(queued)]

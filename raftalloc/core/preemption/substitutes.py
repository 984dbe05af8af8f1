"""Choose lower priorities to end for a reservation, in place of work with an imposed end.

For example, 10 of 20 connections are reserved. LOW work takes 10, and then CRITICAL work takes the
reserved ones. When its notice is due, the LOW work gets that notice instead (`lowest_priority_ends`).

Such a *substitute* also takes over the imposed end. So the reservation is never overbooked, and the usual
review spares a substitute that is no longer needed.

For each allocation that should stay, the search has three steps:

1. Find its first *shortage*: a resource that a reservation would lack if it stayed.
2. Take the lowest *group* that holds this resource: one allocation, or a gang that must end together.
   Repeat both steps until nothing is short. If the groups run out, take none.
3. Spare the groups that later ones made unnecessary. If 8 connections are short, and a job with 2 is taken
   before one with 8, the first job stays.

The minimum run time does not protect work that started after the allocation that it would save. It took
capacity that could have lifted the imposed end, and a stream of short jobs always has a young one.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cache, cached_property

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import LOWER_PRIORITY
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.model.scheduling.grades import preemptor_grade
from raftalloc.core.placement.timeline import allocations_on, release_times, releases_of
from raftalloc.core.preemption import eligibility
from raftalloc.core.preemption.eligibility import Gangs, column
from raftalloc.core.preemption.extensions import ExtensionTrial, Limit, LimitingSlot
from raftalloc.core.preemption.labels import affinity_targets
from raftalloc.core.preemption.notices import awaits_release
from raftalloc.core.preemption.policy import Mode, VictimPolicy
from raftalloc.core.quota.delegation import get_budget_token
from raftalloc.core.quota.model_usage import unreserved_charges
from raftalloc.core.scheduler.capacity_waits.replacements import build_replacement_request
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.state.root import State


def notice_deadline_ms(state: State, limit: Limit) -> int:
    """Return the deadline of a first notice. A limit that passed without one gives a whole grace period."""
    return limit.until_ms if limit.until_ms > state.now_ms else state.grace_end_ms


class Substitutes:
    """The substitutes of one review. Valid only while the state is unchanged.

    Attributes:
        limits: When and for which reservation each substitute ends, by allocation row.
    """

    def __init__(self, state: State, trial: ExtensionTrial) -> None:
        self._state = state
        self._trial = trial
        self.limits: dict[int, Limit] = {}
        self._is_taken = np.zeros(state.allocations.table.high_water, np.bool_)
        self._hourly_counts = Counter(eligibility.hourly_victim_counts(state))
        self._holders = cache(self._find_holders)

    def make_room(self, ceilings_ms: Mapping[int, int], minimum: int) -> None:
        """Choose substitutes for some allocation rows, unless fewer than `minimum` could then stay."""
        state = self._state
        may_preempt = state.queue.settings.preemption == LOWER_PRIORITY
        if not (may_preempt and state.rules.lowest_priority_ends):
            return
        chosen: list[int] = []
        extended: dict[int, Limit] = {}
        for row, ceiling_ms in ceilings_ms.items():
            until_ms = min(ceiling_ms, state.grace_end_ms + 1)
            chosen += self._cover(row, until_ms)
            extended[row] = self._trial.extend(row, until_ms)  # Later members must fit beside it.
        for row, limit in extended.items():
            self._trial.shorten(row, limit, Limit(0))
        if sum(not limit.reservation_id for limit in extended.values()) < minimum:
            self._spare(chosen)

    def _cover(self, row: int, until_ms: int) -> list[int]:
        """Take the substitutes that let one allocation run until a time, or none if they do not suffice."""
        state = self._state
        until_ms = min(until_ms, state.allocations.get(row, "migrate_ms") or until_ms)
        if not (_may_stay(state, row) and self._trial.shortage(row, until_ms)):
            return []
        request = build_replacement_request(state, row)
        if request.terms.non_preempting:
            return []
        groups = self._take_until_covered(row, request, until_ms)
        return self._spare_unneeded(row, until_ms, groups)

    def _take_until_covered(self, row: int, request: Queued, until_ms: int) -> list[list[int]]:
        """Take groups until an allocation has no shortage. If that fails, take none."""
        granted_ms = self._state.allocations.get(row, "granted_ms")
        candidates = cache(lambda shortage: self._candidates(request, granted_ms, shortage))
        groups: list[list[int]] = []
        while shortage := self._trial.shortage(row, until_ms):
            group = next(candidates(shortage), None)
            if group is None:
                self._spare([victim for taken in groups for victim in taken])
                return []
            self._take(group, shortage.limit)
            groups.append(group)
        return groups

    def _spare_unneeded(self, row: int, until_ms: int, groups: list[list[int]]) -> list[int]:
        """Spare the groups that later ones made unnecessary, highest first. Return the others' rows."""
        needed: list[int] = []
        for group in reversed(groups):
            limit = self.limits[group[0]]
            self._spare(group)
            if self._trial.shortage(row, until_ms) or self._is_stranded(group[0], limit):
                self._take(group, limit)
                needed += group
        return needed

    def _candidates(
        self, request: Queued, granted_ms: int, shortage: LimitingSlot
    ) -> Iterator[list[int]]:
        """Yield the groups that relieve a shortage and that a request could preempt, lowest first."""
        rows, grades = self._holders(shortage)
        work.spend(5 + len(rows) // 100)
        rows = rows[(grades < preemptor_grade(request)) & ~self._is_taken[rows]]
        rows = rows[~self._is_too_young(rows, granted_ms)]
        for row in work.counted(map(int, rows), 20):
            if row in self.limits:
                continue
            group = self._ending_with(row, shortage.limit)
            if self._may_take(group, request, granted_ms, shortage):
                yield group

    def _may_take(
        self, group: list[int], request: Queued, granted_ms: int, shortage: LimitingSlot
    ) -> bool:
        if not all(self._is_certain_to_end(each, shortage.limit) for each in group):
            return False
        if self._is_too_young(group, granted_ms).any():
            return False
        new_victims = [each for each in group if not self._is_notified[each]]
        return not new_victims or self._may_preempt(request, new_victims, shortage)

    def _is_too_young(self, rows: Column | list[int], granted_ms: int) -> Mask:
        """Select the rows that the minimum run time protects from work that was granted at a time."""
        is_later = column(self._state, "granted_ms")[rows] > granted_ms
        return ~(is_later | eligibility.is_old_enough(self._state, rows) | self._is_notified[rows])

    def _find_holders(self, shortage: LimitingSlot) -> tuple[Column, Column]:
        """Return the eligible rows that would still hold what is short, in order, and their grades."""
        state = self._state
        rows = self._rows_holding(shortage)
        work.spend(50 + len(rows) // 4)
        rows = self._outlasting(rows[self._is_eligible[rows]], shortage.limit)
        rows = eligibility.in_victim_order(state, rows)
        grades = eligibility.grades(state, rows)
        is_young = ~eligibility.is_old_enough(state, rows)
        order = np.lexsort((is_young, grades, ~self._is_notified[rows]))  # By the last key first.
        return rows[order], grades[order]

    def _rows_holding(self, shortage: LimitingSlot) -> Column:
        """Return the allocations that hold the short resource, on its supplier or under its quota."""
        state = self._state
        if state.reservations.by_id[shortage.limit.reservation_id].event.maintenance:
            rows = np.zeros(0, np.int64)
        elif shortage.supplier >= 0:
            rows = allocations_on(state, shortage.supplier)
            held = releases_of(state, rows, times=rows)  # The times then identify the holders.
            rows = held.times[(held.rows == shortage.supplier) & (held.slots == shortage.slot)]
        else:
            rows = eligibility.holders_of(state, np.flatnonzero(self._is_eligible), shortage.slot)
            quotas = column(state, "quota")[rows]
            owners = work.counted(np.unique(quotas).tolist(), 2)
            inside = [each for each in owners if state.quotas.in_subtree(each, shortage.quota)]
            rows = rows[np.isin(quotas, inside)]
        return rows

    def _outlasting(self, rows: Column, limit: Limit) -> Column:
        ends = release_times(self._state, rows, victims=False)
        return rows[ends > notice_deadline_ms(self._state, limit)]

    def _survivors(self, rows: list[int], limit: Limit) -> list[int]:
        work.spend(10 + len(rows) // 10)
        lasting = self._outlasting(np.array(rows, np.int64), limit)
        survivors: list[int] = lasting[~self._is_taken[lasting]].tolist()
        return survivors

    def _is_stranded(self, row: int, limit: Limit) -> bool:
        gang = self._gangs.of(row)
        return gang is not None and len(self._survivors(gang.rows, limit)) < gang.minimum

    def _ending_with(self, row: int, limit: Limit) -> list[int]:
        """Return an allocation, or all that is left of its gang if that cannot run without it."""
        gang = self._gangs.of(row)
        if gang is None:
            return [row]
        survivors = self._survivors(gang.rows, limit)
        others = sum(each != row and not self._is_notified[each] for each in survivors)
        return [row] if others >= gang.minimum else survivors

    def _is_certain_to_end(self, row: int, limit: Limit) -> bool:
        state = self._state
        if not self._is_eligible[row] or awaits_release(state, row):
            return False
        # An earlier end refunds a delegated budget, which might then be unable to pay for sparing it.
        if get_budget_token(state, row) in state.delegations.by_token:
            return False
        return state.allocations.get(row, "preempt_ms") <= notice_deadline_ms(state, limit)

    def _may_preempt(self, request: Queued, group: list[int], shortage: LimitingSlot) -> bool:
        """Check the hourly cap and the nominal quotas, given the substitutes so far."""
        state = self._state
        count = self._hourly_counts[self._agent_type(group[0])] + len(group)
        is_capped = 0 < state.queue.settings.per_hour < count
        if is_capped and not eligibility.may_exceed_hourly_cap(state, request):
            return False
        mode = Mode(below_nominal=True, by_priority=True)
        # The allocation is charged already, so it adds no member.
        policy = VictimPolicy(state, request, compile_pending(state, request), 0, mode)
        for victim in work.counted(self.limits, 5) if policy.reclaims else ():
            policy.release(victim, unreserved_charges(state, victim), +1)
        short = (shortage.slot if shortage.slot >= 0 else GPU_COLUMN,)
        return policy.justify(group, short, short) is not None

    def _take(self, rows: list[int], limit: Limit) -> None:
        for row in work.counted(rows, 20):
            self.limits[row] = limit
            self._count(row, limit, +1)

    def _spare(self, rows: list[int]) -> None:
        for row in work.counted(rows, 20):
            self._count(row, self.limits.pop(row), -1)

    def _count(self, row: int, limit: Limit, sign: int) -> None:
        self._is_taken[row] = sign > 0
        self._trial.end_early(row, limit.until_ms, sign)
        if not self._is_notified[row]:
            self._hourly_counts[self._agent_type(row)] += sign

    def _agent_type(self, row: int) -> str:
        return self._state.strings.text(self._state.allocations.get(row, "agent_type"))

    @cached_property
    def _is_notified(self) -> Mask:
        """Select the reservations' own victims. They end anyway, and may free more than those need."""
        state = self._state
        work.spend(20 + len(self._is_taken) // 20)
        mask = np.isin(column(state, "preemptor"), list(state.reservations.by_id))
        for name in eligibility.EXEMPTING_COLUMNS:
            mask &= column(state, name) == 0
        return mask

    @cached_property
    def _is_eligible(self) -> Mask:
        mask = eligibility.is_preemptible(self._state, any_age=True)
        mask[affinity_targets(self._state)] = False
        return mask | self._is_notified

    @cached_property
    def _gangs(self) -> Gangs:
        return Gangs(self._state, eligibility.is_running(self._state) | self._is_notified)


def _may_stay(state: State, row: int) -> bool:
    """Return whether an allocation has no notice yet, and no window of its own is about to close."""
    window = state.reservations.by_id.get(state.allocations.get(row, "reservation_id"))
    is_closing = window is not None and window.until_ms <= state.grace_end_ms
    return not (is_closing or state.allocations.get(row, "preempt_ms"))

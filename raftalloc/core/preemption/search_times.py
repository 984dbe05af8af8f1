"""Decide when a failed victim search is repeated (the rule `prompted_searches`).

The search becomes dormant. `evolve.search_wakeups` wakes it after any event that could change its result.
This module finds the first change that time alone brings, for which there is no event. Ageing emits
`Aged`, so it needs only a log entry in which to happen. The end of an allocation or reservation
prompts a search when it happens, although polling could count on it a grace period earlier.

A repeat comes a whole number of `SEARCH_INTERVAL_MS` after the last search. That bounds the cost on a
busy cluster, and keeps one change from making every search due at once.
"""

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import NO_RECLAIM, RECLAIM_FAIR
from raftalloc.core.model.events import HOUR_MS, Queued
from raftalloc.core.model.scheduling.grades import GRADES_PER_CLASS, preemptor_grade
from raftalloc.core.preemption.eligibility import (
    column,
    grades,
    is_under_hourly_cap,
    preemptible_from_ms,
)
from raftalloc.core.preemption.notices import SEARCH_INTERVAL_MS
from raftalloc.core.scheduler.backfill.precedence import search_may_pass
from raftalloc.core.scheduler.backfill.protected_starts import ProtectedStarts
from raftalloc.core.scheduler.order.ageing import REVIEWS_PER_INTERVAL
from raftalloc.core.state.caches import PossibleVictims
from raftalloc.core.state.quotas.usage_history import SAMPLE_INTERVAL_MS
from raftalloc.core.state.root import State


def repeat_ms(searched_ms: int, from_ms: int) -> int:
    """Return the first time from `from_ms` on at which a search may be repeated."""
    intervals = -((searched_ms - from_ms) // SEARCH_INTERVAL_MS)
    return searched_ms + max(intervals, 1) * SEARCH_INTERVAL_MS


def unprompted_search_ms(state: State, queued: Queued) -> int:
    """Return when a search that has just failed could succeed without any event, or 0 if never."""
    possible = possible_victims(state, queued)
    if queued.terms.non_preempting or not possible.exist:
        return 0
    times = [*possible.protection_ends, *_commitment_changes(state, queued)]
    return repeat_ms(state.now_ms, min(times)) if times else 0


def ageing_review_ms(state: State) -> int:
    """Return when ageing could next lift a dormant request above another's plan, or 0."""
    ageing_ms = state.queue.settings.ageing_ms
    has_rivals = state.planned_starts.by_id and len(state.queue.requests) > 1
    if not (ageing_ms and has_rivals and state.dormant_searches.requests):
        return 0
    return _next_period_ms(state, max(ageing_ms // REVIEWS_PER_INTERVAL, SEARCH_INTERVAL_MS))


def protection_ends(state: State, allocations: Mask) -> Iterator[int]:
    """Yield when the minimum run time and the hourly limit next stop protecting one of the allocations."""
    yield from _first_after(preemptible_from_ms(state, allocations), state.now_ms)
    if not is_under_hourly_cap(state)[allocations].all():
        yield _next_period_ms(state, HOUR_MS)


def possible_victims(state: State, queued: Queued) -> PossibleVictims:
    """Describe the allocations that a request might preempt."""
    known = state.caches.possible_victims
    grade = preemptor_grade(queued)
    if grade not in known:
        possible = _select_possible_victims(state, grade)
        exist = bool(possible.any())
        ends = tuple(protection_ends(state, possible)) if exist else ()
        known[grade] = PossibleVictims(possible, exist, ends)
    return known[grade]


def _select_possible_victims(state: State, grade: int) -> Mask:
    """Select a superset of the allocations that a request's policy could ever let it preempt."""
    possible: Mask = (column(state, "id") > 0) & (column(state, "protected") == 0)
    work.spend(10 + len(possible) // 100)
    reclaim = state.queue.settings.reclaim
    if reclaim == RECLAIM_FAIR or (reclaim != NO_RECLAIM and state.quotas.lending.active):
        return possible
    priority, within_class = divmod(grade, GRADES_PER_CLASS)
    if not within_class:  # Subpriorities do not matter, and would be costly to look up.
        return possible & (column(state, "priority") < priority)
    rows = np.flatnonzero(possible)
    possible[rows] = grades(state, rows) < grade
    return possible


def _commitment_changes(state: State, queued: Queued) -> Iterator[int]:
    """Yield when the plans and budgets that a search respects may leave it more."""
    if state.has_budgets and state.reservations.by_id:
        windows = work.counted(state.reservations.by_id.values(), 1)
        may_draw = queued.reservation_id or state.shares_reservation(queued.agent_type)
        if may_draw and any(window.open for window in windows):
            yield state.now_ms + 1  # The rest of a window needs ever less of a budget.
    if state.quotas.history.enabled and _respects_a_plan(state, queued):
        yield _next_period_ms(state, SAMPLE_INTERVAL_MS)  # Decaying usage reorders the queue.


def _respects_a_plan(state: State, queued: Queued) -> bool:
    protected = ProtectedStarts(state, queued)
    plans = work.counted(state.planned_starts.by_id.values(), 3)
    return any(not search_may_pass(state, plan) and protected.includes(plan) for plan in plans)


def _first_after(times: Column, after_ms: int) -> Iterator[int]:
    later = times[times > after_ms]
    if len(later):
        yield int(later.min())


def _next_period_ms(state: State, period_ms: int) -> int:
    return (state.now_ms // period_ms + 1) * period_ms

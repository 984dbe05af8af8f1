"""Resources are not kept from short work, nor from work that could preempt or reclaim them."""

from __future__ import annotations

from raftalloc.core import work
from raftalloc.core.fairshare.borrowers import (
    BorrowingOverlay,
    common_prefix_length,
    is_fair_preemption,
)
from raftalloc.core.model.commands import LOWER_PRIORITY, NO_BACKFILL, NO_RECLAIM, RECLAIM_FAIR
from raftalloc.core.model.events import Queued
from raftalloc.core.model.grades import has_higher_grade
from raftalloc.core.model.quantities import Vector
from raftalloc.core.state.queue.planned_starts import PlannedStart
from raftalloc.core.state.root import State

SHORT_RUN_MS_MAX = 300_000
SHORT_RUNS_PER_INTERVAL = 12


def short_run_ms(state: State) -> int:
    """Return the longest duration that backfills into a hold, and so may delay its request."""
    settings = state.queue.settings
    if not state.rules.bounded_holds or settings.backfill == NO_BACKFILL:
        return 0
    return min(settings.ageing_ms // SHORT_RUNS_PER_INTERVAL, SHORT_RUN_MS_MAX)


def may_pass(state: State, queued: Queued, plan: PlannedStart) -> bool:
    """Return whether a request is short enough for a hold, or could evict a plan's owner later."""
    if plan.is_overdue_hold and 0 < queued.duration_ms <= short_run_ms(state):
        return True
    settings = state.queue.settings
    owner = state.queue.requests[plan.event.request_id].queued
    if owner.protected:
        return False
    if settings.preemption == LOWER_PRIORITY and has_higher_grade(queued, owner):
        return True
    if settings.reclaim == NO_RECLAIM or not state.quotas.lending.active:
        return False
    return _is_within_nominal(state, queued, owner) and not any(
        _is_guaranteed(state, row, plan.event.total())
        for row in _separate_quotas(state, owner, queued)
    )


def could_evict(state: State, preemptor: Queued, victim: Queued) -> bool:
    """Return whether priority or reclaim would let one request end the other's allocation."""
    settings = state.queue.settings
    if victim.protected or preemptor.terms.non_preempting:
        return False
    if settings.reclaim != NO_RECLAIM and state.quotas.lending.active:
        if _is_within_nominal(state, victim, preemptor):
            return False
        if _is_within_nominal(state, preemptor, victim):
            return True
    if settings.preemption == LOWER_PRIORITY and has_higher_grade(preemptor, victim):
        return True
    return (
        settings.reclaim == RECLAIM_FAIR
        and preemptor.priority >= victim.priority
        and _has_lower_share(state, preemptor, victim)
    )


def _has_lower_share(state: State, preemptor: Queued, victim: Queued) -> bool:
    """Return whether fair reclaim would favour the preemptor once the victim had started."""
    own, other = (state.quotas.charged_row(each.agent_type) for each in (preemptor, victim))
    if own == other:
        return False
    work.spend(100)
    overlay = BorrowingOverlay(state)
    split = common_prefix_length(overlay.path(own), overlay.path(other))
    own_side = overlay.path(own)[split]
    other_side = overlay.path(other)[split]
    without_victim = overlay.share(other_side)
    for row, queued in ((own, preemptor), (other, victim)):
        amounts = state.kinds.columns(_total(queued)).items()
        overlay.charge(row, list(amounts), +1)
    return is_fair_preemption(overlay.share(own_side), overlay.share(other_side), without_victim)


def _total(queued: Queued) -> Vector:
    return queued.total((queued.terms.gang_min or queued.count) if queued.gang else 1)


def _is_within_nominal(state: State, queued: Queued, other: Queued) -> bool:
    """Return whether a quota that `other` is not under guarantees the request."""
    rows = _separate_quotas(state, queued, other)
    return any(_is_guaranteed(state, row, _total(queued)) for row in rows)


def _separate_quotas(state: State, queued: Queued, other: Queued) -> list[int]:
    quotas = state.quotas
    shared = list(quotas.chain(quotas.charged_row(other.agent_type)))
    return [row for row in quotas.chain(quotas.charged_row(queued.agent_type)) if row not in shared]


def _is_guaranteed(state: State, row: int, demand: Vector) -> bool:
    """Return whether a quota has a nominal amount of some requested kind, and enough of each."""
    lending = state.quotas.lending
    within = [
        lending.load.item(row, column) + amount <= lending.quota.item(row, column)
        for column, amount in state.kinds.columns(demand).items()
        if lending.quota.item(row, column)
    ]
    return bool(within) and all(within)

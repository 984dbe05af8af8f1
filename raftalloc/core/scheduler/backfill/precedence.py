"""Decide when one request may use the resources that are kept for another.

Keeping resources idle is pointless in two cases. Short work delays a hold only a little.
And a request that could preempt or reclaim from the plan's owner would take them back anyway.

These checks compare two requests. `core.preemption` chooses the actual victims.
"""

from raftalloc.core import work
from raftalloc.core.fairshare.borrowers import (
    BorrowingOverlay,
    common_prefix_length,
    is_fair_preemption,
)
from raftalloc.core.model.commands import LOWER_PRIORITY, NO_BACKFILL, NO_RECLAIM, RECLAIM_FAIR
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling.grades import has_higher_grade
from raftalloc.core.scheduler.order.classes import may_hold
from raftalloc.core.scheduler.order.ranking_resources import index as resource_index
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.quotas.shares import is_less
from raftalloc.core.state.root import State

SHORT_RUN_MS_MAX = 300_000
"""No longer duration counts as short, whatever the ageing interval."""
SHORT_RUNS_PER_INTERVAL = 12
"""A duration is short if it fits into an ageing interval this many times."""


def short_run_ms(state: State) -> int:
    """Return the longest duration that backfills into a hold, and so may delay its request.

    It is 0, so that nothing does, without backfill or without the rule `short_work_in_holds`.
    """
    settings = state.queue.settings
    if not state.rules.short_work_in_holds or settings.backfill == NO_BACKFILL:
        return 0
    return min(settings.ageing_ms // SHORT_RUNS_PER_INTERVAL, SHORT_RUN_MS_MAX)


def may_pass(state: State, queued: Queued, plan: PlannedStart) -> bool:
    """Return whether a request is short enough for a hold, or could evict a plan's owner later."""
    if plan.kind.yields_to_short_work and 0 < queued.duration_ms <= short_run_ms(state):
        return True
    settings = state.queue.settings
    owner = state.queue.requests[plan.event.request_id].queued
    if owner.protected:
        return False  # It can never be preempted.
    if settings.preemption == LOWER_PRIORITY and has_higher_grade(queued, owner):
        return True
    if settings.reclaim == NO_RECLAIM or not state.quotas.lending.active:
        return False
    # Reclaim applies if the request stays within a nominal amount while the owner would borrow.
    return _is_within_nominal(state, queued, owner) and not any(
        fits_nominal(state, row, plan.event.total())
        for row in _separate_quotas(state, owner, queued)
    )


def yields_capacity(state: State, plan: PlannedStart, priority: int) -> bool:
    """Return whether a priority may use a plan's capacity, even if the owner is overdue. The plan keeps its quota."""
    if not plan.event.awaits_quota:
        return False
    return priority > state.queue.requests[plan.event.request_id].queued.priority


def search_may_pass(state: State, plan: PlannedStart) -> bool:
    """Return whether a search for victims ignores a plan.

    Respecting it would take victims for its owner. A place near the front of the queue gives no such right.
    """
    owner = state.queue.requests[plan.event.request_id]
    return state.rules.ranked_holds and plan.kind.yields_to_searches and not may_hold(state, owner)


def could_evict(state: State, preemptor: Queued, victim: Queued) -> bool:
    """Return whether priority or reclaim would let one request end the other's allocation."""
    settings = state.queue.settings
    if victim.protected or preemptor.terms.non_preempting:
        return False
    if settings.reclaim != NO_RECLAIM and state.quotas.lending.active:
        if _is_within_nominal(state, victim, preemptor):
            return False  # The victim uses its own share, which priority does not override.
        if _is_within_nominal(state, preemptor, victim):
            return True  # The preemptor would reclaim its own share.
    if settings.preemption == LOWER_PRIORITY and has_higher_grade(preemptor, victim):
        # A higher subpriority does not preempt if fair reclaim could undo it.
        return not (
            state.rules.reclaim_before_subpriority
            and _could_reclaim_fairly(state, victim, preemptor)
        )
    return _could_reclaim_fairly(state, preemptor, victim)


def _could_reclaim_fairly(state: State, preemptor: Queued, victim: Queued) -> bool:
    return (
        state.queue.settings.reclaim == RECLAIM_FAIR
        and preemptor.priority >= victim.priority
        and _has_lower_share(state, preemptor, victim)
    )


def _has_lower_share(state: State, preemptor: Queued, victim: Queued) -> bool:
    """Return whether fair reclaim would favour the preemptor once the victim had started."""
    preemptor_row = state.quotas.charged_row(preemptor.agent_type)
    victim_row = state.quotas.charged_row(victim.agent_type)
    if preemptor_row == victim_row:
        return False
    work.spend(100)
    # The overlay takes trial charges without changing the state.
    overlay = BorrowingOverlay(state)
    # Compare the two sibling quotas below the nearest common ancestor.
    split = common_prefix_length(overlay.path(preemptor_row), overlay.path(victim_row))
    preemptor_side = overlay.path(preemptor_row)[split]
    victim_side = overlay.path(victim_row)[split]
    # Fair reclaim does not undo the order of two requests that wait for the same ranking resource.
    awaited = resource_index.awaited_by(state, victim.request_id)
    for resource in filter(
        awaited.__contains__, resource_index.awaited_by(state, preemptor.request_id)
    ):
        own_share = overlay.share_of(resource, preemptor_side)
        if not is_less(own_share, overlay.share_of(resource, victim_side)):
            return False
    victim_share_before = overlay.share(victim_side)
    for row, queued in ((preemptor_row, preemptor), (victim_row, victim)):
        amounts = state.kinds.columns(_minimum_demand(queued)).items()
        overlay.charge(row, list(amounts), +1)
    return is_fair_preemption(
        overlay.share(preemptor_side), overlay.share(victim_side), victim_share_before
    )


def _minimum_demand(queued: Queued) -> Vector:
    """Return the total demand of the fewest members with which a request can start."""
    if not queued.gang:
        return queued.total(1)
    return queued.total(queued.terms.gang_min or queued.count)


def _is_within_nominal(state: State, queued: Queued, other: Queued) -> bool:
    """Return whether a request fits the nominal amounts of a quota that `other` is not under."""
    rows = _separate_quotas(state, queued, other)
    return any(fits_nominal(state, row, _minimum_demand(queued)) for row in rows)


def _separate_quotas(state: State, queued: Queued, other: Queued) -> list[int]:
    """Return the quota rows on a request's path that are not on the other's."""
    quotas = state.quotas
    shared = list(quotas.chain(quotas.charged_row(other.agent_type)))
    return [row for row in quotas.chain(quotas.charged_row(queued.agent_type)) if row not in shared]


def fits_nominal(state: State, row: int, demand: Vector) -> bool:
    """Return whether a quota has a nominal amount of some requested kind, and enough of each."""
    lending = state.quotas.lending
    within = [
        lending.load.item(row, column) + amount <= lending.quota.item(row, column)
        for column, amount in state.kinds.columns(demand).items()
        if lending.quota.item(row, column)
    ]
    return bool(within) and all(within)

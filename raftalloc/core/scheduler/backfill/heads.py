"""Decide whether the head of a queue bucket needs a plan, and what keeps it from getting one."""

from collections.abc import Sequence

from raftalloc.core import work
from raftalloc.core.model.commands import NO_BACKFILL
from raftalloc.core.model.events import Queued
from raftalloc.core.placement.pressure import is_throttled_everywhere
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.backfill.planned_quota import bounded_quotas
from raftalloc.core.scheduler.feasibility import (
    build_charge,
    end_time_ms,
    known_options,
    required_members,
)
from raftalloc.core.scheduler.order import overdue
from raftalloc.core.scheduler.order.classes import is_overdue
from raftalloc.core.scheduler.reservations.draws.fleet_parts import (
    choices_within_quota,
    start_choices,
)
from raftalloc.core.state.queue.planned_starts import PLANNED_STARTS_MAX
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State

BUCKET_SCAN_MAX = 128
"""Maximum buckets scanned for requests that need a plan."""


def may_search(
    state: State, head: Queued, new_starts: Sequence[PlannedStart], overtaker: Queued
) -> bool:
    """Return whether a head within the backfill depth is due for a search that the limits on plans allow."""
    plans = state.planned_starts
    # Claims do not count towards `PLANNED_STARTS_MAX`.
    exempt_count = len(plans.claims) if state.rules.firm_claims else 0
    return (
        len(plans.by_id) - exempt_count + len(new_starts) < PLANNED_STARTS_MAX
        and needs_plan(state, head.request_id)
        and not overdue.must_wait_for_turn(state, head, new_starts, overtaker)
    )


def needs_plan(state: State, request_id: int) -> bool:
    """Return whether a request within the backfill depth is due for a search."""
    pending = state.queue.requests[request_id]
    plan = state.planned_starts.by_id.get(request_id)
    if pending.next_plan_ms > state.now_ms or is_overdue(state, pending):
        return False  # It must wait to retry, or `overdue.unplanned` selects it instead.
    if state.queue.settings.backfill == NO_BACKFILL or (plan and awaits_release(state, plan)):
        return plan is None or overdue.is_outdated(state, plan)
    return plan is None and request_id not in state.caches.unplannable


def awaits_release(state: State, plan: PlannedStart) -> bool:
    """Return whether any release can outdate the plan of a request within the backfill depth."""
    return state.rules.ranked_holds and plan.awaits_only_quota(state.rules)


def can_plan(state: State) -> bool:
    """Return whether some end time is known, or holds make that unnecessary."""
    if state.rules.ranked_holds or state.queue.settings.backfill == NO_BACKFILL:
        return True
    return bool(
        state.allocations.timed_count or state.reservations.by_id or state.planned_starts.by_id
    )


def quota_allows(state: State, queued: Queued) -> bool:
    """Return whether quotas allow the request or one of its alternatives."""
    return any(choices_within_quota(state, queued))


def is_throttled(state: State, queued: Queued) -> bool:
    """Return whether throttling blocks the request and all its alternatives on every node."""
    return bool(state.fleet.throttled) and all(
        any(is_throttled_everywhere(state, role) for role, _ in demand.by_role(1))
        for _, demand in known_options(state, queued)
    )


def blocking_quotas(state: State, queued: Queued) -> list[list[int]]:
    """Return the rows of the quotas that block each option of a request now."""
    has_other_payer = queued.terms.budget or queued.reservation_id or state.reservations.shared
    if not (has_other_payer or bounded_quotas(state, queued.agent_type)):
        return [[]]
    rows_by_option = []
    for option, demand in work.counted(start_choices(state, queued), 20):
        members = required_members(state, option)
        charge = build_charge(state, option, demand, members, end_time_ms(state, option))
        rows = dict.fromkeys(shortfall.row for shortfall in checks.find_shortfalls(state, charge))
        rows_by_option.append(list(rows))
    return rows_by_option


def nearest_blocking_quotas(state: State, queued: Queued) -> list[int]:
    """Return the blocking quota nearest to the leaf, for each option that has one."""
    path = list(state.quotas.chain(state.quotas.charged_row(queued.agent_type)))
    on_path = ([row for row in path if row in rows] for rows in blocking_quotas(state, queued))
    return [rows[0] for rows in on_path if rows]


def always_counts(state: State, slot: int) -> bool:
    """Return whether a bucket counts towards the backfill depth, however the usage changes.

    A scan passes over the other buckets in some states, or finds them at another rank. The
    fast path uses this to bound how far a scan can reach.
    """
    head = state.queue.requests[state.queue.buckets.at(slot).head]
    queued = head.queued
    if queued.behind:
        return False  # It is a requeued victim, whose rank depends on its preemptor.
    if queued.request_id in state.planned_starts.by_id:
        return True
    return not (
        queued.terms.budget
        or queued.reservation_id
        or bounded_quotas(state, queued.agent_type)
        or is_overdue(state, head)
        or is_throttled(state, queued)
    )

"""Explain what preemption does for a blocked request, or why it cannot help.

The victim search is repeated with one more protection lifted each time. The first that yields a
plan is the cause.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Mask
from raftalloc.core.model.commands import NO_RECLAIM
from raftalloc.core.model.events import Queued
from raftalloc.core.model.records import Blocker
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.reservations import window_capacity
from raftalloc.core.preemption import eligibility, search
from raftalloc.core.preemption.kept_cards import keeping_rows, keeps_cards
from raftalloc.core.preemption.planner import find_plan
from raftalloc.core.preemption.policy import modes
from raftalloc.core.preemption.search_order import outlasts_grace
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.feasibility import compile_request
from raftalloc.core.scheduler.reservations.draws.fleet_parts import start_choices
from raftalloc.core.scheduler.reservations.draws.named_draws import mark_fleet_need
from raftalloc.core.state.root import State

PREEMPTION: Final = "PREEMPTION"
"""The blocker code. `rule` is a key of `MESSAGES`, and `requested` is the number of victims."""
MESSAGES: Final = {
    "grace": "capacity is claimed; waiting for preempted allocations to release or end",
    "possible": "preemption can make room, after the grace period and any requests ahead",
    "wait": "preemption could make room, but the request must wait longer than the grace period",
    "min_run": "cannot preempt yet: allocation {subject} has not run for the minimum run time",
    "hourly_cap": "cannot preempt yet: agent type {subject} has reached the hourly preemption limit",
    "kept_card": "cannot preempt: the process of allocation {subject} would not leave its GPU",
    "protected": "cannot preempt: allocation {subject} is non-preemptible",
    "reserved": "cannot preempt: allocation {subject} is drawn from a reservation",
    "duration": "preemption could make room only for a shorter run, because a reservation or "
    "planned start needs the resources",
    "non_preempting": "the request is non-preempting",
    "budget": "preemption does not restore a budget",
    "priority": "preempting all work of lower priority would not make room",
    "reclaim": "reclaim cannot make room: the request exceeds its nominal quota or fair share, or "
    "other quotas borrow too little of what it lacks",
    "priority_and_reclaim": "preempting lower priorities and borrowers would not make room, since "
    "other quotas keep their nominal amounts and other work is not eligible",
}


def preemption_blockers(
    state: State, queued: Queued, blockers: tuple[Blocker, ...]
) -> tuple[Blocker, ...]:
    """Return one more blocker for a request that must wait, if preemption or reclaim is on."""
    settings = state.queue.settings
    if not state.queue.allows_victims() or not state.rules.firm_claims:
        return ()
    if queued.reservation_id:
        queued = mark_fleet_need(state, queued)
        if not any(start_choices(state, queued)):
            return ()  # It waits for its reservation, which no victim can hasten.
    if queued.terms.non_preempting:
        return (_blocker("non_preempting"),)
    if search.claim_of(state, queued) is not None:
        return (_blocker("grace", victims=len(state.allocations.victim_ids(queued.request_id))),)
    if found := _find_protection(state, queued):
        return (found,)
    if any(blocker.rule in checks.BUDGET_RULES for blocker in blockers):
        return (_blocker("budget"),)
    if _could_preempt_briefly(state, queued):
        return (_blocker("duration"),)
    if settings.reclaim == NO_RECLAIM:
        return (_blocker("priority"),)
    return (
        _blocker("priority_and_reclaim" if modes(state, queued)[-1].by_priority else "reclaim"),
    )


def _find_protection(state: State, queued: Queued) -> Blocker | None:
    if not modes(state, queued):
        return None
    eligible = eligibility.is_request_candidate(state) & eligibility.hourly_cap_allows(
        state, queued
    )
    if plan := find_plan(state, queued, 1, eligible):
        rule = "possible" if outlasts_grace(state, queued) else "wait"
        return _blocker(rule, victims=len(plan.victims))
    for rule, wider in _relaxations(state, queued):
        plan = find_plan(state, queued, 1, wider) if (wider != eligible).any() else None
        if plan and plan.victims:
            row = min(plan.victims, key=eligible.item)
            get = state.allocations.get
            agent_type = state.strings.text(get(row, "agent_type"))
            subject = agent_type if rule == "hourly_cap" else str(get(row, "id"))
            return _blocker(rule, subject, len(plan.victims))
        eligible = wider
    if len(keeping_rows(state)):
        plan = find_plan(state, queued, 1, eligible, frees_kept_cards=True)
        if plan and (keeping := [row for row in plan.victims if keeps_cards(state, row)]):
            subject = str(state.allocations.get(keeping[0], "id"))
            return _blocker("kept_card", subject, len(plan.victims))
    return _find_draw(state, queued)


def _find_draw(state: State, queued: Queued) -> Blocker | None:
    """Name a draw of a lower priority, if the request would fit only with such draws gone too."""
    is_lower = eligibility.is_running(state) & (
        eligibility.column(state, "priority") < queued.priority
    )
    is_draw = eligibility.column(state, "reservation_id") != 0
    demand = compile_request(state, queued)
    if not ((is_lower & is_draw).any() and isinstance(demand, Demand)):
        return None

    def place_without(ended: Mask) -> Placement | None:
        capacity = window_capacity(state, state.now_ms, state.now_ms, ended=np.flatnonzero(ended))
        capacity.planned_starts = None
        return place(state, capacity, demand, end_ms=0)

    placement = None if place_without(is_lower & ~is_draw) else place_without(is_lower)
    suppliers = placement.suppliers.values() if placement else ()
    ids = [
        state.allocations.get(row, "id")
        for supplier in dict.fromkeys(suppliers)
        for row in work.counted(state.allocations.supplier_index.rows(supplier), 1)
        if is_lower[row] and is_draw[row]
    ]
    return _blocker("reserved", str(min(ids)), len(ids)) if ids else None


def _could_preempt_briefly(state: State, queued: Queued) -> bool:
    has_commitments = state.reservations.any_upcoming() or state.planned_starts.by_id
    if not (has_commitments and modes(state, queued)):
        return False
    eligible = eligibility.is_request_candidate(state)
    plan = find_plan(state, replace(queued, duration_ms=1), 1, eligible)
    return bool(plan and plan.victims)


def _relaxations(state: State, queued: Queued) -> Iterator[tuple[str, Mask]]:
    any_age = eligibility.is_request_candidate(state, any_age=True)
    yield "min_run", any_age & eligibility.hourly_cap_allows(state, queued)
    yield "hourly_cap", any_age
    unreserved = eligibility.is_running(state) & (eligibility.column(state, "reservation_id") == 0)
    yield "protected", unreserved


def _blocker(rule: str, subject: str = "", victims: int = 0) -> Blocker:
    return Blocker(PREEMPTION, subject, "", victims, 0, rule=rule)

"""Keep the victims of a claim necessary and sufficient during their grace period."""

from __future__ import annotations

from collections.abc import Iterator

from raftalloc.core import work
from raftalloc.core.model.commands import LOWER_PRIORITY, NO_RECLAIM
from raftalloc.core.model.events import Event, Promised, PromiseDropped
from raftalloc.core.model.grades import preemptor_grade
from raftalloc.core.preemption.eligibility import grade
from raftalloc.core.preemption.notices import build_preempting_event, build_spared_event
from raftalloc.core.preemption.planner import Plan, revise_plan
from raftalloc.core.state.root import State

HEIRS_MAX = 4
"""Maximum claims that are offered the victims of one that has ended."""


def review_claim(state: State, claim: Promised) -> Iterator[Event]:
    """Spare the victims that a claim no longer needs, or drop it if they no longer suffice."""
    victims = _victim_rows(state, claim.request_id)
    plan = revise_plan(state, claim, victims)
    if plan is None:
        yield PromiseDropped(claim.request_id)
        yield from release_victims(state, claim.request_id)
    elif len(plan.victims) < len(victims) or len(plan.placements) < claim.members:
        yield from replace_claim(state, plan)


def release_victims(state: State, preemptor: int) -> Iterator[Event]:
    """Spare a former preemptor's victims, except those that another claim now depends on.

    That happens if two claims share a victim, or if one request starts on what was freed early for
    another.
    """
    for claim in _heirs(state, _victim_rows(state, preemptor)):
        offered = [row for row in _victim_rows(state, preemptor) if _may_adopt(state, claim, row)]
        if not offered:
            continue
        plan = revise_plan(state, claim, _victim_rows(state, claim.request_id) + offered)
        if plan is not None and (adopted := [row for row in offered if row in plan.victims]):
            for row in adopted:
                quota = state.quotas.names[state.allocations.get(row, "quota")]
                quota = "" if _outranks(state, claim, row) else quota
                yield build_preempting_event(state, row, claim.request_id, claim.start_ms, quota)
            yield from replace_claim(state, plan)
    for allocation_id in state.allocations.victim_ids(preemptor):
        yield build_spared_event(state, allocation_id)


def _heirs(state: State, victims: list[int]) -> list[Promised]:
    """Return the claims most likely to need these victims: nearby, and with few of their own."""
    if not victims:
        return []
    allocations = state.allocations
    plans = state.planned_starts
    suppliers = {
        state.fleet.ids[part[2]]: None for row in victims for part in allocations.parts(row)
    }
    deadline_ms = allocations.get(victims[0], "preempt_ms")
    ranked = sorted(
        (
            suppliers.keys().isdisjoint(plans.by_id[each].amounts.keys()),
            len(allocations.victims.get(each, ())),
            plans.by_id[each].event.start_ms,
            each,
        )
        for each in work.counted(plans.claims, 2)
        if state.has_firm_claim(each) and plans.by_id[each].event.start_ms >= deadline_ms
    )
    return [plans.by_id[rank[-1]].event for rank in ranked[:HEIRS_MAX]]


def _may_adopt(state: State, claim: Promised, victim: int) -> bool:
    if _outranks(state, claim, victim):
        return True
    quota = state.quotas.charged_row(state.queue.requests[claim.request_id].queued.agent_type)
    reclaims = state.queue.settings.reclaim != NO_RECLAIM
    return reclaims and state.allocations.get(victim, "quota") != quota


def _outranks(state: State, claim: Promised, victim: int) -> bool:
    queued = state.queue.requests[claim.request_id].queued
    is_enabled = state.queue.settings.preemption == LOWER_PRIORITY
    return is_enabled and grade(state, victim) < preemptor_grade(queued)


def replace_claim(state: State, plan: Plan) -> Iterator[Event]:
    yield plan.to_claim(state)
    for allocation_id in state.allocations.victim_ids(plan.target.option.request_id):
        if state.allocations.row(allocation_id) not in plan.victims:
            yield build_spared_event(state, allocation_id)


def _victim_rows(state: State, preemptor: int) -> list[int]:
    """Return a preemptor's victims, latest request first."""
    return [state.allocations.row(each) for each in state.allocations.victim_ids(preemptor)[::-1]]

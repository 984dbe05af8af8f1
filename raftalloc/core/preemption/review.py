"""Keep the victims of a claim necessary and sufficient during their grace period.

A claim starts when the grace period of its victims ends.

The fleet can change after victims are notified. So just before they end, their claim is planned
again with only those victims. The unneeded ones are spared. If they no longer suffice, the claim is
dropped, so that nothing is preempted in vain.

A claim may count on what another claim's victims leave over. So when a claim ends, its victims are
first offered to a few likely *heirs*, and only those that no heir adopts are spared. For example, a
victim of 8 CPUs is preempted for request A, which needs 4, and B claims the other 4. If A is
cancelled, B adopts the victim.
"""

from collections.abc import Iterator

from raftalloc.core import work
from raftalloc.core.model.commands import LOWER_PRIORITY, NO_RECLAIM
from raftalloc.core.model.events import Event, Promised, PromiseDropped
from raftalloc.core.model.scheduling.grades import preemptor_grade
from raftalloc.core.preemption.eligibility import grade
from raftalloc.core.preemption.notices import build_preempting_event, build_spared_event
from raftalloc.core.preemption.planner import Plan, revise_plan
from raftalloc.core.state.queue.plans import PlannedStart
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

    Another claim depends on a victim if it counted on that victim's leftovers, or if the former
    preemptor started on capacity that was freed early for that claim.
    """
    for claim in _heirs(state, _victim_rows(state, preemptor)):
        # Read the victims again, because an earlier heir may have adopted some.
        offered = [row for row in _victim_rows(state, preemptor) if _may_adopt(state, claim, row)]
        if not offered:
            continue
        plan = revise_plan(state, claim, _victim_rows(state, claim.request_id) + offered)
        if plan is None:
            continue
        # The plan keeps only the victims that it needs. A new notice transfers each to the heir.
        adopted = [row for row in offered if row in plan.victims]
        for row in adopted:
            quota = _reclaimed_quota(state, claim, row)
            yield build_preempting_event(state, row, claim.request_id, claim.start_ms, quota)
        if adopted:
            yield from replace_claim(state, plan)
    for allocation_id in state.allocations.victim_ids(preemptor):  # No heir adopted these.
        yield build_spared_event(state, allocation_id)


def _heirs(state: State, victims: list[int]) -> list[Promised]:
    """Return the claims most likely to need these victims: on their suppliers, with few of their own."""
    if not victims:
        return []
    allocations = state.allocations
    suppliers = {
        state.fleet.ids[supplier]: None
        for row in victims
        for _, _, supplier in allocations.parts(row)
    }
    # One preemptor's victims share a deadline: the start of its claim.
    deadline_ms = allocations.get(victims[0], "preempt_ms")

    def rank(claim: PlannedStart) -> tuple[bool, int, int, int]:
        request_id = claim.event.request_id
        is_elsewhere = suppliers.keys().isdisjoint(claim.amounts.keys())
        victim_count = len(allocations.victims.get(request_id, ()))
        return is_elsewhere, victim_count, claim.event.start_ms, request_id

    claims = []
    for request_id in work.counted(state.planned_starts.claims, 2):
        claim = state.planned_starts.by_id[request_id]
        # Claims can adopt victims only with the rule `firm_claims`. An adopted victim's deadline
        # becomes its heir's start, so an earlier claim would cut its grace period short.
        if state.has_firm_claim(request_id) and claim.event.start_ms >= deadline_ms:
            claims.append(claim)
    claims.sort(key=rank)
    return [claim.event for claim in claims[:HEIRS_MAX]]


def _reclaimed_quota(state: State, claim: Promised, victim: int) -> str:
    """Return the quota to name in an adopted victim's notice, or "" if it is preempted by priority."""
    if _outranks(state, claim, victim):
        return ""
    return state.quotas.names[state.allocations.get(victim, "quota")]


def _may_adopt(state: State, claim: Promised, victim: int) -> bool:
    """Return whether a claim may take over a victim: by priority, or as a reclaim from another quota."""
    if _outranks(state, claim, victim):
        return True
    quota = state.quotas.charged_row(state.queue.requests[claim.request_id].queued.agent_type)
    reclaims = state.queue.settings.reclaim != NO_RECLAIM
    return reclaims and state.allocations.get(victim, "quota") != quota


def _outranks(state: State, claim: Promised, victim: int) -> bool:
    """Return whether a claim's request may preempt a victim by priority."""
    queued = state.queue.requests[claim.request_id].queued
    is_enabled = state.queue.settings.preemption == LOWER_PRIORITY
    return is_enabled and grade(state, victim) < preemptor_grade(queued)


def replace_claim(state: State, plan: Plan) -> Iterator[Event]:
    """Store a plan as its request's claim, and spare the victims that it does not use."""
    yield plan.to_claim(state)
    for allocation_id in state.allocations.victim_ids(plan.target.option.request_id):
        if state.allocations.row(allocation_id) not in plan.victims:
            yield build_spared_event(state, allocation_id)


def _victim_rows(state: State, preemptor: int) -> list[int]:
    """Return a preemptor's victims, highest ID first.

    `Trial.prune` tries the last of each grade first, so the oldest are the first to be spared.
    """
    victim_ids = state.allocations.victim_ids(preemptor)
    return [state.allocations.row(victim_id) for victim_id in reversed(victim_ids)]

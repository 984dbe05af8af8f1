"""Plan a preemption for one request: its option, its number of members and their victims.

The search has four nested levels:

1. Options (`find_plan`): the primary demand, then each alternative. The first with a plan wins.
2. End times (`_plan_option`): a request without a duration runs forever, or ends early to make way
   for a reservation.
   The plan with the most members wins, and then the one with the fewest victims.
3. Members (`_plan_target`): a gang's minimum, or as many of a job array as a bisection finds.
4. Modes (`_attempt`): each runs one `Selection`, which picks the victims. A *mode* is the set of grounds
   on which victims may be taken. Those that the settings enable are tried in this order:
   a. Reclaim what other quotas have borrowed.
   b. Also reclaim if that leaves a borrower below its nominal quota.
   c. Also preempt lower priorities.

A *target* is one option with the start and end of its run. A plan is complete: once its victims
have ended, its placements fit and the quota rules allow them. So nothing is preempted for a request
that would still be blocked. Planning does not change the state.

Two relations decide whether a plan may delay the planned start of another blocked request: being ahead
of that request, and outranking it. For example, a low-priority request L has waited so long that it is
ahead of a high-priority request H. H outranks L, so it may delay L's start. With equal priorities and
one quota, it could not.

Other requests' claims are always respected: `Target.respects` is asked only about the remaining
planned starts.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Promised, Queued
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.preemption.capacity import CapacityTrial, Target, victims_of
from raftalloc.core.preemption.eligibility import (
    Gangs,
    column,
    grades,
    hourly_victim_counts,
    is_running,
    may_exceed_hourly_cap,
)
from raftalloc.core.preemption.policy import VictimPolicy, modes
from raftalloc.core.preemption.roles import RolesCapacity, RolesSelection
from raftalloc.core.preemption.selection import Selection
from raftalloc.core.preemption.trial import Trial
from raftalloc.core.scheduler.backfill.planning import build_planned_start_event
from raftalloc.core.scheduler.backfill.precedence import search_may_pass
from raftalloc.core.scheduler.backfill.protected_starts import ProtectedStarts
from raftalloc.core.scheduler.reservations.draws.fleet_parts import start_choices
from raftalloc.core.scheduler.reservations.imposed_end import planned_ends
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Plan:
    """The placements of a target, and the victims that make room for them.

    Attributes:
        victims: For each allocation row, the quota that it is reclaimed from, or "" if it is preempted
            by priority. The dictionary has no entries if the victims of other requests free enough.
    """

    target: Target
    placements: list[Placement]
    victims: dict[int, str]

    def to_claim(self, state: State) -> Promised:
        target = self.target
        return build_planned_start_event(
            state, target.option, self.placements, target.start_ms, target.end_ms, held=True
        )


def min_members(queued: Queued) -> int:
    """Return the fewest members that can start. An elastic gang preempts only for these."""
    if not queued.gang:
        return 1
    return queued.terms.gang_min or queued.count


def find_plan(
    state: State, queued: Queued, remaining: int, eligible: Mask, *, frees_kept_cards: bool = False
) -> Plan | None:
    """Plan for the first option that `eligible` allocations can make room for.

    A job array gets as many of its `remaining` members as possible.
    """
    work.spend(50 + len(eligible) // 100)
    rows = np.flatnonzero(eligible)
    for option, demand in start_choices(state, queued):
        members = min(remaining, option.count)
        plan = _plan_option(state, option, demand, members, rows, frees_kept_cards=frees_kept_cards)
        if plan is not None:
            return plan
    return None


def revise_plan(state: State, claim: Promised, victims: list[int]) -> Plan | None:
    """Plan a claim again with only these notified victims, or return None if they are too few.

    The plan omits the victims that it does not need, and may have fewer members than the claim.
    """
    queued = state.queue.requests[claim.request_id].queued
    attempt = _attempt_with(state, victims)
    for option, demand in start_choices(state, queued):
        # A claim records only the demand of its option, and the models of its choice.
        is_same = (option.demand, option.reservation_id) == (claim.demand, claim.reservation_id)
        if is_same and claim.gpu_models in ((), option.gpu_models):
            # A request that has a claim respects only other claims, and those bypass `respects`.
            target = Target(option, demand, claim.start_ms, claim.end_ms, respects=lambda _: False)
            plan = _largest(partial(attempt, target), min_members(queued), claim.members)
            if plan is not None:
                return plan
    return None


def plan_with_victims(
    state: State, queued: Queued, victims: list[int], start_ms: int
) -> Plan | None:
    """Plan a request's smallest start with some of these victims, whatever its right to preempt."""
    attempt = _attempt_with(state, victims)
    for option, demand in start_choices(state, queued):
        for end_ms in planned_ends(state, option, start_ms):
            target = Target(option, demand, start_ms, end_ms, respects=lambda _: False)
            if plan := attempt(target, min_members(option)):
                return plan
    return None


def _attempt_with(state: State, victims: list[int]) -> Callable[[Target, int], Plan | None]:
    """Return a function that plans some members of a target with only these victims."""
    victim_rows = np.array(victims, np.int64)
    # Notified victims still belong to their gangs, because they may yet be spared.
    running_or_notified = is_running(state)
    running_or_notified[victim_rows] = True
    gangs = Gangs(state, running_or_notified)

    def attempt(target: Target, members: int) -> Plan | None:
        trial = Trial(state, target, members, _capacity(state, target, victim_rows), gangs)
        # No policy applies, and the quota names are blank, because the victims are already chosen.
        trial.add(dict.fromkeys(victims, ""))
        placements = trial.finish()
        return None if placements is None else Plan(target, placements, trial.victims)

    return attempt


def _plan_option(
    state: State,
    option: Queued,
    demand: Demand,
    remaining: int,
    rows: Column,
    *,
    frees_kept_cards: bool,
) -> Plan | None:
    """Return the best plan for one option over its end times. `rows` are the eligible allocations."""
    # The last mode allows the most, so its candidates include those of every other mode.
    strongest_mode = modes(state, option)[-1]
    policy = VictimPolicy(state, option, demand, min_members(option), strongest_mode)
    candidates = policy.candidates(rows)
    claims = [state.planned_starts.by_id[request_id] for request_id in state.planned_starts.claims]
    # Even without victims of its own, it may claim what other preemptors' victims leave over.
    may_use_leftovers = policy.may_inherit(victims_of(state, claims))
    if not len(candidates) and not may_use_leftovers:
        return None
    # Backfill's planned starts, which are not `Plan`s, keep capacity for other blocked requests. The
    # request must not delay one that is ahead of it in the queue, unless it outranks that one.
    protected = ProtectedStarts(state, option)

    def is_ahead(planned_start: PlannedStart) -> bool:
        is_protected = protected.includes_capacity(planned_start)
        return is_protected and not search_may_pass(state, planned_start)

    def has_precedence(planned_start: PlannedStart) -> bool:
        other = state.queue.requests[planned_start.event.request_id].queued
        return is_ahead(planned_start) and not policy.outranks(other)

    start_ms = state.grace_end_ms
    plans = []
    for end_ms in planned_ends(state, option, start_ms):
        target = Target(option, demand, start_ms, end_ms, has_precedence, frees_kept_cards)
        plan = _plan_target(state, target, remaining, candidates)
        has_backfill_starts = len(claims) < len(state.planned_starts.by_id)
        if plan and not plan.victims and has_backfill_starts:
            # The plan may need no victims only because it takes idle capacity from an outranked
            # request, which could then starve. Plan again, respecting every start that is ahead.
            plan = _plan_target(state, replace(target, respects=is_ahead), remaining, candidates)
        # With neither victims nor leftovers, there is no preemption to wait for.
        if plan and (plan.victims or may_use_leftovers):
            plans.append(plan)
    return min(plans, key=lambda plan: (-len(plan.placements), len(plan.victims)), default=None)


def _capacity(state: State, target: Target, candidates: Column) -> CapacityTrial:
    trial_class = RolesCapacity if target.demand.roles else CapacityTrial
    return trial_class(state, target, candidates)


def _plan_target(state: State, target: Target, remaining: int, candidates: Column) -> Plan | None:
    """Plan for the fewest members that can start, and then for more of a job array."""
    capacity = _capacity(state, target, candidates)
    if capacity.members_max < min_members(target.option):
        return None
    attempt = partial(_attempt, state, target, capacity, Gangs(state), candidates)
    plan = attempt(min_members(target.option))
    if plan is None or target.option.gang:
        return plan
    larger_plan = _largest(attempt, low=2, high=min(remaining, capacity.members_max))
    return larger_plan or plan


def _largest(attempt: Callable[[int], Plan | None], low: int, high: int) -> Plan | None:
    """Bisect for the most members in `[low, high]` that have a plan, trying `high` first."""
    best = None
    members = high
    while low <= high:
        plan = attempt(members)
        if plan is None:
            high = members - 1
        else:
            best = plan
            low = members + 1
        members = (low + high) // 2
    return best


def _attempt(
    state: State, target: Target, capacity: CapacityTrial, gangs: Gangs, rows: Column, members: int
) -> Plan | None:
    """Plan for exactly `members`, leaving `capacity` as it was.

    All modes are tried within the hourly cap on victims. If the cap got in the way of the fewest
    members that can start, they are tried again without it, or a large request could never start.
    Further members of a job array get no such exception, unless they are CRITICAL.
    """
    is_exempt = may_exceed_hourly_cap(state, target.option)
    may_lift_cap = is_exempt or members <= min_members(target.option)
    for is_capped in (True, False):
        reached_cap = False
        for mode in modes(state, target.option):
            policy = VictimPolicy(state, target.option, target.demand, members, mode)
            trial = Trial(state, target, members, capacity, gangs, policy)
            if trial.quota.exceeds_budget:
                return None
            candidates = policy.candidates(rows)
            allowances = _allowances(state, candidates) if is_capped else {}
            if is_exempt:  # Its candidates include agent types that are already past the cap.
                allowances = {name: max(left, 0) for name, left in allowances.items()}
            selection_class = RolesSelection if target.demand.roles else Selection
            selection = selection_class(trial, policy, candidates, allowances)
            if plan := _select(target, trial, selection):
                others = _substitutes_for_overdue(state, plan, candidates)
                if not len(others):
                    return plan
                trial = Trial(state, target, members, capacity, gangs, policy)
                selection = selection_class(trial, policy, others, allowances)
                return _select(target, trial, selection) or plan
            reached_cap |= selection.reached_cap
        if not (reached_cap and may_lift_cap):
            break
    return None


def _select(target: Target, trial: Trial, selection: Selection) -> Plan | None:
    placements = trial.finish() if selection.run() else None
    victims = trial.remove(trial.victims)  # This restores the capacity and the policy.
    return None if placements is None else Plan(target, placements, victims)


def _substitutes_for_overdue(state: State, plan: Plan, candidates: Column) -> Column:
    """Return the other candidates of no higher grade, if a plan ends work that started while overdue.

    Such work is young, so it looks cheapest. But capacity stood idle to start it, and would again.
    """
    runs = state.queue.overdue_use.runs if state.rules.overdue_victims_last else ()
    # A gang is listed by its first member, without which it can only shrink.
    overdue = [state.allocations.row(first_id) for first_id in runs]
    if not any(row in plan.victims for row in overdue):
        return candidates[:0]
    highest_grade = grades(state, np.array(list(plan.victims))).max()
    others: Column = candidates[~np.isin(candidates, overdue)]
    return others.compress(grades(state, others) <= highest_grade)


def _allowances(state: State, rows: Column) -> dict[int, int]:
    """Return how many more victims each agent type among `rows` may lose this hour, by string ID."""
    cap = state.queue.settings.per_hour
    if not cap:
        return {}
    counts = hourly_victim_counts(state)
    candidates_by_type = np.bincount(column(state, "agent_type").take(rows))
    agent_types = np.flatnonzero(candidates_by_type).tolist()
    return {
        agent_type: cap - counts.get(state.strings.text(agent_type), 0)
        for agent_type in agent_types
    }

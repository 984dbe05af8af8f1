"""Predict a draw, including the starts that would be planned ahead of it.

A draw's unreserved kinds come from the fleet. Before it is granted, the requests that it would overtake
get planned starts. A query cannot record those, so it passes them to the placement instead.
"""

from __future__ import annotations

from raftalloc.core.model.events import Promised, Queued
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.scheduler.backfill import planning
from raftalloc.core.scheduler.feasibility import required_members
from raftalloc.core.scheduler.reservations.draws import draw_rules, fleet_parts, named_draws
from raftalloc.core.scheduler.reservations.draws.sharing import Draw, plan_new_draws
from raftalloc.core.scheduler.reservations.draws.unreserved import DrawPlan
from raftalloc.core.scheduler.reservations.draws.windows import sharing_options
from raftalloc.core.state.queue.plans import build_planned_start
from raftalloc.core.state.root import State


def predict_named(state: State, queued: Queued, *, replaced_id: int = 0) -> DrawPlan | Rejection:
    """Plan a request that names a reservation. The pending request `replaced_id` gets no new plan."""
    plan = named_draws.plan_in_turn(state, queued)
    if isinstance(plan, Rejection):
        return plan
    return _around_new_plans(state, queued, plan, queued.count, replaced_id)


def predict_shared(state: State, queued: Queued, *, is_last_resort: bool) -> Draw | None:
    """Return the first draw of a new request from a shared reservation, if any."""
    draw = next(plan_new_draws(state, queued, queued.count, is_last_resort=is_last_resort), None)
    if draw is None:
        return None
    options = {number: option for number, option, _ in sharing_options(state, queued)}
    option = options[draw.alternative]
    plan = _around_new_plans(state, option, draw.plan, required_members(state, option))
    return Draw(draw.alternative, plan) if isinstance(plan, DrawPlan) else None


def _around_new_plans(
    state: State, queued: Queued, plan: DrawPlan, fewest: int, replaced_id: int = 0
) -> DrawPlan | Rejection:
    if not (plan.unreserved and state.queue.requests and draw_rules.of(state).HAS_FLEET_PARTS):
        return plan
    starts = tuple(
        build_planned_start(event)
        for event in planning.Planner(state, queued, skipped_id=replaced_id).plan_ahead_of(queued)
        if isinstance(event, Promised)
    )
    if not starts:
        return plan
    group = state.reservations.groups[state.reservations.by_id[plan.reservation_ids[0]].group_id]
    result = fleet_parts.plan_mixed(state, group, queued, fewest, len(plan.reservation_ids), starts)
    assert result is not None, "the reserved kinds sufficed for `plan`"
    if isinstance(result, DrawPlan):
        return result
    return fleet_parts.explain_blocked(state, group, queued, result, starts)

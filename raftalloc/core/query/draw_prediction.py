"""Predict a draw, including the starts that would be planned ahead of it.

A draw's unreserved kinds come from the fleet. Before it is granted, the requests that it would overtake
get planned starts. A query cannot record those, so it passes them to the placement instead.
"""

from functools import partial

from raftalloc.core.model.events import Promised, Queued
from raftalloc.core.model.rejections import RESERVATION_EXHAUSTED, Rejection
from raftalloc.core.scheduler.backfill import planning
from raftalloc.core.scheduler.reservations.draws import draw_rules, fleet_parts, named_draws
from raftalloc.core.scheduler.reservations.draws.sharing import Draw, plan_new_draws
from raftalloc.core.scheduler.reservations.draws.unreserved import DrawPlan
from raftalloc.core.state.queue.plans import PlannedStart, build_planned_start
from raftalloc.core.state.root import State


def predict_named(state: State, queued: Queued, *, cancelled_id: int = 0) -> DrawPlan | Rejection:
    """Plan a request that names a reservation, in place of the pending request `cancelled_id`, if any."""
    plan = named_draws.plan_in_turn(state, queued)
    if isinstance(plan, Rejection):
        return plan
    starts = _new_starts(state, queued, plan, cancelled_id)
    if not starts:
        return plan
    group = state.reservations.groups[state.reservations.by_id[plan.reservation_ids[0]].group_id]
    result = fleet_parts.plan_mixed(state, group, queued, queued.count, queued.count, starts)
    if result is None:  # The plans leave it only nodes whose reserved part is too small.
        return Rejection(RESERVATION_EXHAUSTED, "count", str(queued.reservation_id))
    if isinstance(result, DrawPlan):
        return result
    return fleet_parts.explain_blocked(state, group, queued, result, starts)


def predict_shared(state: State, queued: Queued, *, is_last_resort: bool) -> Draw | None:
    """Return the first draw of a new request from a shared reservation, if any."""
    draws = partial(plan_new_draws, state, queued, queued.count, is_last_resort=is_last_resort)
    draw = next(draws(), None)
    if draw and (starts := _new_starts(state, queued, draw.plan)):
        return next(draws(extra_starts=starts), None)
    return draw


def _new_starts(
    state: State, queued: Queued, plan: DrawPlan, cancelled_id: int = 0
) -> tuple[PlannedStart, ...]:
    """Return the starts that would be planned before a draw is granted."""
    if not (plan.unreserved and state.queue.requests and draw_rules.of(state).HAS_FLEET_PARTS):
        return ()
    events = planning.plan_all_lanes_ahead(state, queued, skipped_id=cancelled_id)
    return tuple(build_planned_start(event) for event in events if isinstance(event, Promised))

"""Find the reservation that a blocked request was probably meant to draw from."""

from collections import Counter
from dataclasses import replace
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.events import Queued
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.demand import Demand
from raftalloc.core.query.draw_prediction import predict_named
from raftalloc.core.scheduler.feasibility import compile_request
from raftalloc.core.scheduler.order import pairs
from raftalloc.core.scheduler.reservations.draws import named_draws, sized_draws
from raftalloc.core.scheduler.reservations.draws.unreserved import DrawPlan
from raftalloc.core.state.reservations.access import may_draw
from raftalloc.core.state.root import State

TRIED_MAX: Final = 4


def find_drawable(state: State, queued: Queued) -> int:
    """Return an open reservation of a request's workflow or agent type that would start it now, or 0."""
    terms = queued.terms
    cannot_name_one = queued.requeue or terms.budget or terms.roles or terms.unplaced
    if queued.reservation_id or cannot_name_one or state.recovery.paused_index:
        return 0
    of_workflow = []
    of_type = []
    for group_id, group in work.counted(state.reservations.groups.items(), 3):
        booking = group.first.event
        has_kind = any(kind in group.amounts.reserved for kind, _ in queued.demand)
        if not (
            group.first.open
            and has_kind
            and may_draw(state, booking, queued.principal, queued.agent_type)
        ):
            continue
        if queued.workflow_id and booking.workflow_id == queued.workflow_id:
            of_workflow.append(group_id)
        elif booking.agent_type == queued.agent_type:
            of_type.append(group_id)
    candidates = (sorted(of_workflow) + sorted(of_type))[:TRIED_MAX]
    return next((each for each in candidates if _would_start(state, queued, each)), 0)


def _would_start(state: State, queued: Queued, reservation_id: int) -> bool:
    draw = replace(queued, request_id=state.next_id, reservation_id=reservation_id)
    if draw.terms.gpu_memory_mib:
        draw = sized_draws.fix_share(state, draw)
    if not isinstance(compile_request(state, draw), Demand):
        return False
    draw = named_draws.mark_fleet_need(state, draw)
    # The next request in its bucket takes its place, and may get a plan ahead of the draw.
    cancelled_id = 0 if _has_successor(state, queued) else queued.request_id
    plan = predict_named(state, draw, cancelled_id=cancelled_id)
    if isinstance(plan, Rejection):
        return False
    frees_a_plan = queued.request_id in state.planned_starts.by_id
    return not (frees_a_plan and _has_rival(state, cancelled_id, draw, plan))


def _has_successor(state: State, queued: Queued) -> bool:
    pending = state.queue.requests.get(queued.request_id)
    return pending is not None and len(state.queue.buckets.at(pending.slot).requests) > 1


def _has_rival(state: State, cancelled_id: int, draw: Queued, plan: DrawPlan) -> bool:
    """Return whether another request may take a draw's unreserved kinds once a plan is cancelled.

    It may start on what that plan kept or, if it is ahead, get a plan in its place.
    """
    amounts = state.kinds.columns(draw.demand)
    members = Counter(pair for each in plan.unreserved for pair in each.suppliers.items())
    buckets = state.queue.buckets
    slots = buckets.plannable_slots().nonzero()[0]
    conflicts = np.zeros(len(slots), np.bool_)
    may_start = np.zeros(len(slots), np.bool_)
    for (kind, row), count in work.counted(members.items(), 10 + len(slots) // 100):
        free = state.fleet.matrix.free.item(row, kind)
        needs = buckets.needs(slots, [kind])[:, 0] * buckets.members[slots]
        exceeds_rest = needs > free - count * amounts[kind]
        conflicts |= exceeds_rest
        may_start |= exceeds_rest & (needs <= free)
    heads = buckets.head[slots]
    if (heads[may_start] != cancelled_id).any():
        return True
    rank = pairs.QueueRank(state, draw)
    return any(
        head not in state.planned_starts.by_id and rank.is_behind(state.queue.requests[head])
        for head in work.counted(heads[conflicts].tolist(), 20)
    )

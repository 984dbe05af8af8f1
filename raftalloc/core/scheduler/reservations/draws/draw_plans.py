"""Plan a request that names a reservation, and find the waiting draws that it must not pass.

With the rule `flexible_draws`, kinds that are not reserved come from the fleet, under the
reservation's quota. For example, a request for a GPU and 4 CPUs draws the GPU from a reservation of
GPUs, and takes the CPUs from the same node's free capacity. Those must be free until the window
closes, because a draw can be extended that far. Without the rule, every kind must be reserved.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model import rejections
from raftalloc.core.model.events import Queued
from raftalloc.core.model.gpu_models import requested_kind
from raftalloc.core.model.periods import COST
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quota_spec import NO_QUOTA_SPEC
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.pipeline import place
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.backfill.protected_starts import ProtectedStarts
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.scheduler.model_choices import split_by_model
from raftalloc.core.scheduler.order import ranking
from raftalloc.core.scheduler.rejections import capacity_rejection
from raftalloc.core.scheduler.reservations.draws import from_reservation
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.reservations.access import may_draw
from raftalloc.core.state.reservations.table import Group, Reservation
from raftalloc.core.state.root import State

BLOCKED_MAX: Final = 64
"""Maximum blocked buckets of one group that are examined, which bounds the work of a pass."""


class DrawPlan(NamedTuple):
    """How the members of a request will draw.

    Attributes:
        reserved: The part of a member's demand that the reservation supplies.
        reservation_ids: Each member's reservation within the group.
        unreserved: Each member's placement for the other kinds, or empty if there are none.
    """

    reserved: Demand
    reservation_ids: list[int]
    unreserved: list[Placement]

    def placement(self, state: State, queued: Queued, member: int) -> Placement:
        """Place a member, once the earlier ones have been granted and so have taken their GPUs."""
        queued = replace(queued, reservation_id=self.reservation_ids[member])
        drawn = from_reservation.draw_placement(state, queued, self.reserved)
        if not self.unreserved:
            return drawn
        extra = self.unreserved[member]
        # A part without a node has the node -1. If both have one, it is the same.
        return Placement(
            max(drawn.node, extra.node),
            drawn.suppliers | extra.suppliers,
            drawn.devices or extra.devices,
        )


def split_request(state: State, reserved: Vector, queued: Queued) -> tuple[Queued, Queued | None]:
    """Return the requests for the reserved kinds and for the rest.

    The request stays whole, and the rest is None, unless it has kinds of both sorts and the rule
    `flexible_draws` is on.
    """
    kinds = dict(reserved)
    reserved_part = tuple(pair for pair in queued.demand if pair[0] in kinds)
    rest = tuple(pair for pair in queued.demand if pair[0] not in kinds)
    if not (state.rules.flexible_draws and reserved_part and rest):
        return queued, None
    return replace(queued, demand=reserved_part), replace(queued, demand=rest)


def largest_amounts(group: Group) -> Vector:
    """Return the most that one node of a reservation has of each kind."""
    return tuple((kind, int(by_node.max())) for kind, by_node in group.amounts.reserved.items())


def plan_draw(state: State, queued: Queued) -> DrawPlan | Rejection:
    """Plan all members of a request whose kinds are registered, regardless of waiting requests."""
    subject = str(queued.reservation_id)
    group = state.reservations.find_group(queued.reservation_id)
    if group is None:
        # The ID may name a template: a recurring or conditional reservation with no booked window.
        is_unbooked = queued.reservation_id in state.templates.by_id
        code = rejections.RESERVATION_NOT_OPEN if is_unbooked else rejections.UNKNOWN_RESERVATION
        return Rejection(code, "reservation_id", subject)
    if not may_draw(state, group.first.event, queued.principal, queued.agent_type):
        return Rejection(rejections.WRONG_OWNER, "reservation_id", f"reservation {subject}")
    reserved_request, unreserved_request = split_request(state, largest_amounts(group), queued)
    reserved = compile_pending(state, reserved_request)
    ids = from_reservation.plan_reserved(state, group, reserved_request, reserved)
    if isinstance(ids, Rejection):
        return ids
    if unreserved_request is None:
        return DrawPlan(reserved, ids, [])
    unreserved = compile_pending(state, unreserved_request)
    if len(group.by_id) > 1 and reserved.node_parts and unreserved.node_parts:
        # Prefer the reserved nodes that also have room for the unreserved kinds.
        roomier_ids = from_reservation.plan_reserved(
            state, group, reserved_request, reserved, _room(state, unreserved)
        )
        ids = ids if isinstance(roomier_ids, Rejection) else roomier_ids
    payer = group.first.event.agent_type
    if rejection := check_bypassed_quotas(state, payer, unreserved_request):
        return rejection
    choices = split_by_model(state, replace(unreserved_request, agent_type=payer), unreserved)
    failures = []
    for extra in [choice for _, choice in choices] or [unreserved]:
        rejection = _check_quota(state, group.first, queued, extra)
        plan = rejection or place_unreserved(state, queued, DrawPlan(reserved, ids, []), extra)
        if isinstance(plan, DrawPlan):
            return plan
        failures.append(plan)
    return next((each for each in failures if each.code == rejections.QUOTA_EXCEEDED), failures[0])


def _room(state: State, demand: Demand) -> Column:
    """Count the members whose node amounts are free on each fleet row."""
    by_kind = state.fleet.matrix.free[:, demand.node_kinds] // demand.node_amounts
    room: Column = by_kind.min(axis=1)
    return room


def check_bypassed_quotas(state: State, payer: str, unreserved: Queued) -> Rejection | None:
    """Reject unreserved kinds that would escape the limits or budgets of the request's own tenant.

    They are charged to `payer`, the reservation's agent type, and so bypass every quota of the
    tenant that is not also above the payer.
    """
    quotas = state.quotas
    for row in quotas.chain(quotas.row(unreserved.tenant)):
        if quotas.in_subtree(quotas.charged_row(payer), row):
            break  # This quota and its ancestors are charged anyway.
        spec = quotas.specs.get(row, NO_QUOTA_SPEC)
        if spec.soft:
            continue  # Its limits may be exceeded anyway.
        # A kind is rejected if any limit or budget covers it. A `COST` budget covers all kinds.
        budgeted = [budget.kind for budget in spec.budgets + spec.workflow_budgets]
        limited = [state.kinds.names[column] for column in quotas.effective_limits(row)]
        limited += dict(spec.borrowing + spec.agent_limits)
        covered = [*map(requested_kind, limited), *budgeted]
        for kind, _ in unreserved.demand:
            if kind in covered or COST in budgeted:
                return Rejection(rejections.UNSATISFIABLE, "reservation", kind)
    return None


def _check_quota(
    state: State, reservation: Reservation, queued: Queued, extra: Demand
) -> Rejection | None:
    """Check the payer's limits for the unreserved kinds (`extra`), then counts and budgets for all.

    The charge has no priority, which rules out a burst above a limit: nothing could end a draw's
    burst.
    """
    booking = reservation.event
    count = queued.count
    charge = checks.Charge(
        queued.agent_type, queued.agent_id, extra.parts, count, booking.end_ms, tenant=queued.tenant
    )
    chain = list(state.quotas.chain(state.quotas.row(booking.agent_type)))
    shortfall = next(checks.exceeded_rules(state, charge, chain, checks.AMOUNT_RULES), None)
    if shortfall is not None:
        return checks.to_rejection(state, shortfall)
    whole = compile_pending(state, queued)
    return from_reservation.check_draw_quota(state, reservation, queued, whole, count)


def place_unreserved(
    state: State, queued: Queued, plan: DrawPlan, extra: Demand
) -> DrawPlan | Rejection:
    """Add the unreserved kinds to a plan. A member's node resources all come from one node."""
    capacity = FreeCapacity(state).copy()
    # The unreserved kinds must not delay the planned starts of pending requests.
    capacity.planned_starts = ProtectedStarts(state, queued)
    if plan.reserved.node_parts:  # The node is already chosen, so drop the rules that choose one.
        extra = replace(extra, spec=replace(extra.spec, spread=(), affinity=()), throttleable=False)
    placements = []
    for reservation_id in work.counted(plan.reservation_ids):
        booking = state.reservations.by_id[reservation_id].event
        nodes = None  # A mask of the allowed fleet rows, or None for any.
        if plan.reserved.node_parts:
            nodes = np.arange(len(capacity.free)) == state.fleet.row(booking.node_id)
        placement = place(state, capacity, extra, booking.end_ms, nodes)
        if placement is None:
            return capacity_rejection(state, extra, len(plan.reservation_ids), nodes)
        capacity.take(extra, placement)
        placements.append(placement)
    return plan._replace(unreserved=placements)


# Waiting draws


def next_members(queued: Queued) -> Queued:
    """Return the part of a waiting request that starts at once: a gang, or else one member."""
    return queued if queued.gang else replace(queued, count=1)


def rank(state: State, queued: Queued) -> tuple[int, int]:
    """Return a sort key that puts the highest priority class first, then the oldest request."""
    pending = state.queue.requests.get(queued.request_id)
    return -ranking.priority_class(state, queued.priority, pending), queued.request_id


def waiting_heads(state: State, group: Group) -> Iterator[PendingRequest]:
    """Yield the first request of each bucket that waits for a group, under any of its IDs.

    A request may name the group's template or any of its reservations.
    """
    buckets = state.queue.buckets
    for reservation_id in work.counted((group.first.event.template_id, *group.by_id), 1):
        # A template's ID resolves to one occurrence, which may be another group.
        if (
            reservation_id in buckets.draws
            and state.reservations.find_group(reservation_id) is group
        ):
            slots = work.counted(buckets.draws[reservation_id], 3)
            yield from (state.queue.requests[buckets.at(slot).head] for slot in slots)


def needs_more_capacity(state: State, group: Group, queued: Queued, rejection: Rejection) -> bool:
    """Return whether a waiting draw lacks only reserved capacity that other draws will return.

    That holds if it would fit were nothing drawn. Only such a request keeps capacity from later ones.
    """
    if rejection.code != rejections.RESERVATION_EXHAUSTED:
        return False
    reserved_request, _ = split_request(state, largest_amounts(group), next_members(queued))
    demand = compile_pending(state, reserved_request)
    ids = from_reservation.assign_members(
        state, group, reserved_request, demand, reserved_request.count, if_undrawn=True
    )
    return len(ids) == reserved_request.count


def named_draw_ahead(state: State, group: Group, queued: Queued) -> int:
    """Return the ID of a waiting draw that ranks ahead and needs what remains of a group, or 0."""
    if not state.queue.buckets.draws:
        return 0
    own_rank = rank(state, queued)
    ranks = sorted(rank(state, head.queued) for head in waiting_heads(state, group))
    for head_rank in ranks[:BLOCKED_MAX]:
        if head_rank >= own_rank:
            break
        _, request_id = head_rank
        ahead = state.queue.requests[request_id].queued
        plan = plan_draw(state, next_members(ahead))
        if isinstance(plan, Rejection) and needs_more_capacity(state, group, ahead, plan):
            return request_id
    return 0

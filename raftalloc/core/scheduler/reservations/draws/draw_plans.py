"""Plan a request that names a reservation, and find the waiting draws that it must not pass."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.events import Queued
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.scheduler.backfill.forecast import ReleaseForecast
from raftalloc.core.scheduler.backfill.start_search import known_start
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.scheduler.order.classes import priority_class
from raftalloc.core.scheduler.reservations.draws import (
    draw_rules,
    fleet_parts,
    from_reservation,
    overruns,
    rules4,
    windows,
)
from raftalloc.core.scheduler.reservations.draws.unreserved import (
    DrawPlan,
    check_bypassed_quotas,
    largest_amounts,
    split_request,
)
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.reservations.access import may_draw
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State

BLOCKED_MAX: Final = 64
"""Maximum blocked buckets of one group that are examined, which bounds the work of a pass."""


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
    if later := windows.find_later_window(state, group, queued):
        window = tuple(zip(("start_ms", "end_ms"), later, strict=True))
        return Rejection(rejections.RESERVATION_NOT_OPEN, "reservation_id", subject, window)
    reserved_request, unreserved_request = split_request(state, largest_amounts(group), queued)
    reserved = compile_pending(state, reserved_request)
    ids = from_reservation.plan_reserved(state, group, reserved_request, reserved)
    if isinstance(ids, Rejection):
        return ids
    if unreserved_request is None:
        return DrawPlan(reserved, ids, [])
    if rejection := check_bypassed_quotas(state, group.first.event.agent_type, unreserved_request):
        return rejection
    if draw_rules.of(state).HAS_FLEET_PARTS:
        return _add_fleet_part(state, group, queued)
    parts = reserved_request, unreserved_request
    return rules4.add_unreserved(state, group, queued, DrawPlan(reserved, ids, []), parts)


def _add_fleet_part(state: State, group: Group, queued: Queued) -> DrawPlan | Rejection:
    """Plan a draw with unreserved kinds, whose reserved amounts are known to remain."""
    count = queued.count
    whole = compile_pending(state, queued)
    if rejection := from_reservation.check_draw_quota(state, group.first, queued, whole, count):
        return rejection
    plan = fleet_parts.plan_mixed(state, group, queued, count, count)
    if plan is None:  # The check of a single node ignores gang layouts and topology rules.
        reserved, _ = split_request(state, largest_amounts(group), replace(queued, count=1))
        demand = compile_pending(state, reserved)
        possible = len(from_reservation.assign_members(state, group, reserved, demand, count))
        numbers = ("members", count), ("members_possible", possible)
        subject = str(queued.reservation_id)
        return Rejection(rejections.RESERVATION_EXHAUSTED, "count", subject, numbers)
    if isinstance(plan, DrawPlan):
        return plan
    return fleet_parts.explain_blocked(state, group, queued, plan)


# Waiting draws


def next_members(queued: Queued) -> Queued:
    """Return the part of a waiting request that starts at once: a gang, or else one member."""
    return queued if queued.gang else replace(queued, count=1)


def rank(state: State, queued: Queued) -> tuple[int, int]:
    """Return a sort key that puts the highest priority class first, then the oldest request."""
    pending = state.queue.requests.get(queued.request_id)
    return -priority_class(state, queued.priority, pending), queued.request_id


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
            yield from filter(
                None, (windows.first_for_window(state, group, slot) for slot in slots)
            )


def needs_more_capacity(state: State, group: Group, queued: Queued, rejection: Rejection) -> bool:
    """Return whether a waiting draw lacks only reserved capacity that other draws will return.

    That holds if it would fit were nothing drawn. Only such a request keeps capacity from later ones.
    """
    is_overrun = rejection.code == rejections.QUOTA_EXCEEDED and overruns.find_shortfalls(
        state, group, queued, next_members(queued).count
    )
    if not (is_overrun or rejection.code == rejections.RESERVATION_EXHAUSTED):
        return False
    reserved_request, _ = split_request(state, largest_amounts(group), next_members(queued))
    demand = compile_pending(state, reserved_request)
    ids = from_reservation.assign_members(
        state, group, reserved_request, demand, reserved_request.count, if_undrawn=True
    )
    return len(ids) == reserved_request.count


def lacks_reserved_kinds(state: State, group: Group, queued: Queued) -> bool:
    """Return `needs_more_capacity` of a waiting draw, without placing its unreserved kinds."""
    members = next_members(queued)
    if queued.needs_fleet:
        members, _ = split_request(state, largest_amounts(group), members)
    plan = plan_draw(state, members)
    return isinstance(plan, Rejection) and needs_more_capacity(state, group, queued, plan)


def leaves_too_little(state: State, group: Group, ahead: Queued, later: Queued) -> bool:
    """Return whether a later draw would take reserved amounts that a request ahead of it needs.

    One with a plan never does: that may be what the request ahead waits behind.
    """
    if later.request_id in state.planned_starts.by_id:
        return False
    taken = dict(later.total(later.count if later.gang else 1))
    return any(
        kind in group.amounts.remaining
        and kind in taken
        and group.amounts.remaining[kind].sum() < amount + taken[kind]
        for kind, amount in ahead.total(ahead.count if ahead.gang else 1)
    )


def expects_fleet_kinds(state: State, pending: PendingRequest) -> bool:
    """Return whether a draw that lacks only unreserved kinds has a plan, or a known time to get them."""
    queued = pending.queued
    return (
        queued.request_id in state.planned_starts.by_id
        or fleet_parts.can_start(state, queued)
        or known_start(ReleaseForecast(state), pending, ()) is not None
    )


def keeps_from(state: State, group: Group, ahead: PendingRequest, later: Queued) -> bool:
    """Return whether a named draw that waits for the fleet keeps its reserved kinds from a later draw."""
    return (
        ahead.queued.needs_fleet
        and leaves_too_little(state, group, ahead.queued, later)
        and expects_fleet_kinds(state, ahead)
    )


def named_draw_ahead(state: State, group: Group, queued: Queued) -> int:
    """Return the ID of a waiting draw that ranks ahead and needs what remains of a group, or 0."""
    if not state.queue.buckets.draws or draw_rules.of(state).has_claim(state, queued):
        return 0
    own_rank = rank(state, queued)
    ranks = sorted(rank(state, head.queued) for head in waiting_heads(state, group))
    for head_rank in ranks[:BLOCKED_MAX]:
        if head_rank >= own_rank:
            break
        _, request_id = head_rank
        ahead = state.queue.requests[request_id].queued
        if lacks_reserved_kinds(state, group, ahead):
            return request_id
        if keeps_from(state, group, state.queue.requests[request_id], queued):
            return request_id
    return 0

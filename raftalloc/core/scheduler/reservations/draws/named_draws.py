"""Grant the requests that name a reservation, at once or after a wait.

Waiting draws start by priority class and then in arrival order. One that lacks reserved capacity
keeps it from those behind, so that small draws cannot starve a large one.

A reservation may also have sharers, whose requests draw without naming it. `sharing` serves those,
and a sharer's request that names it must wait for its turn among them.

A waiting draw that `needs_fleet` competes for its unreserved kinds with the whole queue (see
`fleet_parts`). So it starts in `start_pending`, which admission calls at its turn.
"""

import heapq
from collections.abc import Generator, Iterator
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.events import (
    RESERVATION_ENDED,
    Event,
    Queued,
    ReservationDefined,
    Withdrawn,
)
from raftalloc.core.model.rejections import HELD_FOR, NO_CAPACITY, NUMBER_MAX, Rejection
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.scheduler.admission import ADMITTED_MAX
from raftalloc.core.scheduler.backfill import planning
from raftalloc.core.scheduler.feasibility import check_satisfiable, compile_pending
from raftalloc.core.scheduler.grants import build_grant, check_agent_type
from raftalloc.core.scheduler.reservations.draws import (
    draw_plans,
    draw_rules,
    fleet_parts,
    sharing,
    unreserved,
    windows,
)
from raftalloc.core.scheduler.reservations.draws.draw_plans import next_members, rank
from raftalloc.core.scheduler.reservations.draws.unreserved import DrawPlan
from raftalloc.core.scheduler.starting import start_members
from raftalloc.core.state.queue.buckets import DRAW
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.reservations.access import may_draw
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State


def plan_in_turn(state: State, queued: Queued) -> DrawPlan | Rejection:
    """Plan a draw, unless the capacity is kept for a waiting request that ranks ahead.

    That may be a sharer's request or another named draw. The rejection then gives its ID.
    """
    plan = _plan_among_sharers(state, queued)
    if isinstance(plan, Rejection):
        return plan
    reservation = state.reservations.by_id[plan.reservation_ids[0]]
    group = state.reservations.groups[reservation.group_id]
    ahead = draw_plans.named_draw_ahead(state, group, queued)
    return Rejection(NO_CAPACITY, HELD_FOR, "", (("request", ahead),)) if ahead else plan


def _plan_among_sharers(state: State, queued: Queued) -> DrawPlan | Rejection:
    """Plan a draw, unless a shared reservation keeps the capacity for another quota's request."""
    plan = draw_plans.plan_draw(state, queued)
    if isinstance(plan, Rejection):
        return plan
    reservation = state.reservations.by_id[plan.reservation_ids[0]]
    return sharing.check_turn(state, reservation, queued) or plan


def mark_fleet_need(state: State, queued: Queued) -> Queued:
    """Set `needs_fleet` on a new request if it has kinds that its reservation lacks."""
    needs_fleet = draw_rules.of(state).needs_fleet(state, queued)
    return replace(queued, needs_fleet=True) if needs_fleet else queued


def start_new(state: State, queued: Queued) -> Generator[Event, None, Rejection | None]:
    """Grant all members of a new request, or none."""
    return (yield from _start(state, queued, queued, started=0, waited_ms=0))


def start_pending(state: State, pending: PendingRequest) -> Generator[Event, None, int]:
    """Grant the next start of a waiting draw that `needs_fleet`. Return the members started."""
    queued = pending.queued
    if not fleet_parts.can_start(state, queued):  # This saves building a rejection.
        return 0
    members = next_members(queued)
    waited_ms = state.now_ms - pending.queued_ms
    rejection = yield from _start(state, queued, members, pending.started, waited_ms)
    return 0 if rejection else members.count


def _start(
    state: State, queued: Queued, members: Queued, started: int, waited_ms: int
) -> Generator[Event, None, Rejection | None]:
    """Grant all or none of `members`, the part of a request that starts at once."""
    plan = plan_in_turn(state, members)
    if isinstance(plan, DrawPlan) and plan.unreserved and state.queue.requests:
        # The unreserved kinds come from the fleet, where they may overtake pending requests. Give those
        # their planned starts first, and then plan the draw again around them.
        yield from planning.plan_all_lanes_ahead(state, queued)
        plan = plan_in_turn(state, members)
    if isinstance(plan, DrawPlan):
        yield from _grant(state, queued, plan, started, waited_ms)
        return None
    if fallback := find_fallback(state, members):
        run = replace(fallback[0], count=queued.count)
        demand = compile_pending(state, run)
        total, _ = yield from start_members(state, run, demand, started, waited_ms, limit=1)
        if total > started:
            return None
    return plan


def find_fallback(state: State, members: Queued) -> tuple[Queued, Placement] | None:
    """Return `fleet_parts.find_fallback`. An array has none, because its members would start one by one."""
    group = state.reservations.find_group(members.reservation_id)
    if group is None or (members.count > 1 and not members.gang):
        return None
    return fleet_parts.find_fallback(state, group, members)


def check_waitable(state: State, queued: Queued) -> Rejection | None:
    """Return a rejection if a draw could not start even in an open and unused window."""
    subject = str(queued.reservation_id)
    booking = state.find_reservation(queued.reservation_id)
    if booking is None:
        return Rejection(rejections.UNKNOWN_RESERVATION, "reservation_id", subject)
    if not may_draw(state, booking, queued.principal, queued.agent_type):
        return Rejection(rejections.WRONG_OWNER, "reservation_id", f"reservation {subject}")
    # Find the amounts per node, and the number of nodes.
    if isinstance(booking, ReservationDefined):  # A template.
        reserved = booking.demand
        # A template for all nodes has no count yet, so allow a node for each member.
        nodes = booking.nodes if booking.nodes > 0 else queued.count
    else:
        group = state.reservations.groups[booking.group_id or booking.reservation_id]
        reserved = unreserved.largest_amounts(group)
        nodes = len(group.by_id)
    reserved_request, unreserved_request = unreserved.split_request(
        state, reserved, next_members(queued)
    )
    # A template for whole nodes has no amounts until it is booked.
    if reserved and (rejection := _check_size(reserved_request, dict(reserved), nodes, subject)):
        return rejection
    if rejection := check_agent_type(state, queued.agent_type):
        return rejection
    if unreserved_request is None:
        return None
    if rejection := unreserved.check_bypassed_quotas(state, booking.agent_type, unreserved_request):
        return rejection
    # The reservation's quota pays for the unreserved kinds, so they must fit within its limits.
    charged = replace(unreserved_request, agent_type=booking.agent_type)
    return check_satisfiable(state, charged, compile_pending(state, unreserved_request))


def _check_size(
    request: Queued, reserved_per_node: dict[str, int], nodes: int, subject: str
) -> Rejection | None:
    """Return a rejection if a request exceeds the full amounts of a reservation of `nodes` nodes."""
    # Even with the members spread evenly, some node must take this many.
    members_per_node = -(-request.count // nodes)  # Rounded up.
    for kind, amount in request.demand:
        needed = amount * members_per_node
        size = reserved_per_node.get(kind, 0)
        if needed > size:
            numbers = ((f"asked.{kind}", min(needed, NUMBER_MAX)), (f"limit.{kind}", size))
            return Rejection(rejections.RESERVATION_EXHAUSTED, "resources", subject, numbers)
    return None


def serve_reservations(state: State) -> Iterator[Event]:
    """Serve the requests that name a reservation, then those that share one.

    Each of the two stops at about `ADMITTED_MAX` grants. It then leaves `has_sharing_changed` set, the
    flag that makes `settle` call this function, so that a later call continues.
    """
    grants_left = ADMITTED_MAX
    if draw_rules.of(state).HAS_FLEET_PARTS:
        # This starts an admission pass, for the draws that need the fleet.
        state.freed.granted = True
    # The open groups that requests wait for. Several reservation IDs can name the same group.
    groups = {}
    for reservation_id in work.counted(sorted(state.queue.buckets.draws), 5):
        group = state.reservations.find_group(reservation_id)
        if group is None and reservation_id not in state.templates.by_id:
            yield from _withdraw(state, reservation_id)
        elif group is not None and group.first.open and group.first.until_ms > state.now_ms:
            groups[group.first.group_id] = group
    for group in groups.values():
        grants_left -= yield from _serve(state, group, grants_left)
        if grants_left <= 0:
            return
    last_token = state.token
    if state.reservations.shared:
        yield from sharing.serve_pending(state)
    else:
        state.reservations.has_sharing_changed = False
    # A sharer's request that has started no longer keeps capacity from the named draws behind it, so
    # ask for another call.
    has_granted = state.token != last_token  # Every grant takes a new fencing token.
    if groups and has_granted:
        state.reservations.has_sharing_changed = True


def _serve(state: State, group: Group, most: int) -> Generator[Event, None, int]:
    """Grant a group's waiting draws in order, until `most` have started. Return the count."""
    queue = state.queue
    if queue.buckets.needs_fleet[queue.buckets.status == DRAW].all():
        return 0
    granted = 0
    passed: list[PendingRequest] = []
    # The first request of each queue bucket, as `(-priority class, request ID)`.
    heads = sorted(rank(state, head.queued) for head in draw_plans.waiting_heads(state, group))
    while heads and granted < most and len(passed) < draw_plans.BLOCKED_MAX:
        work.spend()
        _, request_id = heapq.heappop(heads)  # A sorted list is a valid heap.
        pending = queue.requests[request_id]
        queued = pending.queued
        bucket = queue.buckets.at(pending.slot)
        if queued.needs_fleet:
            if draw_plans.lacks_reserved_kinds(state, group, queued):
                break
            passed.append(pending)
            continue
        plan = _plan_among_sharers(state, next_members(queued))
        if isinstance(plan, Rejection) and draw_plans.needs_more_capacity(
            state, group, queued, plan
        ):
            break  # The remaining capacity is kept for this draw.
        if isinstance(plan, Rejection) or any(
            draw_plans.keeps_from(state, group, ahead, queued) for ahead in passed
        ):
            passed.append(pending)  # It waits for something else, so other buckets may pass.
            continue
        yield from _grant(state, queued, plan, pending.started, state.now_ms - pending.queued_ms)
        granted += len(plan.reservation_ids)
        # The grant has been applied. The bucket's head is now the next request, or the rest of this one.
        if bucket.requests and (head := windows.first_for_window(state, group, bucket.slot)):
            heapq.heappush(heads, rank(state, head.queued))
    return granted


def _withdraw(state: State, reservation_id: int) -> Iterator[Withdrawn]:
    """Withdraw the requests that wait for a reservation which no longer exists."""
    buckets = map(state.queue.buckets.at, state.queue.buckets.draws[reservation_id])
    request_ids = [request_id for bucket in buckets for request_id in bucket.requests]
    for request_id in sorted(request_ids):
        pending = state.queue.requests[request_id]
        owner = pending.queued.agent_id, pending.queued.workflow_id
        yield Withdrawn(request_id, RESERVATION_ENDED, pending.remaining, *owner)


def _grant(
    state: State, queued: Queued, plan: DrawPlan, started: int, waited_ms: int
) -> Iterator[Event]:
    """Grant the planned members, numbering them after the `started` ones of the same request."""
    for member, reservation_id in enumerate(plan.reservation_ids):
        drawing = replace(queued, reservation_id=reservation_id)
        placement = plan.placement(state, queued, member)
        yield build_grant(state, drawing, placement, started + member, waited_ms)

"""Serve requests from the open reservations that are shared with their quotas.

A sharer's requests need not name the reservation: they try it before the rest of the fleet, taking
the one that ends soonest first. A request with a duration draws only if it ends within the window.

`plan_new_draws` serves a request on arrival, and `serve_pending` serves the queue. In both,
`sharing_order` decides whose turn it is.

A waiting request that does not fit yet can keep capacity: others are refused what remains of the
reservation, so that it accumulates until the request fits. Nothing is stored for this. Each draw
instead looks for such a request, of either type:

    _sharer_request_ahead   a sharer's request that ranks ahead, and is overdue or has lower shares
    named_draw_ahead        a request that names the reservation and ranks ahead

`serve_pending` needs only the second, because `Turns` already visits the sharers' requests in order.

With the rule `ordinary_draws`, a request may also have unreserved kinds (see `fleet_parts`). It competes for
those with the whole queue, so it starts in `start_pending`, which admission calls at its turn.

The members of a gang start together, from one reservation group, and an elastic gang may start with
fewer. Those of an array start independently.
"""

from bisect import bisect_left
from collections.abc import Generator, Iterator
from dataclasses import replace
from typing import NamedTuple

from raftalloc.core import work
from raftalloc.core.model.events import GANG_REDUCED, Event, Queued, Withdrawn
from raftalloc.core.model.rejections import HELD_FOR, NO_CAPACITY, Rejection
from raftalloc.core.placement.demand import Demand
from raftalloc.core.scheduler.admission import ADMITTED_MAX
from raftalloc.core.scheduler.backfill import planning
from raftalloc.core.scheduler.feasibility import (
    check_satisfiable,
    compile_pending,
    required_members,
)
from raftalloc.core.scheduler.grants import build_grant
from raftalloc.core.scheduler.reservations.draws import draw_rules, fleet_parts
from raftalloc.core.scheduler.reservations.draws.draw_plans import (
    expects_fleet_kinds,
    leaves_too_little,
    named_draw_ahead,
)
from raftalloc.core.scheduler.reservations.draws.from_reservation import (
    assign_members,
    check_draw_quota,
)
from raftalloc.core.scheduler.reservations.draws.sharing_order import Turns, WaitingSharers
from raftalloc.core.scheduler.reservations.draws.unreserved import (
    DrawPlan,
    check_bypassed_quotas,
    largest_amounts,
    split_request,
)
from raftalloc.core.scheduler.reservations.draws.windows import (
    Option,
    ends_in_time,
    shared_groups,
    sharing_options,
)
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.reservations.table import DISTANT_MS, Group, Reservation
from raftalloc.core.state.root import State


class Draw(NamedTuple):
    """A planned draw: the option's number (0 for the primary), and how its members draw."""

    alternative: int
    plan: DrawPlan

    @property
    def members(self) -> int:
        return len(self.plan.reservation_ids)


def plan_new_draws(
    state: State,
    queued: Queued,
    members: int,
    *,
    is_last_resort: bool,
    extra_starts: tuple[PlannedStart, ...] = (),
) -> Iterator[Draw]:
    """Plan up to `members` of a request that has just arrived, lazily and one group at a time.

    The caller tries this before the rest of the fleet, and again with `is_last_resort` if the fleet has
    no room. Only then is an elastic gang reduced, or a request without a duration given a window that
    closes within `DISTANT_MS`. `extra_starts` are plans to respect in addition to those in the state.
    """
    options = sharing_options(state, queued)
    waiting: WaitingSharers | None = None  # Built on first use, because it scans the queue.
    for group in shared_groups(
        state, state.reservations.shared, state.tenant_names(queued.agent_type)
    ):
        is_closing = group.first.until_ms < state.now_ms + DISTANT_MS and not queued.duration_ms
        if is_closing and not is_last_resort:
            continue
        draw = _plan(state, group, options, members, extra_starts)
        if draw is None:
            continue
        left = members - draw.members
        if queued.gang and left and not is_last_resort:
            continue
        waiting = waiting or WaitingSharers(state)
        if _sharer_request_ahead(state, group, waiting, queued):
            continue
        if named_draw_ahead(state, group, queued):
            continue
        yield draw
        members = left
        if queued.gang or not members:
            return


def draw_new(
    state: State, queued: Queued, started: int, *, is_last_resort: bool = False
) -> Generator[Event, None, int]:
    """Grant a new request what shared reservations can supply.

    Return how many of its members have started, including the `started` ones from before.
    """
    has_planned_ahead = False
    draws = plan_new_draws(state, queued, queued.count - started, is_last_resort=is_last_resort)
    while draw := next(draws, None):
        if draw.plan.unreserved and state.queue.requests and not has_planned_ahead:
            # The unreserved kinds may overtake pending requests. Plan their starts, and try again.
            yield from planning.plan_all_lanes_ahead(state, queued)
            has_planned_ahead = True
            members = queued.count - started
            draws = plan_new_draws(state, queued, members, is_last_resort=is_last_resort)
            continue
        yield from _grant(state, queued, draw, started, waited_ms=0)
        started += draw.members
    return started


def start_pending(
    state: State, group: Group, pending: PendingRequest
) -> Generator[Event, None, int]:
    """Grant the next start of a sharer's request that has unreserved kinds. Return the members started."""
    queued = pending.queued
    draw = _plan_in_turn(state, group, queued)
    if draw and (plan_events := planning.plan_all_lanes_ahead(state, queued)):
        yield from plan_events
        draw = _plan_in_turn(state, group, queued)
    if draw is None:
        return 0
    yield from _grant_pending(state, pending, draw)
    return draw.members


def _plan_in_turn(state: State, group: Group, queued: Queued) -> Draw | None:
    options = [each for each in sharing_options(state, queued) if _is_mixed(state, group, each[1])]
    draw = _plan(state, group, options, queued.count if queued.gang else 1)
    if draw is None or named_draw_ahead(state, group, queued):
        return None
    return None if _sharer_request_ahead(state, group, WaitingSharers(state), queued) else draw


def check_turn(state: State, reservation: Reservation, queued: Queued) -> Rejection | None:
    """Return a rejection if a sharer asks for capacity that is kept for a waiting request."""
    shared_with = reservation.event.shared_with
    if not shared_with:
        return None
    if not any(name in shared_with for name in state.tenant_names(queued.agent_type)):
        return None
    group = state.reservations.groups[reservation.group_id]
    request_id = _sharer_request_ahead(state, group, WaitingSharers(state), queued)
    return Rejection(NO_CAPACITY, HELD_FOR, "", (("request", request_id),)) if request_id else None


def serve_pending(state: State) -> Generator[Event]:
    """Offer each shared reservation to its sharers' pending requests, up to `ADMITTED_MAX`."""
    granted = 0
    waiting = WaitingSharers(state)
    for group in shared_groups(state, state.reservations.shared, waiting.types_by_sharer):
        if not waiting.may_fit(group):
            continue
        turns = Turns(state, group, waiting)
        has_passed_mixed = False
        while group.amounts.may_fit(waiting.smallest(group)) and (pending := turns.first()):
            if granted >= ADMITTED_MAX:
                return  # `has_sharing_changed` stays set, so a later call continues.
            queued = pending.queued
            options = sharing_options(state, queued)
            # An array gets one member per turn, because each draw changes the shares.
            reserved_only = [each for each in options if not _is_mixed(state, group, each[1])]
            draw = _plan(state, group, reserved_only, queued.count if queued.gang else 1)
            if draw is None and _lacks_only_fleet(state, group, queued):
                # It takes a search to learn whether it keeps capacity, so wait until that matters.
                has_passed_mixed = True
                turns.skip(keeps_capacity=False)
                continue
            if (
                draw is None
                or named_draw_ahead(state, group, queued)
                or (has_passed_mixed and _sharer_request_ahead(state, group, waiting, queued))
            ):
                turns.skip(keeps_capacity=_keeps_capacity(state, group, pending))
                continue
            yield from _grant_pending(state, pending, draw)
            turns.on_served(draw.plan.reserved.requested_parts, draw.members)
            granted += draw.members
    state.reservations.has_sharing_changed = False


def find_suitable(state: State, queued: Queued) -> Group | None:
    """Return an open or upcoming shared reservation that could serve a request if it were unused."""
    reservations = state.reservations
    if not (reservations.shared or reservations.shared_later):
        return None
    quotas = state.tenant_names(queued.agent_type)
    options = sharing_options(state, queued)
    groups = (
        *shared_groups(state, reservations.shared, quotas),
        *shared_groups(state, reservations.shared_later, quotas),
    )
    return next(
        (group for group in groups if _fits_if_undrawn(state, group, options, ignore_quota=True)),
        None,
    )


def _is_mixed(state: State, group: Group, option: Queued) -> bool:
    """Return whether an option would draw some kinds from a group, and take others from the fleet."""
    drawn = draw_rules.of(state).drawn_kinds(state, group.amounts.reserved)
    drawn_count = sum(kind in drawn for kind, _ in option.demand)
    return 0 < drawn_count < len(option.demand)


def _plan(
    state: State,
    group: Group,
    options: list[Option],
    members: int,
    extra_starts: tuple[PlannedStart, ...] = (),
) -> Draw | None:
    """Plan as many of `members` as fit and quotas allow, using the first option that works."""
    for number, option, demand in work.counted(options, 2):
        if ends_in_time(state, group, option):
            if _is_mixed(state, group, option):
                plan = _plan_mixed(state, group, option, demand, members, extra_starts)
            else:
                plan = _plan_reserved(state, group, option, demand, members)
            if plan:
                return Draw(number, plan)
    return None


def _plan_reserved(
    state: State, group: Group, option: Queued, demand: Demand, members: int
) -> DrawPlan | None:
    if not group.amounts.may_fit(demand.resources):
        return None
    ids = assign_members(state, group, option, demand, members)
    allowed = _count_within_quota(state, group, option, demand, len(ids))
    if allowed < required_members(state, option):
        return None
    if allowed < len(ids):  # Fewer members may need another layout.
        ids = assign_members(state, group, option, demand, allowed)
    return DrawPlan(demand, ids, []) if len(ids) >= required_members(state, option) else None


def _plan_mixed(
    state: State,
    group: Group,
    option: Queued,
    demand: Demand,
    members: int,
    extra_starts: tuple[PlannedStart, ...],
) -> DrawPlan | None:
    reserved, rest = split_request(state, largest_amounts(group), option)
    if rest is None or not group.amounts.may_fit(reserved.demand):
        return None
    if check_bypassed_quotas(state, group.first.event.agent_type, rest):
        return None
    fewest = required_members(state, option)
    allowed = _count_within_quota(state, group, option, demand, members)
    if allowed < fewest:
        return None
    plan = fleet_parts.plan_mixed(state, group, option, fewest, allowed, extra_starts)
    return plan if isinstance(plan, DrawPlan) else None


def _count_within_quota(
    state: State, group: Group, option: Queued, demand: Demand, members: int
) -> int:
    """Return how many of `members` the quota rules allow to draw."""

    def is_blocked(count: int) -> bool:
        return check_draw_quota(state, group.first, option, demand, count) is not None

    # The range starts at 1, so the index of the first blocked count is the last count allowed.
    return bisect_left(range(1, members + 1), x=True, key=is_blocked)


def _fits_if_undrawn(
    state: State, group: Group, options: list[Option], *, ignore_quota: bool = False
) -> bool:
    """Return whether a request would start if nothing were drawn from a group.

    `ignore_quota` skips the quota rules, except for a request with a delegated budget. That budget
    can pay only for a reservation that is charged within its own quota, which these rules check.
    """
    for _, option, demand in options:
        members = required_members(state, option)
        if not ends_in_time(state, group, option):
            continue
        checks_quota = not ignore_quota or option.terms.budget
        if checks_quota and check_draw_quota(
            state, group.first, option, demand, members, if_undrawn=True
        ):
            continue
        drawn = _reserved_part(state, group, option)
        if drawn is None:
            continue
        reserved = compile_pending(state, drawn)
        if len(assign_members(state, group, drawn, reserved, members, if_undrawn=True)) == members:
            return True
    return False


def _reserved_part(state: State, group: Group, option: Queued) -> Queued | None:
    """Return what an option would draw, or None if it could never get its unreserved kinds."""
    reserved, rest = split_request(state, largest_amounts(group), option)
    if rest is None or not _is_mixed(state, group, option):
        return option
    payer = group.first.event.agent_type
    if check_bypassed_quotas(state, payer, rest):
        return None
    is_impossible = check_satisfiable(
        state, replace(rest, agent_type=payer), compile_pending(state, rest)
    )
    return None if is_impossible else reserved


def _keeps_capacity(
    state: State, group: Group, pending: PendingRequest, later: Queued | None = None
) -> bool:
    """Return whether a waiting request keeps a group's capacity from others, such as `later`.

    One that could never fit must not hold up the others. One that waits only for unreserved kinds keeps
    just what `later` would take from it, and only if those kinds are in sight.
    """
    queued = pending.queued
    lacks_only_fleet = _lacks_only_fleet(state, group, queued)
    if lacks_only_fleet and not (later and leaves_too_little(state, group, queued, later)):
        return False
    if not _fits_if_undrawn(state, group, sharing_options(state, queued)):
        return False
    return not lacks_only_fleet or expects_fleet_kinds(state, pending)


def _lacks_only_fleet(state: State, group: Group, queued: Queued) -> bool:
    """Return whether a waiting request has unreserved kinds, and its reserved ones may fit now."""
    reserved = (pair for pair in queued.demand if pair[0] in group.amounts.reserved)
    return _is_mixed(state, group, queued) and group.amounts.may_fit(reserved)


def _sharer_request_ahead(
    state: State, group: Group, waiting: WaitingSharers, queued: Queued
) -> int:
    """Return the ID of a sharer's request that keeps a group's capacity from `queued`, or 0."""
    if not waiting.types_by_sharer or draw_rules.of(state).has_claim(state, queued):
        return 0
    turns = Turns(state, group, waiting)
    while (pending := turns.first()) and turns.is_first_ahead_of(queued):
        ahead = pending.queued
        if draw_rules.of(state).HAS_FLEET_PARTS and ahead.request_id == queued.request_id:
            break  # It is overdue, and so ranks ahead of its own priority.
        if turns.would_exclude(pending, queued) and _keeps_capacity(state, group, pending, queued):
            # A named draw that keeps the capacity from this request must not wait for it in turn.
            is_mutual = (
                queued.needs_fleet and named_draw_ahead(state, group, ahead) == queued.request_id
            )
            if not is_mutual:
                return ahead.request_id
        turns.skip(keeps_capacity=False)  # Only move on: this pass grants nothing.
    return 0


def _grant_pending(state: State, pending: PendingRequest, draw: Draw) -> Iterator[Event]:
    """Grant a waiting request's draw, and withdraw the members that an elastic gang does without."""
    queued = pending.queued
    yield from _grant(state, queued, draw, pending.started, state.now_ms - pending.queued_ms)
    left = queued.count - draw.members
    if queued.gang and left:
        yield Withdrawn(queued.request_id, GANG_REDUCED, left, queued.agent_id, queued.workflow_id)


def _grant(
    state: State, queued: Queued, draw: Draw, started: int, waited_ms: int
) -> Iterator[Event]:
    for member, reservation_id in enumerate(draw.plan.reservation_ids):
        drawing = replace(queued, reservation_id=reservation_id)
        placement = replace(
            draw.plan.placement(state, queued, member), alternative=draw.alternative
        )
        yield build_grant(
            state, drawing, placement, started + member, waited_ms, is_shared_draw=True
        )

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

The members of a gang start together, from one reservation group, and an elastic gang may start with
fewer. Those of an array start independently.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

from raftalloc.core import work
from raftalloc.core.model.events import GANG_REDUCED, Event, Queued, Withdrawn
from raftalloc.core.model.rejections import HELD_FOR, NO_CAPACITY, Rejection
from raftalloc.core.placement.demand import Demand
from raftalloc.core.scheduler.admission import ADMITTED_MAX
from raftalloc.core.scheduler.feasibility import request_options, required_members
from raftalloc.core.scheduler.grants import build_grant
from raftalloc.core.scheduler.reservations.draws.draw_plans import named_draw_ahead
from raftalloc.core.scheduler.reservations.draws.from_reservation import (
    assign_members,
    check_draw_quota,
    draw_placement,
)
from raftalloc.core.scheduler.reservations.draws.sharing_order import Turns, WaitingSharers
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.reservations.table import DISTANT_MS, Group, Reservation
from raftalloc.core.state.root import State

Option = tuple[int, Queued, Demand]
"""One way to serve a request: its number, 0 being the primary, the request and its demand."""


class Draw(NamedTuple):
    """A planned draw: the option's number (0 for the primary), its demand, and each member's reservation."""

    alternative: int
    demand: Demand
    reservation_ids: list[int]


def plan_new_draws(
    state: State, queued: Queued, members: int, *, is_last_resort: bool
) -> Iterator[Draw]:
    """Plan up to `members` of a request that has just arrived, lazily and one group at a time.

    The caller tries this before the rest of the fleet, and again with `is_last_resort` if the fleet has
    no room. Only then is an elastic gang reduced, or a request without a duration given a window that
    closes within `DISTANT_MS`.
    """
    options = _options(state, queued)
    waiting: WaitingSharers | None = None  # Built on first use, because it scans the queue.
    for group in _groups(state, state.reservations.shared, state.tenant_names(queued.agent_type)):
        is_closing = group.first.until_ms < state.now_ms + DISTANT_MS and not queued.duration_ms
        if is_closing and not is_last_resort:
            continue
        draw = _plan(state, group, options, members)
        if draw is None:
            continue
        left = members - len(draw.reservation_ids)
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
    members = queued.count - started
    for draw in plan_new_draws(state, queued, members, is_last_resort=is_last_resort):
        yield from _grant(state, queued, draw, started, waited_ms=0)
        started += len(draw.reservation_ids)
    return started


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


def serve_pending(state: State) -> Generator[Event, None, None]:
    """Offer each shared reservation to its sharers' pending requests, up to `ADMITTED_MAX`."""
    granted = 0
    waiting = WaitingSharers(state)
    for group in _groups(state, state.reservations.shared, waiting.types_by_sharer):
        if not waiting.may_fit(group):
            continue
        turns = Turns(state, group, waiting)
        while group.amounts.may_fit(waiting.smallest) and (pending := turns.first()):
            if granted >= ADMITTED_MAX:
                return  # `has_sharing_changed` stays set, so a later call continues.
            queued = pending.queued
            options = _options(state, queued)
            # An array gets one member per turn, because each draw changes the shares.
            draw = _plan(state, group, options, queued.count if queued.gang else 1)
            if draw is None or named_draw_ahead(state, group, queued):
                # A request that could never fit this group must not hold up the others.
                turns.skip(keeps_capacity=_fits_if_undrawn(state, group, options))
                continue
            yield from _grant_pending(state, pending, draw)
            turns.on_served(draw.demand.parts, len(draw.reservation_ids))
            granted += len(draw.reservation_ids)
    state.reservations.has_sharing_changed = False


def find_suitable(state: State, queued: Queued) -> Group | None:
    """Return an open or upcoming shared reservation that could serve a request if it were unused."""
    reservations = state.reservations
    if not (reservations.shared or reservations.shared_later):
        return None
    quotas = state.tenant_names(queued.agent_type)
    options = _options(state, queued)
    groups = (
        *_groups(state, reservations.shared, quotas),
        *_groups(state, reservations.shared_later, quotas),
    )
    return next(
        (group for group in groups if _fits_if_undrawn(state, group, options, ignore_quota=True)),
        None,
    )


def _groups(state: State, index: dict[str, dict[int, None]], quotas: Iterable[str]) -> list[Group]:
    """Return the groups that are shared with any of these quotas, earliest end first.

    `index` lists group IDs by quota name: `shared` for open groups, or `shared_later` for upcoming ones.
    """
    ids = dict.fromkeys(group_id for quota in quotas for group_id in index.get(quota, ()))
    work.spend(5 + 2 * len(ids))
    groups = [state.reservations.groups[group_id] for group_id in sorted(ids)]
    return sorted(groups, key=lambda group: group.first.until_ms)


def _options(state: State, queued: Queued) -> list[Option]:
    """Return a request's options, or none if it cannot use a shared reservation."""
    work.spend()
    terms = queued.terms
    # Gangs whose members differ, and requests that an external scheduler places, never draw. Those
    # with a delegated budget do only with the rule `delegated_draws`.
    if terms.roles or terms.unplaced or (terms.budget and not state.rules.delegated_draws):
        return []
    # An option with an unregistered kind has no `Demand`, and is left out.
    return [
        (number, option, demand)
        for number, option, demand in request_options(state, queued)
        if isinstance(demand, Demand)
    ]


def _ends_in_time(state: State, group: Group, queued: Queued) -> bool:
    """Return whether a request would end within the window. A duration of 0, for none, counts as instant."""
    first = group.first
    return max(state.now_ms, first.event.start_ms) + queued.duration_ms <= first.until_ms


def _plan(state: State, group: Group, options: list[Option], members: int) -> Draw | None:
    """Plan as many of `members` as fit and quotas allow, using the first option that works."""
    for number, option, demand in work.counted(options, 2):
        if group.amounts.may_fit(demand.resources) and _ends_in_time(state, group, option):
            ids = assign_members(state, group, option, demand, members)
            allowed = _count_within_quota(state, group, option, demand, len(ids))
            if allowed < len(ids):  # Fewer members may need another layout.
                if allowed < required_members(state, option):
                    continue
                ids = assign_members(state, group, option, demand, allowed)
            if len(ids) >= required_members(state, option):
                return Draw(number, demand, ids)
    return None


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
        if not _ends_in_time(state, group, option):
            continue
        checks_quota = not ignore_quota or option.terms.budget
        if checks_quota and check_draw_quota(state, group.first, option, demand, members):
            continue
        ids = assign_members(state, group, option, demand, members, if_undrawn=True)
        if len(ids) == members:
            return True
    return False


def _sharer_request_ahead(
    state: State, group: Group, waiting: WaitingSharers, queued: Queued
) -> int:
    """Return the ID of a sharer's request that keeps a group's capacity from `queued`, or 0."""
    if not waiting.types_by_sharer:
        return 0
    turns = Turns(state, group, waiting)
    while (pending := turns.first()) and turns.is_first_ahead_of(queued):
        ahead = pending.queued
        would_exclude = turns.would_exclude(pending, queued)
        if would_exclude and _fits_if_undrawn(state, group, _options(state, ahead)):
            return ahead.request_id
        turns.skip(keeps_capacity=False)  # Only move on: this pass grants nothing.
    return 0


def _grant_pending(state: State, pending: PendingRequest, draw: Draw) -> Iterator[Event]:
    """Grant a waiting request's draw, and withdraw the members that an elastic gang does without."""
    queued = pending.queued
    yield from _grant(state, queued, draw, pending.started, state.now_ms - pending.queued_ms)
    left = queued.count - len(draw.reservation_ids)
    if queued.gang and left:
        yield Withdrawn(queued.request_id, GANG_REDUCED, left, queued.agent_id, queued.workflow_id)


def _grant(
    state: State, queued: Queued, draw: Draw, started: int, waited_ms: int
) -> Iterator[Event]:
    for member, reservation_id in enumerate(draw.reservation_ids, started):
        drawing = replace(queued, reservation_id=reservation_id)
        placement = draw_placement(state, drawing, draw.demand)
        placement = replace(placement, alternative=draw.alternative)
        yield build_grant(state, drawing, placement, member, waited_ms, is_shared_draw=True)

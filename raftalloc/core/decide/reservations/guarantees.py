"""Keep every reservation on suppliers that can serve it, with the rule `guaranteed_reservations`.

A reservation moves as soon as a supplier fails it, before or during its window. If it fits nowhere
it is at risk: it keeps its quota and its other suppliers, and is retried on a timer and whenever
capacity appears (see `evolve.reservations`). Scarce capacity goes to the highest priority, then the
oldest. A move never takes capacity from another reservation.

Four kinds of reservation are at risk:

- One that lost a supplier. The ID of that supplier is empty in its event.
- One that awaits a node which its elastic pool has yet to add (`AWAITING_NODE`).
- A tentative one, accepted although work without an end time is in its way (`AWAITING_CAPACITY`).
- A tentative one whose quota such work holds (`AWAITING_QUOTA`). It has no suppliers, and opens
  only once the quota has room.

A `node_id` parameter can name any supplier.

With the rule `capacity_waits`, a reservation at risk can have a capacity wait, whose hold keeps
freed capacity from lower priorities (see `scheduler.capacity_waits.waits`).

`check_supplier` reacts to a change of a node or provider, and `check_reservation` to a timer.
`relocation` finds the new suppliers.
"""

from collections.abc import Generator
from dataclasses import replace
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.decide.reservations import early_close, shared_draws
from raftalloc.core.decide.reservations.relocation import (
    move_to_smaller_node,
    place_resources,
    plan_move,
    supplied_by,
    tentative_supplier,
)
from raftalloc.core.model.commands import PRIORITIES
from raftalloc.core.model.events import (
    AWAITING_CAPACITY,
    AWAITING_NODE,
    DRAINED,
    HOUR_MS,
    NODE_CHANGED,
    NODE_LOST,
    OVERBOOKED,
    Event,
    ReservationAtRisk,
    ReservationChecked,
    ReservationMade,
)
from raftalloc.core.model.scheduling.waits import CapacityAwaited
from raftalloc.core.placement.providers import constraints_select_providers
from raftalloc.core.preemption import for_reservation
from raftalloc.core.preemption.notices import build_preempting_event, build_spared_event
from raftalloc.core.scheduler.capacity_waits import wait_turns, waits
from raftalloc.core.scheduler.reservations.booking.quota import fits_quota
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.table import SERVING_STATES, Reservation
from raftalloc.core.state.root import State

RETRY_MS_MIN: Final = 30_000
RETRY_MS_MAX: Final = HOUR_MS
_NO_SUPPLIER: Final = ""
"""The ID of a missing supplier. Moving a reservation off it places the resources that lack one."""

Events = Generator[Event]


def check_supplier(state: State, node_id: str, reason: str = "") -> Events:
    """Move the reservations that a changed node or provider cannot serve.

    If a `reason` is given, all must leave, and it is recorded for those that fit nowhere else.
    """
    if not state.rules.guaranteed_reservations:
        return
    reservations = sorted(state.reservations.booked_on(node_id), key=Reservation.rank)
    for reservation in work.counted(reservations, 5):
        if failure := reason or _find_failure(state, reservation, node_id):
            yield from relocate(state, reservation, node_id, failure)
    if reservations:
        yield from _resolve_overbooking(state, node_id)
    # Those that stay may now need victims, for example because the supplier has shrunk.
    for reservation in state.reservations.booked_on(node_id):
        yield from _preempt(state, reservation)


def serve_awaiting(state: State, pool: str) -> Events:
    """Offer an elastic pool's new node to the reservations that lack one, earliest start first.

    A later one has time for another order, so it must not take the node whatever its priority.
    """
    at_risk = map(state.reservations.by_id.__getitem__, state.reservations.at_risk)
    awaiting = [
        reservation
        for reservation in work.counted(at_risk, 2)
        if reservation.event.pool == pool and not reservation.event.node_id
    ]
    awaiting.sort(key=lambda reservation: (reservation.event.start_ms, reservation.rank()))
    for reservation in work.counted(awaiting):
        yield from check_reservation(state, reservation)


def check_reservation(state: State, reservation: Reservation) -> Events:
    """Retry or verify a reservation's placement, notify its victims, and set its timer."""
    reservation_id = reservation.event.reservation_id
    if reservation.until_ms > state.now_ms:
        if brief_wait := _give_way(state, reservation):
            yield brief_wait
        elif state.reservations.awaits_quota(reservation_id):
            yield from _retry_quota(state, reservation)
        elif reservation_id in state.reservations.at_risk:
            yield from _move(state, reservation, _NO_SUPPLIER)
        yield from _verify_suppliers(state, reservation)
        yield from _preempt(state, reservation)
        yield from _update_wait(state, reservation)
        yield from shared_draws.give_notice(state, reservation)
        yield from early_close.give_notice(state, reservation)
    next_ms = _next_check_ms(state, reservation)
    if next_ms != reservation.check_ms:
        yield ReservationChecked(reservation_id, next_ms)


def _retry_quota(state: State, reservation: Reservation) -> Events:
    """Place a tentative reservation if its quota now has room, or leave it waiting only for suppliers."""
    if not fits_quota(state, reservation):
        return
    reservations = state.reservations
    # The check covers all nodes of the group, which must open together.
    for member in work.counted(reservations.group(reservation.group_id)):
        if not reservations.awaits_quota(member.event.reservation_id):
            continue
        has_moved = yield from _move(state, member, _NO_SUPPLIER)
        if not has_moved:
            risk = reservations.at_risk[member.event.reservation_id]
            yield replace(risk, reason=AWAITING_CAPACITY if risk.node_id else AWAITING_NODE)


def _verify_suppliers(state: State, reservation: Reservation) -> Events:
    """Replace the suppliers that have failed, then relieve those that are overbooked."""
    for node_id in reservation.supplier_ids():
        if failure := _find_failure(state, reservation, node_id):
            yield from relocate(state, reservation, node_id, failure)
    for node_id in reservation.supplier_ids():
        # The supplier's free capacity over this window, if all that may be preempted were gone.
        profile = for_reservation.profile_after_evictions(
            state, state.fleet.row(node_id), reservation.event.start_ms, reservation.until_ms
        )
        if for_reservation.is_overbooked(profile):
            yield from _resolve_overbooking(state, node_id)


def _next_check_ms(state: State, reservation: Reservation) -> int:
    """Return when victims are due their notice or a retry is due, whichever is first, or 0."""
    times = [state.notice_ms(reservation), *state.review_times_ms(reservation)]
    if reservation.event.reservation_id in state.reservations.at_risk:
        times.append(state.now_ms + retry_delay_ms(state, reservation.event.start_ms))
    if state.reservations.is_late(reservation, state.now_ms):
        times.append(state.now_ms + RETRY_MS_MIN)  # Not every way to free quota prompts a check.
    elif state.reservations.awaits_quota(reservation.event.reservation_id):
        times.append(reservation.event.start_ms)
    return min((at_ms for at_ms in times if at_ms > state.now_ms), default=0)


def retry_delay_ms(state: State, start_ms: int) -> int:
    """Return the time until the next attempt, which is shortest around the start of the window.

    It is an eighth of the distance to the start, within bounds: 30 minutes at 4 hours before or after.
    """
    return min(max(abs(start_ms - state.now_ms) // 8, RETRY_MS_MIN), RETRY_MS_MAX)


def _find_failure(state: State, reservation: Reservation, node_id: str) -> str:
    """Return the reason, other than capacity, why a supplier cannot serve a reservation, or ""."""
    fleet = state.fleet
    booking = reservation.event
    row = state.fleet.row(node_id)
    if row in fleet.lost_ms:
        return NODE_LOST
    if fleet.states[row] not in SERVING_STATES:
        return DRAINED
    if fleet.is_node[row] and not _node_matches(state, booking, row):
        return NODE_CHANGED
    is_selected = booking.constraints and constraints_select_providers(state, [booking.demand])
    if is_selected and not fleet.constraint_mask(booking.constraints)[row]:
        return NODE_CHANGED
    # The supplier's pool may have been dedicated to other tenants.
    return "" if state.may_use(booking.agent_type, row) else NODE_CHANGED


def _node_matches(state: State, booking: ReservationMade, row: int) -> bool:
    """Return whether a node has the attributes, pool and GPUs booked, and no hard taint."""
    fleet = state.fleet
    cards = fleet.model_mask(booking.gpu_models, sizes=fleet.size_constraints(booking.constraints))
    return bool(
        fleet.constraint_mask(booking.constraints)[row]
        and booking.pool in ("", fleet.pool(row))
        and not fleet.count_untolerated_taints(())[row]  # A reservation has no tolerations.
        and all(cards[row, int(device)] for device, _ in booking.devices)
    )


def _resolve_overbooking(state: State, node_id: str) -> Events:
    """Move reservations off a supplier until the rest fit."""
    # Lower priorities may have relied on a departing reservation's right to preempt, so repeat, at
    # most once per priority.
    for _ in PRIORITIES:
        displaced = _select_displaced(state, node_id)
        if not displaced:
            return
        for reservation in displaced:
            yield from relocate(state, reservation, node_id, OVERBOOKED)


def _select_displaced(state: State, node_id: str) -> list[Reservation]:
    """Return the lowest-ranked reservations that must leave an overbooked supplier.

    Take all of them off the supplier's projected capacity, then put them back in rank order. Those
    that no longer fit are displaced.
    """
    profile = for_reservation.profile_after_evictions(state, state.fleet.row(node_id))
    if not for_reservation.is_overbooked(profile):
        return []
    # One row per time. With two kinds and two GPUs, the columns are kind 0, kind 1, GPU 1, GPU 0.
    # So a kind's index is its column, and a GPU's is `~number`: -1 for GPU 0, -2 for GPU 1.
    spare = np.hstack([profile.free, profile.device_free[:, ::-1]])
    ranked = sorted(state.reservations.booked_on(node_id), key=Reservation.rank)
    footprints = []
    for reservation in work.counted(ranked):
        event = reservation.event
        needs = {
            state.kinds.column(kind): amount
            for kind, amount in event.demand
            if reservation.supplier(kind) == node_id
        }
        if event.node_id == node_id:
            needs.update((~int(device), units) for device, units in event.devices)
        first, end = profile.times.searchsorted((event.start_ms, reservation.until_ms))
        cells = slice(first, end), list(needs)  # The times of its window, and its columns.
        amounts = list(needs.values())
        spare[cells] += amounts
        footprints.append((reservation, cells, amounts))
    displaced = []
    for reservation, cells, amounts in work.counted(footprints):
        if (spare[cells] >= amounts).all():
            spare[cells] -= amounts
        else:
            displaced.append(reservation)
    return displaced


def relocate(state: State, reservation: Reservation, node_id: str, reason: str) -> Events:
    """Move a reservation off a supplier, or report that it is at risk."""
    booking = reservation.event
    # Its victims were chosen for the old placement, so their notices are withdrawn.
    for allocation_id in state.allocations.victim_ids(booking.reservation_id):
        yield build_spared_event(state, allocation_id)
    has_moved = yield from _move(state, reservation, node_id)
    if not has_moved:
        yield ReservationAtRisk(
            booking.reservation_id, reason, booking.agent_id, booking.workflow_id, node_id
        )


def _move(state: State, reservation: Reservation, node_id: str) -> Generator[Event, None, bool]:
    """Replace one supplier, and return whether that worked.

    Try free capacity, then a slightly smaller node, then capacity that it could preempt. Nothing is
    preempted here: `_preempt` does that when the start is near.
    """
    moved = plan_move(state, reservation, (node_id,))
    if moved is None and reservation.event.whole_node:
        moved = move_to_smaller_node(state, reservation, node_id)
    if moved is None:
        evictable = for_reservation.evictable_rows(state, reservation.event.priority)
        if len(evictable):
            moved = plan_move(state, reservation, (node_id,), evictable)
    if moved is not None:
        yield moved
    return moved is not None


def _build_wait(state: State, reservation: Reservation) -> CapacityAwaited:
    """Describe the resources for which a reservation has no supplier."""
    booking = reservation.event
    missing = supplied_by(reservation, (_NO_SUPPLIER,))
    window = max(booking.start_ms, state.now_ms), booking.end_ms
    return CapacityAwaited(
        booking.reservation_id, booking.priority, missing, booking.constraints, *window
    )


def _give_way(state: State, reservation: Reservation) -> CapacityAwaited | None:
    """Return a wait with a brief hold if a tentative reservation has begun and fits, but rivals go first.

    Timers fire before the queue is served, so moving now could overtake a higher priority. A later
    check tries the move again. None means that it may proceed.

    A reservation that lost its supplier had a guarantee, so it does not give way.
    """
    is_late = state.reservations.is_late(reservation, state.now_ms)
    has_begun = reservation.open or (is_late and fits_quota(state, reservation))
    if not (has_begun and tentative_supplier(state, reservation)):
        return None
    wanted = _build_wait(state, reservation)
    placement = place_resources(state, reservation, wanted.demand, ended=None)
    return wait_turns.give_way(state, wanted, [(wanted.demand, placement)]) if placement else None


def _update_wait(state: State, reservation: Reservation) -> Events:
    """Hold capacity for a reservation at risk as it is freed, once its start is near.

    A tentative reservation does so however distant its start is, and waits for work of any age.
    """
    booking = reservation.event
    risk = state.reservations.at_risk.get(booking.reservation_id)
    # Ascending spans of time. The hold goes where room is expected within the shortest of them.
    horizons_ms = [*waits.HORIZONS_MS]
    if tentative_supplier(state, reservation):
        horizons_ms.append(FOREVER_MS)
    is_due = state.rules.capacity_waits and booking.start_ms <= state.now_ms + horizons_ms[-1]
    if state.reservations.is_late(reservation, state.now_ms):
        is_due = fits_quota(state, reservation)  # Without quota, it would only idle the capacity.
    # One that awaits a new node relies on its pool to add it, and competes only once it is open.
    if risk is None or not is_due or (risk.reason == AWAITING_NODE and not reservation.open):
        yield from waits.end_wait(state, booking.reservation_id)
        return
    wanted = _build_wait(state, reservation)

    def place_after(ended: Column) -> list[waits.Slot]:
        """Place it as if these allocation rows, and all that it may preempt, had ended."""
        ended = np.union1d(ended, for_reservation.evictable_rows(state, booking.priority))
        placement = place_resources(state, reservation, wanted.demand, ended)
        return [(wanted.demand, placement)] if placement else []

    for wait in waits.keep_waiting(state, wanted, place_after, reservation.until_ms, horizons_ms):
        # Releases retry it anyway, so a wait is of use only with a hold.
        if wait.suppliers:
            yield wait
        else:
            yield from waits.end_wait(state, wait.owner_id)


def _preempt(state: State, reservation: Reservation) -> Events:
    """Notify the allocations in the way of an imminent or open reservation, unless it can move."""
    booking = reservation.event
    # `notice_ms` is one grace period before the start, or 0 if preemption is off.
    if not 0 < state.notice_ms(reservation) <= state.now_ms:
        return
    victims = for_reservation.select_victims(state, reservation)
    has_notified = booking.reservation_id in state.allocations.victims
    if victims and state.reservations.awaits_quota(booking.reservation_id):
        # Only `_retry_quota` may place it, and no work ends unless that lets it open.
        leaving = [*victims, *for_reservation.notified_rows(state).tolist()]
        if not fits_quota(state, reservation, leaving):
            return
    elif victims and not reservation.open and not has_notified:
        # Before the first notice, try to move to free capacity instead.
        moved = plan_move(state, reservation, booking.suppliers)
        if moved and (moved.suppliers, moved.devices) != (booking.suppliers, booking.devices):
            yield moved
            victims = for_reservation.select_victims(state, reservation)
    deadline_ms = state.grace_end_ms
    # If the timer set for the notice is firing, the victims must be gone by the start. Victims found
    # by any later check get a full grace period.
    if reservation.check_ms == state.notice_ms(reservation) and state.now_ms < booking.start_ms:
        deadline_ms = booking.start_ms  # A timer that fires late must not delay the window.
    for row in victims:
        yield build_preempting_event(state, row, booking.reservation_id, deadline_ms)

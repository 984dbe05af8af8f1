"""Check a reservation against the quota usage that is expected during its window.

A booking's `slot` is the kind's column, and its `start_ms` becomes 0 when the reservation opens.

For example, a quota has a limit of 10 cores. An allocation of 4 runs into the window, and two bookings
of 3 overlap the window but not each other. The expected usage is 4 + 3, so 3 more can be reserved.
"""

from collections.abc import Sequence

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.commands import Reserve
from raftalloc.core.model.events import ReservationMade
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.reservations import agent_usage_of, charged_at
from raftalloc.core.placement.timeline import allocations_released_by
from raftalloc.core.quota import checks
from raftalloc.core.quota.checks import Charge
from raftalloc.core.state.quotas.tenancy import Agent, tenant_of
from raftalloc.core.state.reservations.bookings import BookingColumns, join_bookings, peak_amount
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def check_window_quota(
    state: State,
    command: Reserve | ReservationMade,
    tenant: str,
    parts: tuple[tuple[int, int], ...],
    window: tuple[int, int],
    evictable: Column,
    expected: BookingColumns | None,
) -> Rejection | None:
    """Check limits, borrowing and per-agent limits for `(column, amount)` totals.

    Overlapping bookings count, including the `expected` ones of series that have yet to make them.
    So does usage that lasts into the window, except for the allocation rows in `evictable`, which
    the reservation may preempt.
    """
    start_ms, end_ms = window

    def usage_in_window(row: int, column: int) -> int:
        """Return the expected usage of one kind by the quota in `row` and its descendants."""
        booked = _peak_booked(state, expected, row, column, window)
        return booked + charged_at(state, row, column, start_ms, evictable)

    def agent_booked(column: int) -> int:
        """Return the amount to add to the agent's current usage. It can be negative."""
        if state.rules.guaranteed_reservations:
            return _agent_usage_change(state, command, tenant, column, window, evictable)
        # Without that rule, all of the agent's upcoming reservations count, whatever their windows.
        kind = state.kinds.names[column]
        booked = state.reservations.upcoming()
        agent_bookings = [
            reservation.event
            for reservation in booked
            if reservation.event.agent_id == command.agent_id
        ]
        return sum(dict(booking.demand).get(kind, 0) for booking in agent_bookings)

    charge = Charge(
        command.agent_type, command.agent_id, parts, members=1, until_ms=end_ms, tenant=tenant
    )
    headrooms = checks.reservation_headroom(state, charge, usage_in_window, agent_booked)
    shortfall = next((room for room in headrooms if room.free < room.requested), None)
    return checks.to_rejection(state, shortfall) if shortfall else None


def fits_quota(state: State, reservation: Reservation, victims: Sequence[int] = ()) -> bool:
    """Return whether all nodes of an unopened reservation fit its quotas, if only `victims` end early."""
    return check_booked_quota(state, reservation, victims) is None


def check_booked_quota(
    state: State, reservation: Reservation, victims: Sequence[int] = ()
) -> Rejection | None:
    """Return the reason why `fits_quota` is false. Its subject is the quota."""
    booking = reservation.event
    window = max(booking.start_ms, state.now_ms), reservation.until_ms
    bookings = state.reservations.bookings
    is_behind = np.isin(
        bookings.columns.reservation_id, state.reservations.yielding_quota_to(reservation)
    )
    behind = bookings.during(*window, is_behind)
    cancelled = behind._replace(amount=-behind.amount)
    columns: dict[int, int] = {}
    for member in work.counted(state.reservations.group(reservation.group_id), 5):
        columns |= state.kinds.columns(state.kinds.with_sums(member.event.demand))
        columns.update(state.booked_models(member))
    # The expected usage already includes the amounts.
    parts = tuple((column, 0) for column in columns)
    tenant = tenant_of(state, booking.principal, booking.agent_type)
    ended = np.array(victims, np.int64)
    return check_window_quota(state, booking, tenant, parts, window, ended, cancelled)


def _peak_booked(
    state: State, expected: BookingColumns | None, quota: int, column: int, window: tuple[int, int]
) -> int:
    """Return the most of one kind that upcoming and `expected` bookings take from a quota subtree.

    This avoids `booked_peak`, whose cache every new booking would drop.
    """
    bookings = state.reservations.bookings
    # Open reservations are already charged to the quota, so `charged_at` counts them.
    is_upcoming = bookings.columns.start_ms > 0
    overlapping = bookings.during(*window, is_upcoming)
    if expected is not None:
        overlapping = join_bookings(overlapping, expected)
    work.spend(100 + len(overlapping.slot) // 10)
    quota_rows = np.unique(overlapping.quota).tolist()
    in_subtree = [row for row in quota_rows if state.quotas.in_subtree(row, quota)]
    is_counted = (overlapping.slot == column) & np.isin(overlapping.quota, in_subtree)
    return peak_amount(overlapping.where(is_counted))


def _agent_usage_change(
    state: State,
    command: Reserve | ReservationMade,
    tenant: str,
    column: int,
    window: tuple[int, int],
    evictable: Column,
) -> int:
    """Return the most by which an agent's usage in a window exceeds its current usage.

    That is the peak of its upcoming reservations, less what it will have returned by then:

    - the *undrawn* (not yet allocated) amounts of its open reservations that close before the window
    - its allocations that end before the window or are `evictable`
    """
    start_ms, end_ms = window
    reservations = state.reservations
    booked = Agent(command.agent_id, tenant).bookings(state, column)
    # An open reservation has a start of 0, and is already part of the current usage.
    overlaps = (booked.start_ms > 0) & (booked.start_ms < end_ms) & (booked.end_ms > start_ms)
    if isinstance(command, ReservationMade) and reservations.awaits_quota(command.reservation_id):
        yielding = reservations.yielding_quota_to(reservations.by_id[command.reservation_id])
        overlaps &= np.isin(booked.reservation_id, yielding, invert=True)
    closing = booked.reservation_id[(booked.start_ms == 0) & (booked.end_ms <= start_ms)]
    kinds = [state.kinds.names[each] for each in state.kinds.sums.get(column, [column])]
    undrawn = sum(
        reservations.by_id[reservation_id].remaining.get(kind, 0)
        for reservation_id in work.counted(closing.tolist(), 1)
        for kind in kinds
    )
    gone = np.union1d(allocations_released_by(state, start_ms), evictable)
    released = agent_usage_of(state, command.agent_id, command.agent_type, column, gone)
    return peak_amount(booked.where(overlaps)) - undrawn - released

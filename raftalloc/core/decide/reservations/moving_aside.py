"""Make room for a new reservation by moving unopened ones, with the rule `bookings_move_aside`.

The new one is planned as if the movable ones in its window were cancelled. Those on its suppliers are then
put back, or else placed elsewhere in their own windows. If one fits nowhere, it counts as fixed and the
search starts over. Nothing moves unless all of them fit.
"""

from collections.abc import Hashable, Iterable
from dataclasses import replace
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.decide.reservations.relocation import plan_move
from raftalloc.core.model import rejections
from raftalloc.core.model.events import ReservationMoved
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.reservations import window_capacity
from raftalloc.core.scheduler.reservations.booking.budgets import can_afford_moves
from raftalloc.core.scheduler.reservations.booking.search import Plan, Planner
from raftalloc.core.state.reservations.bookings import (
    Booking,
    BookingColumns,
    join_bookings,
    to_columns,
)
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State

ATTEMPTS_MAX: Final = 16
"""Maximum placements of the new reservation that are tried."""
NEIGHBOURS_MAX: Final = 256
"""Maximum reservations on its suppliers that one attempt puts back or moves."""


def plan_at(state: State, planner: Planner, start_ms: int, end_ms: int = 0) -> Plan | Rejection:
    """Plan a window like `Planner.at`, and move other reservations if nothing else makes room."""
    plan = planner.at(start_ms, end_ms)
    if isinstance(plan, Plan) or plan.code != rejections.NO_CAPACITY:
        return plan
    return _plan_with_moves(state, planner, start_ms, end_ms or planner.end_ms(start_ms)) or plan


def plan_earliest(state: State, planner: Planner, from_ms: int) -> Plan | Rejection:
    """Plan like `Planner.earliest`, unless moving other reservations allows a start at `from_ms`."""
    plan = planner.earliest(from_ms)
    if isinstance(plan, Plan) and plan.start_ms == from_ms:
        return plan
    return _plan_with_moves(state, planner, from_ms, planner.end_ms(from_ms)) or plan


def _plan_with_moves(state: State, planner: Planner, start_ms: int, end_ms: int) -> Plan | None:
    if not state.rules.bookings_move_aside:
        return None
    movable = [
        reservation
        for reservation in work.counted(state.reservations.by_id.values(), 2)
        if reservation.overlaps(start_ms, end_ms) and _may_move(state, reservation)
    ]
    for _ in range(ATTEMPTS_MAX):
        if not movable:
            break
        plan = planner.assuming(_cancelled(state, movable)).at(start_ms, end_ms, may_grow=False)
        if isinstance(plan, Rejection) or plan.occupied or plan.awaits_quota:
            break
        suppliers = {
            state.fleet.ids[row]: None
            for _, placement in plan.slots
            for row in placement.suppliers.values()
        }
        neighbours = [
            reservation
            for reservation in work.counted(movable, 2)
            if not suppliers.keys().isdisjoint(reservation.event.suppliers)
        ]
        if len(neighbours) > NEIGHBOURS_MAX:
            break
        arrangement = _Arrangement(state, planner, plan, neighbours)
        stuck = arrangement.place_neighbours()
        if stuck is None:
            return replace(plan, moves=tuple(arrangement.moves))
        # If it was the first to move, no other with its requirements would fit elsewhere either.
        movable = [
            reservation
            for reservation in work.counted(movable, 2)
            if reservation is not stuck
            if arrangement.moves or _requirements(reservation) != _requirements(stuck)
        ]
    return None


def _may_move(state: State, reservation: Reservation) -> bool:
    """Return whether a reservation is unopened and placed, and no work has notice to leave for it."""
    reservation_id = reservation.event.reservation_id
    return not (
        reservation.open
        or reservation.event.maintenance
        or reservation_id in state.reservations.at_risk
        or reservation_id in state.allocations.victims
    )


def _requirements(reservation: Reservation) -> Hashable:
    booking = reservation.event
    window = booking.start_ms, booking.end_ms
    return window, booking.demand, booking.gpu_models, booking.constraints, booking.pool


def _booked(state: State, reservations: Iterable[Reservation]) -> BookingColumns:
    return to_columns(
        [booking for each in work.counted(reservations, 10) for booking in state.to_bookings(each)]
    )


def _cancelled(state: State, reservations: Iterable[Reservation]) -> BookingColumns:
    """Return negative bookings, which offset those of some reservations in a projection."""
    bookings = state.reservations.bookings
    entries = [
        entry
        for reservation in work.counted(reservations, 1)
        for entry in bookings.entries_of(reservation.event.reservation_id)
    ]
    booked = bookings.select(np.array(entries, np.int64))
    return booked._replace(amount=-booked.amount)


def _planned(state: State, plan: Plan) -> BookingColumns:
    """Return the bookings of a plan. Projections ignore their priority and quota."""
    parts = []
    for resources, placement in work.counted(plan.slots, 5):
        amounts = state.kinds.columns(resources).items()
        parts += [(placement.suppliers[column], column, amount) for column, amount in amounts]
        parts += [(placement.node, ~device, units) for device, units in placement.devices]
    window = plan.start_ms, plan.end_ms
    return to_columns([Booking(state.next_id, 0, 0, *part, *window) for part in parts])


class _Arrangement:
    """A plan and the moves that it needs, as bookings that are assumed on top of the real ones."""

    def __init__(
        self, state: State, planner: Planner, plan: Plan, neighbours: list[Reservation]
    ) -> None:
        self._state = state
        self._planner = planner
        self._neighbours = sorted(neighbours, key=Reservation.rank)
        self._assumed = join_bookings(_cancelled(state, neighbours), _planned(state, plan))
        self._new_nodes: dict[int, list[int]] = {}  # Fleet rows by group ID.
        self.moves: list[ReservationMoved] = []

    def place_neighbours(self) -> Reservation | None:
        """Keep the neighbours that still fit and move the rest. Return one that fits nowhere, if any."""
        displaced = []
        for reservation in work.counted(self._neighbours):
            if self._short_suppliers(reservation):
                displaced.append(reservation)
            else:
                self._assume(reservation)
        for reservation in work.counted(displaced):
            # Check again: the neighbours that stay may have filled its other suppliers.
            if not self._move(reservation, self._short_suppliers(reservation)):
                return reservation
        return None

    def _assume(self, reservation: Reservation) -> None:
        self._assumed = join_bookings(self._assumed, _booked(self._state, [reservation]))

    def _short_suppliers(self, reservation: Reservation) -> list[str]:
        state = self._state
        start_ms = max(reservation.event.start_ms, state.now_ms)
        capacity = window_capacity(state, start_ms, reservation.until_ms, expected=self._assumed)
        return [
            state.fleet.ids[booking.row]
            for booking in state.to_bookings(reservation)
            if booking.row >= 0 and capacity.of_slot(booking.row, booking.slot) < booking.amount
        ]

    def _move(self, reservation: Reservation, leaving: list[str]) -> bool:
        state = self._state
        start_ms = max(reservation.event.start_ms, state.now_ms)
        planner = self._planner.assuming(self._assumed).at_most(reservation.event.priority)
        capacity = planner.capacity(start_ms, reservation.until_ms)
        # Each member of a group needs a node of its own.
        new_nodes = self._new_nodes.setdefault(reservation.group_id, [])
        capacity.free[new_nodes] = 0
        moved = plan_move(state, reservation, leaving, capacity=capacity)
        if moved is None or not can_afford_moves(state, [*self.moves, moved]):
            return False
        event = replace(
            reservation.event,
            node_id=moved.node_id,
            suppliers=moved.suppliers,
            devices=moved.devices,
        )
        after = replace(reservation, event=event)
        if state.booked_models(after) - state.booked_models(reservation):
            return False  # The new reservation may need the quota of that GPU model.
        if moved.node_id:
            new_nodes.append(state.fleet.row(moved.node_id))
        self._assume(after)
        self.moves.append(moved)
        return True

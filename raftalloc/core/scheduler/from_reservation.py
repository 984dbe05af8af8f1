"""Allocate from an open reservation.

A draw takes part of the capacity held on the reservation's rows and devices. It needs no quota or
fleet capacity check, because both were set aside when the reservation opened. Allocation counts and
rate budgets are not set aside, so they are checked.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from raftalloc.core.model import rejections
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.model.rules import RULES_2
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import choose_devices
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.quota import checks, commitments
from raftalloc.core.scheduler.rejections import constraint_rejection
from raftalloc.core.state.reservations import SERVING_STATES, Reservation
from raftalloc.core.state.root import State


def check_draw(state: State, queued: Queued, demand: Demand) -> Rejection | None:
    """Return a rejection unless the reservation can supply every member of the request."""
    subject = str(queued.reservation_id)
    reservation = state.reservations.by_id.get(queued.reservation_id)
    if reservation is None:
        return Rejection(rejections.UNKNOWN_RESERVATION, "reservation_id", subject)
    if reservation.event.principal != queued.principal:
        return Rejection(rejections.WRONG_OWNER, "reservation_id", f"reservation {subject}")
    if not reservation.open:
        window = (("start_ms", reservation.event.start_ms), ("end_ms", reservation.event.end_ms))
        return Rejection(rejections.RESERVATION_NOT_OPEN, "reservation_id", subject, window)
    for kind, amount in queued.demand:
        remaining = reservation.remaining.get(kind, 0)
        if remaining < amount * queued.count:
            requested = min(amount * queued.count, NUMBER_MAX)
            numbers = ((f"asked.{kind}", requested), (f"left.{kind}", remaining))
            return Rejection(
                rejections.RESERVATION_EXHAUSTED, f"resources.{kind}", subject, numbers
            )
    return (
        _check_available(state, reservation, demand, queued.count)
        or _check_rows(state, reservation, demand, queued.count)
        or _check_counts(state, reservation, queued)
        or _check_rate_budgets(state, reservation, queued, demand)
    )


def is_left_behind(state: State, row: int) -> bool:
    """Return whether a draw uses a supplier that its reservation has moved away from."""
    reservation = state.reservations.by_id[state.allocations.get(row, "reservation_id")]
    return any(
        state.fleet.ids[supplier] != reservation.supplier(state.kinds.names[kind])
        for kind, _, supplier in state.allocations.parts(row)
    )


def check_replacement(state: State, row: int, demand: Demand) -> Rejection | None:
    """Return a rejection unless a draw's reservation has room for its replacement."""
    reservation = state.reservations.by_id[state.allocations.get(row, "reservation_id")]
    moving = tuple(
        (kind, amount)
        for kind, amount, supplier in state.allocations.parts(row)
        if not state.fleet.is_node[supplier]
        and state.fleet.ids[supplier] != reservation.supplier(state.kinds.names[kind])
    )
    return _check_available(
        state, reservation, replace(demand, provider_parts=moving), 1
    ) or _check_rows(state, reservation, demand, 1)


def _check_available(
    state: State, reservation: Reservation, demand: Demand, count: int
) -> Rejection | None:
    """Check that the reserved capacity has suppliers, and that departing work has vacated it."""
    reservation_id, matrix = reservation.event.reservation_id, state.fleet.matrix
    numbers = (("id", reservation_id),)
    for column, amount in demand.parts if state.rules_version >= RULES_2 else ():
        kind = state.kinds.names[column]
        row = state.fleet.row(reservation.supplier(kind))
        if row < 0:
            failed = state.reservations.at_risk[reservation_id].node_id
            return Rejection(rejections.RESERVATION_AT_RISK, "reservation_id", failed, numbers)
        vacant = matrix.capacity.item(row, column) - matrix.used.item(row, column)
        if min(vacant, reservation.held[kind]) < amount * count:
            return Rejection(
                rejections.RESERVATION_AT_RISK, "resources", state.fleet.ids[row], numbers
            )
    return None


def _check_counts(state: State, reservation: Reservation, queued: Queued) -> Rejection | None:
    if state.rules_version < RULES_2:
        return None
    charge = checks.Charge(reservation.event.agent_type, queued.agent_id, (), queued.count, 0)
    shortfall = next(checks.find_shortfalls(state, charge), None)
    return checks.to_rejection(state, shortfall) if shortfall else None


def _check_rate_budgets(
    state: State, reservation: Reservation, queued: Queued, demand: Demand
) -> Rejection | None:
    """Check caps such as "10000/day": a reservation holds capacity, but no budget."""
    names, booking = state.kinds.names, reservation.event
    parts = tuple(part for part in demand.parts if commitments.applies(state, names[part[0]]))
    if not parts:
        return None
    until_ms = booking.end_ms
    if queued.duration_ms:
        until_ms = min(until_ms, state.now_ms + queued.duration_ms)
    charge = checks.Charge(booking.agent_type, queued.agent_id, parts, queued.count, until_ms)
    chain = list(state.quotas.chain(state.quotas.row(booking.agent_type)))
    shortfall = next(checks.check_budgets(state, charge, chain), None)
    return checks.to_rejection(state, shortfall) if shortfall else None


def _check_rows(
    state: State, reservation: Reservation, demand: Demand, count: int
) -> Rejection | None:
    """Check the constraints, node states and devices of a reservation with enough left."""
    node = state.fleet.row(reservation.event.node_id)
    if demand.node_parts and not state.fleet.constraint_mask(demand.constraints)[node]:
        column, amount = demand.node_parts[0]
        return constraint_rejection(state, column, amount, largest=0, matching=0)
    for column, _ in demand.parts:
        supplier = reservation.supplier(state.kinds.names[column])
        if state.fleet.states[state.fleet.row(supplier)] not in SERVING_STATES:
            # Lost and draining nodes accept no new allocations.
            return Rejection(rejections.NODE_STATE, "reservation_id", supplier)
    if demand.gpu and not _devices_suffice(state, reservation, demand, count):
        subject = str(reservation.event.reservation_id)
        numbers = (("asked.gpu", demand.gpu), ("left.gpu", reservation.remaining.get("gpu", 0)))
        return Rejection(rejections.RESERVATION_EXHAUSTED, "resources.gpu", subject, numbers)
    return None


def draw_placement(state: State, queued: Queued, demand: Demand) -> Placement:
    """Place one member on the reservation's rows and devices."""
    reservation = state.reservations.by_id[queued.reservation_id]
    suppliers = {
        column: state.fleet.row(reservation.supplier(state.kinds.names[column]))
        for column, _ in demand.parts
    }
    node = state.fleet.row(reservation.event.node_id) if demand.node_parts else -1
    devices = _choose_reserved_devices(state, reservation, reservation.devices, demand)
    assert devices is not None, "the reservation's devices were checked but do not fit"
    return Placement(node, suppliers, devices)


def _devices_suffice(state: State, reservation: Reservation, demand: Demand, count: int) -> bool:
    remaining = dict(reservation.devices)
    for _ in range(count):
        devices = _choose_reserved_devices(state, reservation, remaining, demand)
        if devices is None:
            return False
        for device, amount in devices:
            remaining[device] -= amount
    return True


def _choose_reserved_devices(
    state: State, reservation: Reservation, remaining: dict[int, int], demand: Demand
) -> tuple[tuple[int, int], ...] | None:
    """Select one member's devices from the reservation's remaining units."""
    if not demand.gpu:
        return ()
    row = state.fleet.row(reservation.event.node_id)
    free = np.zeros_like(state.fleet.device_free[row])
    for device, amount in remaining.items():
        # Preempted allocations may still be using the device.
        vacant = DEVICE_UNITS - state.fleet.device_used.item(row, device)
        free[device] = amount - max(0, reservation.devices[device] - vacant)
    return choose_devices(free, state.fleet.model_mask(demand.models)[row], demand.gpu)

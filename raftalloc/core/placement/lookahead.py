"""Check a placement against the reservations and planned starts that it would overlap."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.devices import Devices, choose_devices
from raftalloc.core.placement.fragmentation import least_fragmenting
from raftalloc.core.placement.free_capacity import Room
from raftalloc.core.placement.timeline import Moment, moments_of
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.planned_starts import NOTHING_PROMISED
from raftalloc.core.state.root import State


def fit_in_time(state: State, room: Room, row: int, ask: Ask, end_ms: int) -> Devices | None:
    """Select devices on a feasible node, or return None if it is needed before `end_ms`."""
    device_free = room.device_free[row]
    if room.ahead is not NOTHING_PROMISED or state.reservations.any_booked():
        if not ask.gpu:
            return () if _holds_until(state, room, row, ask, end_ms) else None
        free, device_free = free_until(state, room, row, end_ms)
        if any(free[column] < amount for column, amount in ask.node_parts):
            return None
    if not ask.gpu:
        return ()
    if ask.gpu < DEVICE_UNITS and ask.minds_fragments:
        device = least_fragmenting(state, room, row, ask, device_free)
        return ((device, ask.gpu),) if device >= 0 else None
    return choose_devices(device_free, state.fleet.model_mask(ask.models)[row], ask.gpu)


def _holds_until(state: State, room: Room, row: int, ask: Ask, end_ms: int) -> bool:
    """Check a demand without GPUs. Unlike `free_until`, read only the requested kinds."""
    node_id, free_now = state.fleet.ids[row], state.fleet.matrix.free
    # Tentatively placed members also occupy the node until `end_ms`.
    needs = [
        (
            column,
            state.kinds.names[column],
            amount,
            free_now.item(row, column) - room.free.item(row, column),
        )
        for column, amount in ask.node_parts
    ]
    for free_then, _, active, is_over in _moments(state, room, row, end_ms):
        for column, kind, amount, taken in needs:
            left = free_then.item(column) - amount - (0 if is_over else taken)
            for promise in active:
                left -= promise.takes[node_id].get(kind, 0)
            if left < 0:
                return False
    return True


def free_until(state: State, room: Room, row: int, end_ms: int) -> tuple[Column, Column]:
    """Return a row's minimum free capacity from now until `end_ms` (0 for no end).

    The arrays have shapes `(kinds,)` and `(devices,)`.
    """
    free, device_free = room.free[row], room.device_free[row]
    node_id = state.fleet.ids[row]
    # Tentatively placed members also occupy the row until `end_ms`.
    taken = state.fleet.matrix.free[row] - free
    devices_taken = state.fleet.device_free[row] - device_free
    for free_then, devices_then, active, is_over in _moments(state, room, row, end_ms):
        left, devices_left = free_then.copy(), devices_then.copy()
        if not is_over:
            left -= taken
            devices_left -= devices_taken
        for promise in active:
            for kind, amount in promise.takes[node_id].items():
                left[state.kinds.column(kind)] -= amount
            for device, units in promise.devices.get(node_id, {}).items():
                devices_left[device] -= units
        free, device_free = np.minimum(free, left), np.minimum(device_free, devices_left)
    return free, device_free


def _moments(state: State, room: Room, row: int, end_ms: int) -> Iterator[Moment]:
    """Yield the future points to check, unless `capacity` already accounts for them."""
    promised = room.ahead.on(state.fleet.ids[row]) if room.ahead is not None else ()
    if promised or (room.ahead is not None and state.reservations.any_booked()):
        yield from moments_of(state, row, promised, until_ms=end_ms)

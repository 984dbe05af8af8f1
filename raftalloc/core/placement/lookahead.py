"""Check a placement against the reservations and planned starts that it would overlap."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import Devices, choose_devices
from raftalloc.core.placement.fragmentation import least_fragmenting_device
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.timeline import TimePoint, time_points
from raftalloc.core.state.bookings import FOREVER_MS
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.planned_starts import NO_PLANNED_STARTS
from raftalloc.core.state.root import State


def exclude_booked(
    state: State, capacity: FreeCapacity, demand: Demand, end_ms: int, mask: Mask
) -> None:
    """Clear the nodes in `mask` whose reservations alone leave too little before `end_ms`.

    This only saves `fit_for_duration` calls. Combined scorers are normalized over the candidates,
    so those must stay as they are.
    """
    if capacity.planned_starts is None or len(demand.scorers) > 1:
        return
    for column, amount in demand.node_parts:
        rows, times, booked = state.reservations.bookings.row_peaks(column)
        is_short = state.fleet.matrix.capacity[:, column].take(rows) - booked < amount
        mask[rows[is_short & (times < (end_ms or FOREVER_MS))]] = False


def fit_for_duration(
    state: State, capacity: FreeCapacity, row: int, demand: Demand, end_ms: int
) -> Devices | None:
    """Select devices on a feasible node, or return None if it is needed before `end_ms`."""
    device_free = capacity.device_free[row]
    is_booked = state.reservations.any_upcoming_on(state.fleet.ids[row])
    if capacity.planned_starts is not NO_PLANNED_STARTS or is_booked:
        if not demand.gpu:
            return () if _fits_until(state, capacity, row, demand, end_ms) else None
        free, device_free = free_until(state, capacity, row, end_ms)
        if any(free[column] < amount for column, amount in demand.node_parts):
            return None
    if not demand.gpu:
        return ()
    if demand.gpu < DEVICE_UNITS and demand.is_fragmentation_aware:
        device = least_fragmenting_device(state, capacity, row, demand, device_free)
        return ((device, demand.gpu),) if device >= 0 else None
    return choose_devices(device_free, state.fleet.model_mask(demand.models)[row], demand.gpu)


def _fits_until(
    state: State, capacity: FreeCapacity, row: int, demand: Demand, end_ms: int
) -> bool:
    """Check a demand without GPUs. Unlike `free_until`, read only the requested kinds."""
    node_id, free_now = state.fleet.ids[row], state.fleet.matrix.free
    # Tentatively placed members also occupy the node until `end_ms`.
    needs = [
        (
            column,
            state.kinds.names[column],
            amount,
            free_now.item(row, column) - capacity.free.item(row, column),
        )
        for column, amount in demand.node_parts
    ]
    for free_then, _, active, has_ended in _points_to_check(state, capacity, row, end_ms):
        for column, kind, amount, taken in needs:
            remaining = free_then.item(column) - amount - (0 if has_ended else taken)
            for planned in active:
                remaining -= planned.amounts[node_id].get(kind, 0)
            if remaining < 0:
                return False
    return True


def free_until(
    state: State, capacity: FreeCapacity, row: int, end_ms: int
) -> tuple[Column, Column]:
    """Return a row's minimum free capacity from now until `end_ms` (0 for no end).

    The arrays have shapes `(kinds,)` and `(devices,)`.
    """
    free, device_free = capacity.free[row], capacity.device_free[row]
    node_id = state.fleet.ids[row]
    # Tentatively placed members also occupy the row until `end_ms`.
    taken = state.fleet.matrix.free[row] - free
    devices_taken = state.fleet.device_free[row] - device_free
    for free_then, devices_then, active, has_ended in _points_to_check(
        state, capacity, row, end_ms
    ):
        remaining, devices_left = free_then.copy(), devices_then.copy()
        if not has_ended:
            remaining -= taken
            devices_left -= devices_taken
        for planned in active:
            for kind, amount in planned.amounts[node_id].items():
                remaining[state.kinds.column(kind)] -= amount
            for device, units in planned.devices.get(node_id, {}).items():
                devices_left[device] -= units
        free, device_free = np.minimum(free, remaining), np.minimum(device_free, devices_left)
    return free, device_free


def _points_to_check(
    state: State, capacity: FreeCapacity, row: int, end_ms: int
) -> Iterator[TimePoint]:
    """Yield the future points to check, unless `capacity` already accounts for them."""
    planned_starts = (
        capacity.planned_starts.on_supplier(state.fleet.ids[row])
        if capacity.planned_starts is not None
        else ()
    )
    if planned_starts or (
        capacity.planned_starts is not None and state.reservations.any_upcoming()
    ):
        yield from time_points(
            state, row, planned_starts, until_ms=end_ms, all_plans=capacity.is_end_imposed
        )

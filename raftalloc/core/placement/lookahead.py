"""Check a placement against the reservations and planned starts that it would overlap."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import Devices, choose_devices
from raftalloc.core.placement.fragmentation import least_fragmenting_device
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.timeline import TimePoint, booked_profile, spare_table, time_points
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.queue.planned_starts import NO_PLANNED_STARTS
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State

EXCLUDED_MIN = 8
"""Plans on fewer suppliers are cheaper to check node by node."""


def exclude_booked(
    state: State, capacity: FreeCapacity, demand: Demand, end_ms: int, mask: Mask
) -> None:
    """Clear the nodes in `mask` that will have too little for a reservation before `end_ms`.

    This only saves `fit_for_duration` calls, which also fill in the rows that the table lacks.
    Combined scorers are normalized over the candidates, so those stay unless none would remain.
    """
    if capacity.planned_starts is None:
        return
    lasts = mask & (booked_horizons(state, capacity, demand) >= (end_ms or FOREVER_MS))
    if len(demand.scorers) == 1 or not lasts.any():
        mask &= lasts


def booked_horizons(state: State, capacity: FreeCapacity, demand: Demand) -> Column:
    """Return a read-only bound on the end of a member on each feasible node, shape `(rows,)`.

    No later end passes `fit_for_duration`. Planned starts can rule out earlier ones as well.
    """
    spare = spare_table(state)
    fleet = state.fleet
    is_live = capacity.free is fleet.matrix.free and capacity.device_free is fleet.device_free
    if not is_live or state.planned_starts.claims:
        return _find_horizons(state, capacity, demand)
    # The search for an imposed end asks repeatedly.
    key = demand, fleet.version, fleet.matrix.version, spare.version
    if spare.last_horizons is None or spare.last_horizons[0] != key:
        spare.last_horizons = key, _find_horizons(state, capacity, demand)
    return spare.last_horizons[1]


def _find_horizons(state: State, capacity: FreeCapacity, demand: Demand) -> Column:
    arrays = state.caches.spare.arrays
    size = state.caches.spare.size
    fleet = state.fleet
    work.spend(20 + size // 100)
    rows = arrays.rows[:size]
    is_short = np.zeros(size, np.bool_)
    for column, amount in demand.node_parts:
        free = arrays.free[column, :size]
        if capacity.free is not fleet.matrix.free:  # Count tentative members and victims.
            free = free + (capacity.free[:, column] - fleet.matrix.free[:, column]).take(rows)
        is_short |= free < amount
    horizons = np.full(len(arrays.counts), FOREVER_MS)
    if demand.gpu:
        _limit_by_devices(state, capacity, demand, horizons)
    points = is_short.nonzero()[0]
    np.minimum.at(horizons, rows.take(points), arrays.times.take(points))
    for request_id in state.planned_starts.claims:  # A claim's start counts its victims as ended.
        claimed = map(fleet.row, state.planned_starts.by_id[request_id].amounts)
        horizons[[row for row in claimed if row >= 0]] = FOREVER_MS
    return horizons


def _limit_by_devices(
    state: State, capacity: FreeCapacity, demand: Demand, horizons: Column
) -> None:
    """Set each node's horizon to the start by which too few of its free GPUs are left."""
    arrays = state.caches.spare.arrays
    size = state.caches.spare.size
    fleet = state.fleet
    work.spend(30 + size // 50)
    units = min(demand.gpu, DEVICE_UNITS)
    width = fleet.device_free.shape[1]
    is_usable = (capacity.device_free >= units) & fleet.model_mask(demand.models)
    rows = arrays.rows[:size]
    free = arrays.device_free[:size]
    if capacity.device_free is not fleet.device_free:
        free = free + (capacity.device_free - fleet.device_free).take(rows, 0)
    cells = np.flatnonzero((free < units) & is_usable.take(rows, 0))
    points = cells // width
    # Index by device first, because NumPy is slow to reduce or sort short rows.
    cells = (cells - points * width) * len(horizons) + rows.take(points)
    by_device = np.ascontiguousarray(is_usable.T) * FOREVER_MS
    np.minimum.at(by_device.reshape(-1), cells, arrays.times.take(points))
    for _ in range(min(demand.gpu // units, width) - 1):  # Drop each node's latest horizon.
        latest = by_device[0]
        by_device = by_device[1:]
        for other in by_device:
            latest, other[:] = np.maximum(latest, other), np.minimum(latest, other)
    by_device.max(axis=0, out=horizons)


def exclude_planned(
    state: State, capacity: FreeCapacity, demand: Demand, end_ms: int, mask: Mask
) -> None:
    """Clear the nodes in `mask` on which one planned start alone leaves too little.

    Like `exclude_booked`, this only saves `fit_for_duration` calls.
    """
    protected = capacity.planned_starts
    fleet = state.fleet
    if protected is None or len(demand.scorers) > 1:
        return
    for plan in work.counted(state.planned_starts.by_id.values(), 2):
        event = plan.event
        if plan.is_claim or len(plan.amounts) < EXCLUDED_MIN or 0 < end_ms <= event.start_ms:
            continue
        if not any(each is plan for each in protected.on_supplier(next(iter(plan.amounts)))):
            continue
        work.spend(len(plan.amounts))
        rows = np.array(list(map(fleet.row, plan.amounts)))
        room = capacity.free if event.start_ms <= state.now_ms else fleet.matrix.capacity
        for column, amount in demand.node_parts:
            kind = state.kinds.names[column]
            planned = np.array([each.get(kind, 0) for each in plan.amounts.values()])
            mask[rows[(room[rows, column] - planned < amount) & (rows >= 0)]] = False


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
    node_id = state.fleet.ids[row]
    free_now = state.fleet.matrix.free
    plans = capacity.planned_starts
    if capacity.free is free_now and plans is not None and not plans.on_supplier(node_id):
        if not state.reservations.any_upcoming_on(node_id):
            return True
        times, free, _ = booked_profile(state, row)
        before_end = free[: times.searchsorted(end_ms or FOREVER_MS)]
        return all(
            min(before_end[:, column].tolist(), default=amount) >= amount
            for column, amount in demand.node_parts
        )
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
    free = capacity.free[row]
    device_free = capacity.device_free[row]
    node_id = state.fleet.ids[row]
    # Tentatively placed members also occupy the row until `end_ms`.
    taken = state.fleet.matrix.free[row] - free
    devices_taken = state.fleet.device_free[row] - device_free
    for free_then, devices_then, active, has_ended in _points_to_check(
        state, capacity, row, end_ms
    ):
        remaining = free_then.copy()
        devices_left = devices_then.copy()
        if not has_ended:
            remaining -= taken
            devices_left -= devices_taken
        for planned in active:
            for kind, amount in planned.amounts[node_id].items():
                remaining[state.kinds.column(kind)] -= amount
            for device, units in planned.devices.get(node_id, {}).items():
                devices_left[device] -= units
        free = np.minimum(free, remaining)
        device_free = np.minimum(device_free, devices_left)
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

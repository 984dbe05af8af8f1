"""Check a placement against the reservations and planned starts that it would overlap.

A member that fits now may use a node only if every reservation and planned start before its end
still has its capacity. `fit_for_duration` is the exact check for one node, at the points that
`timeline.time_points` yields.

`exclude_booked` and `exclude_planned` rule out many nodes at once, and only nodes that would fail
the exact check. The former uses each node's horizon.

For example, an idle node has 8 CPUs, and a reservation books 4 of them from 11:00. For a member of
6 CPUs the horizon is 11:00, so it fits only if it ends by then. A member of 4 CPUs can run forever.

Horizons come from the spare capacity table (see `timeline`). Members placed so far are taken from a
copy of the free capacity; these changes are tentative.

Three tests recur:

    capacity.free is fleet.matrix.free            the live state, without tentative changes
    capacity.planned_starts is NO_PLANNED_STARTS  only reservations need checking
    capacity.planned_starts is None               the caller has accounted for the future; check nothing
"""

from collections.abc import Iterator, Sequence

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import Devices, choose_by_policy
from raftalloc.core.placement.fragmentation import least_fragmenting_device
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.timeline import TimePoint, booked_profile, spare_table, time_points
from raftalloc.core.state.queue.planned_starts import NO_PLANNED_STARTS
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State

_PLAN_SUPPLIERS_MIN = 8
"""The fewest suppliers of a plan for which `exclude_planned` pays off."""


def exclude_booked(
    state: State, capacity: FreeCapacity, demand: Demand, end_ms: int, mask: Mask
) -> None:
    """Clear the nodes in `mask` that will have too little for a reservation before `end_ms`.

    This only saves `fit_for_duration` calls. A row that the spare capacity table lacks is kept, and
    that call then fills it in. Combined scorers are normalized over the candidates, so removing some
    could change the choice. For those, the mask changes only if no node would remain.
    """
    if capacity.planned_starts is None:
        return
    lasts = mask & (booked_horizons(state, capacity, demand) >= (end_ms or FOREVER_MS))
    if len(demand.scorers) == 1 or not lasts.any():
        mask &= lasts


def booked_horizons(state: State, capacity: FreeCapacity, demand: Demand) -> Column:
    """Return a read-only bound on the end of a member on each feasible node, shape `(rows,)`.

    The bound is the node's horizon, or `FOREVER_MS` if none is known. No later end passes
    `fit_for_duration`. An earlier end can still fail it, for example because of a planned start.
    """
    spare = spare_table(state)
    fleet = state.fleet
    is_live = capacity.free is fleet.matrix.free and capacity.device_free is fleet.device_free
    if not is_live:  # The cache key below does not cover tentative changes.
        return _find_horizons(state, capacity, demand)
    # Cache the last result: the search for how long a request can run before a reservation repeats it.
    plans = state.planned_starts
    claims_version = plans.version if plans.claims else 0
    key = demand, fleet.version, fleet.matrix.version, spare.version, claims_version
    if spare.last_horizons is not None:
        cached_key, horizons = spare.last_horizons
        if cached_key == key:
            return horizons
    horizons = _find_horizons(state, capacity, demand)
    spare.last_horizons = key, horizons
    return horizons


def _find_horizons(state: State, capacity: FreeCapacity, demand: Demand) -> Column:
    """Compute `booked_horizons` from the spare capacity table: one point per row and reservation start."""
    arrays = state.caches.spare.arrays
    fleet = state.fleet
    short_points = _find_short_points(state, capacity, demand)
    horizons: Column = np.full(len(arrays.counts), FOREVER_MS)
    if demand.gpu:
        horizons = _find_gpu_horizons(state, capacity, demand)
    np.minimum.at(horizons, arrays.rows.take(short_points), arrays.times.take(short_points))
    # At a claim's start the exact check counts victims as ended, which the table does not. So the
    # table gives no bound for claimed rows.
    plans = state.planned_starts
    if plans.claims:
        work.spend(len(plans.claims) // 4)
        claimed = [name for request_id in plans.claims for name in plans.by_id[request_id].amounts]
        rows = np.fromiter(map(fleet.row, claimed), np.int64, len(claimed))
        horizons[rows[rows >= 0]] = FOREVER_MS  # A removed supplier has row -1.
    return horizons


def _find_short_points(state: State, capacity: FreeCapacity, demand: Demand) -> Column:
    """Return the indexes of the table's points at which a member lacks some node kind."""
    arrays = state.caches.spare.arrays
    size = state.caches.spare.size
    fleet = state.fleet
    work.spend(20 + size // 100)
    rows = arrays.rows[:size]
    is_short = np.zeros(size, np.bool_)
    for column, amount in demand.node_parts:
        free = arrays.free[column, :size]
        if capacity.free is not fleet.matrix.free:  # Count tentative members and victims.
            tentative_change = capacity.free[:, column] - fleet.matrix.free[:, column]
            free = free + tentative_change.take(rows)
        is_short |= free < amount
    return is_short.nonzero()[0]


def _find_gpu_horizons(state: State, capacity: FreeCapacity, demand: Demand) -> Column:
    """Return for each row the reservation start by which too few of its free GPUs are left."""
    arrays = state.caches.spare.arrays
    size = state.caches.spare.size
    fleet = state.fleet
    work.spend(30 + size // 50)
    units = min(demand.gpu, DEVICE_UNITS)
    width = fleet.device_free.shape[1]
    is_usable = (capacity.device_free >= units) & fleet.model_mask(*demand.cards)
    rows = arrays.rows[:size]
    free = arrays.device_free[:size]
    if capacity.device_free is not fleet.device_free:
        free = free + (capacity.device_free - fleet.device_free).take(rows, 0)
    # Find the (point, device) pairs at which a device that is usable now has too little.
    short_cells = np.flatnonzero((free < units) & is_usable.take(rows, 0))
    points = short_cells // width
    devices = short_cells - points * width
    # Each device's own horizon is the first such point, or 0 if it is unusable now. The array is
    # (devices, rows), because NumPy is slow to reduce or sort short rows.
    device_horizons = np.ascontiguousarray(is_usable.T) * FOREVER_MS
    flat_indexes = devices * len(arrays.counts) + rows.take(points)
    np.minimum.at(device_horizons.reshape(-1), flat_indexes, arrays.times.take(points))
    # A member that needs n devices can stay until the n-th latest of their horizons. With horizons of
    # 11:00, 12:00 and forever, two devices last until 12:00.
    needed = min(demand.gpu // units, width)
    for _ in range(needed - 1):
        device_horizons = _drop_column_maxima(device_horizons)
    horizons: Column = device_horizons.max(axis=0)
    return horizons


def _drop_column_maxima(values: Column) -> Column:
    """Remove each column's largest value, with one pass of bubble sort. This overwrites `values`."""
    largest = values[0]
    rest = values[1:]
    for row in rest:
        larger = np.maximum(largest, row)
        row[:] = np.minimum(largest, row)
        largest = larger
    return rest


def exclude_planned(
    state: State, capacity: FreeCapacity, demand: Demand, end_ms: int, mask: Mask
) -> None:
    """Clear the nodes in `mask` on which one planned start alone leaves too little.

    Like `exclude_booked`, this only saves `fit_for_duration` calls, so it may skip any plan. It skips
    those on few suppliers, and claims, whose victims free capacity that it does not count. With
    combined scorers it does nothing, because fewer candidates could change the choice.
    """
    protected = capacity.planned_starts
    fleet = state.fleet
    if protected is None or len(demand.scorers) > 1:
        return
    for plan in work.counted(state.planned_starts.by_id.values(), 2):
        event = plan.event
        ends_before_plan = 0 < end_ms <= event.start_ms
        if plan.kind.is_claim or len(plan.amounts) < _PLAN_SUPPLIERS_MIN or ends_before_plan:
            continue
        # Skip a plan that this request may delay. The plans that it must respect can be looked up only
        # by supplier, and any one of this plan's suppliers will do.
        supplier_id = next(iter(plan.amounts))
        if not any(other is plan for other in protected.on_supplier(supplier_id)):
            continue
        work.spend(len(plan.amounts))
        rows = np.array(list(map(fleet.row, plan.amounts)))
        # By a future start, the whole node may have become free.
        most_free = capacity.free if event.start_ms <= state.now_ms else fleet.matrix.capacity
        for column, amount in demand.node_parts:
            kind = state.kinds.names[column]
            planned = np.array([amounts.get(kind, 0) for amounts in plan.amounts.values()])
            is_short = most_free[rows, column] - planned < amount
            mask[rows[is_short & (rows >= 0)]] = False  # A removed supplier has row -1.


def fit_for_duration(
    state: State, capacity: FreeCapacity, row: int, demand: Demand, end_ms: int
) -> Devices | None:
    """Select devices on a feasible node, or return None if it is needed before `end_ms`.

    A member without GPUs that fits gets an empty tuple.
    """
    device_free = capacity.device_free[row]
    is_booked = state.reservations.any_upcoming_on(state.fleet.ids[row])
    if capacity.planned_starts is not NO_PLANNED_STARTS or is_booked:
        if not demand.gpu:
            return () if _fits_without_gpus(state, capacity, row, demand, end_ms) else None
        # From here on, `device_free` is what stays free for the whole run.
        free, device_free = free_until(state, capacity, row, end_ms)
        if any(free[column] < amount for column, amount in demand.node_parts):
            return None
    if not demand.gpu:
        return ()
    if demand.gpu < DEVICE_UNITS and demand.is_fragmentation_aware:
        device = least_fragmenting_device(state, capacity, row, demand, device_free)
        return ((device, demand.gpu),) if device >= 0 else None
    return choose_by_policy(state, demand, device_free, state.fleet.model_mask(*demand.cards)[row])


def _fits_without_gpus(
    state: State, capacity: FreeCapacity, row: int, demand: Demand, end_ms: int
) -> bool:
    """Check a demand without GPUs. Unlike `free_until`, read only the requested kinds."""
    node_id = state.fleet.ids[row]
    free_now = state.fleet.matrix.free
    plans = capacity.planned_starts
    if capacity.free is free_now and plans is not None:
        if not state.reservations.any_upcoming_on(node_id):
            possible = plans.possible_on_supplier(node_id)
            if not possible or _has_room_beside(state, row, demand, possible):
                return True
        elif not plans.on_supplier(node_id):
            # With no plans and no tentative members, the cached profile is all that matters.
            times, free, _ = booked_profile(state, row)
            # `free` has one entry per reservation start. If none precedes the end, the member fits.
            before_end = free[: times.searchsorted(end_ms or FOREVER_MS)]
            return all(
                min(before_end[:, column].tolist(), default=amount) >= amount
                for column, amount in demand.node_parts
            )
    # Tentatively placed members also occupy the node until `end_ms`.
    needs = []
    for column, amount in demand.node_parts:
        taken = free_now.item(row, column) - capacity.free.item(row, column)
        needs.append((column, state.kinds.names[column], amount, taken))
    # `active` is the planned starts that need capacity at that point.
    for free_then, _, active, has_ended in _points_to_check(state, capacity, row, end_ms):
        for column, kind, amount, taken in needs:
            remaining = free_then.item(column) - amount
            # `has_ended` occurs only at a claim that starts after the member's end. Earlier tentative
            # members are gone by then, but this one must still leave the claim its capacity.
            if not has_ended:
                remaining -= taken
            for planned in active:
                remaining -= planned.amounts[node_id].get(kind, 0)
            if remaining < 0:
                return False
    return True


def _has_room_beside(state: State, row: int, demand: Demand, plans: Sequence[PlannedStart]) -> bool:
    """Return True if a node has room for a member and all of these plans, so that no rank matters.

    Without reservations, its free capacity only grows, and so the present suffices to tell.
    """
    node_id = state.fleet.ids[row]
    if state.reservations.on_supplier(node_id):
        return False
    work.spend(len(plans))
    planned = [plan.amounts[node_id] for plan in plans]
    for column, amount in demand.node_parts:
        kind = state.kinds.names[column]
        kept = sum(amounts.get(kind, 0) for amounts in planned)
        if state.fleet.matrix.free.item(row, column) < amount + kept:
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
    for point in _points_to_check(state, capacity, row, end_ms):
        remaining = point.free.copy()
        devices_left = point.device_free.copy()
        if not point.has_ended:
            remaining -= taken
            devices_left -= devices_taken
        for planned in point.planned_starts:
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
    if capacity.planned_starts is None:
        return
    planned_starts = capacity.planned_starts.on_supplier(state.fleet.ids[row])
    if planned_starts or state.reservations.any_upcoming():
        yield from time_points(
            state, row, planned_starts, until_ms=end_ms, is_end_imposed=capacity.is_end_imposed
        )

"""Project free capacity into the future, for one row or the whole fleet.

Capacity returns when allocations reach their end time and when open reservations close. It falls
only when a booked reservation starts, so checking those starts covers a whole interval.

Allocations without an end time are assumed to run forever. Lease expiry is ignored because leases
can be renewed. Capacity drawn from a reservation is free only when the reservation closes. With
`victims=True`, preemption deadlines also count as end times, although a preemption can still be
cancelled.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.state.allocations import Part
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.planned_starts import PlannedStart
from raftalloc.core.state.reservations import Reservation, reserved_amounts, reserved_devices
from raftalloc.core.state.root import State

Profile = list[tuple[int, Column, Column]]
"""`(start_ms, free, device_free)` at each booked reservation's start, in time order, with bookings
subtracted. The arrays are `(kinds,)` and `(devices,)`.
"""
_PROJECTIONS_MAX = 16
"""Maximum number of cached fleet projections: 2.6 MB each at 10,000 nodes."""


def capacity_profile(state: State, row: int) -> Profile:
    """Return a row's read-only profile. O(reservations on the row) when cached."""
    booked = state.reservations.upcoming_on(state.fleet.ids[row])
    starts = dict.fromkeys(reservation.event.start_ms for reservation in booked)
    return [(start, *project_row_cached(state, row, start)) for start in starts]


class TimePoint(NamedTuple):
    """A row's capacity at a future time that a placement must check.

    Attributes:
        free: Read-only, `(kinds,)`.
        device_free: Read-only, `(devices,)`.
        planned_starts: Starts active at that time, not yet subtracted.
        has_ended: Whether the members being placed have ended by then.
    """

    free: Column
    device_free: Column
    planned_starts: list[PlannedStart]
    has_ended: bool


def time_points(
    state: State, row: int, planned_starts: Sequence[PlannedStart], *, until_ms: int
) -> Iterator[TimePoint]:
    """Yield a row's capacity at each reservation or planned start before `until_ms`.

    An `until_ms` of 0 means no end. A start held by a preemptor is checked even if it is later, and
    assumes that its victims have ended.
    """
    booked = state.reservations.upcoming_on(state.fleet.ids[row])
    times = [window.event.start_ms for window in booked]
    times += [planned.event.start_ms for planned in planned_starts]
    held = dict.fromkeys(planned.event.start_ms for planned in planned_starts if planned.event.held)
    for time_ms in dict.fromkeys(times):
        has_ended = 0 < until_ms <= time_ms
        if has_ended and time_ms not in held:
            continue
        active = [planned for planned in planned_starts if planned.is_active(time_ms)]
        yield TimePoint(
            *project_row_cached(state, row, time_ms, victims=time_ms in held), active, has_ended
        )


def project_row_cached(
    state: State, row: int, at_ms: int, *, victims: bool = False
) -> tuple[Column, Column]:
    """Return `project_row` from a cache. The arrays must not be modified.

    Allocation starts and ends update the cache in place. Other changes to the row, including its
    reservations and planned starts, clear it.
    """
    cache = state.timeline_cache.setdefault(row, {})
    projection: tuple[Column, Column] | None = cache.get((at_ms, victims))
    if projection is None:
        projection = cache[at_ms, victims] = project_row(state, row, at_ms, victims=victims)
    return projection


def update_projections(
    state: State, allocation_row: int, rows: Iterable[int], parts: Sequence[Part], sign: int
) -> None:
    """Update cached projections after an allocation starts (`sign` +1) or ends (-1).

    Projections at or after its end time are unaffected. A new allocation can invalidate only
    planned starts before its end, and a release invalidates none.
    """
    allocations = state.allocations
    if allocations.get(allocation_row, "reservation_id"):
        for row in rows:
            state.invalidate_timeline(row)
        return
    ends_ms, known_end_ms = (
        allocations.get(allocation_row, "ends_ms"),
        allocations.known_end_ms(allocation_row),
    )
    for row in rows:
        for (at_ms, victims), (free, device_free) in state.timeline_cache.get(row, {}).items():
            if 0 < (known_end_ms if victims else ends_ms) <= at_ms:
                continue
            for kind, amount, supplier in parts:
                if supplier == row:
                    free[kind] -= sign * amount
            if allocations.get(allocation_row, "node") == row:
                for device in allocations.devices(allocation_row):
                    device_free[device] -= sign * allocations.get(allocation_row, "device_amount")
        if sign > 0:
            state.planned_starts.mark_unchecked(state.fleet.ids[row], ends_ms)


def project_row(
    state: State, row: int, at_ms: int, *, victims: bool = False
) -> tuple[Column, Column]:
    """Return a row's free `(kinds,)` and `(devices,)` arrays at a future time.

    O(allocations and reservations on the row).
    """
    free = state.fleet.matrix.free[row].copy()
    device_free = state.fleet.device_free[row].copy()
    allocations = state.allocations
    for allocation_row in allocations.supplier_index.rows(row):
        ends_ms = _release_ms(state, allocation_row, victims=victims)
        if not ends_ms or ends_ms > at_ms:
            continue
        for kind, amount, supplier in allocations.parts(allocation_row):
            if supplier == row:
                free[kind] += amount
        if allocations.get(allocation_row, "node") == row:
            for device in allocations.devices(allocation_row):
                device_free[device] += allocations.get(allocation_row, "device_amount")
    node_id = state.fleet.ids[row]
    for reservation in state.reservations.on_supplier(node_id):
        _apply_reservation(state, reservation, node_id, at_ms, free, device_free)
    return free, device_free


def _release_ms(state: State, allocation_row: int, *, victims: bool) -> int:
    """Return when an allocation's resources become available to others, or 0 for never."""
    reservation = state.reservations.by_id.get(
        state.allocations.get(allocation_row, "reservation_id")
    )
    if reservation:
        return reservation.event.end_ms
    allocations = state.allocations
    return (
        allocations.known_end_ms(allocation_row)
        if victims
        else allocations.get(allocation_row, "ends_ms")
    )


def allocations_released_by(state: State, at_ms: int, *, victims: bool = False) -> Column:
    """Return the allocation rows whose resources are available to others by `at_ms`."""
    table = state.allocations.table
    ends = (
        state.allocations.known_ends() if victims else table.columns["ends_ms"][: table.high_water]
    )
    drawn = table.columns["reservation_id"][: table.high_water] != 0
    rows: Column = np.flatnonzero((ends > 0) & (ends <= at_ms) & ~drawn)
    closed = [
        row
        for reservation_id, reservation in state.reservations.by_id.items()
        if reservation.open and reservation.event.end_ms <= at_ms
        for row in state.allocations.by_reservation.get(reservation_id, ())
    ]
    return np.concatenate([rows, np.array(closed, np.int64)])


def _apply_reservation(
    state: State,
    reservation: Reservation,
    node_id: str,
    at_ms: int,
    free: Column,
    device_free: Column,
) -> None:
    """Adjust one row's arrays for a reservation that opens or closes by `at_ms`."""
    booking = reservation.event
    if reservation.open and booking.end_ms <= at_ms:
        for kind, supplier in zip(reservation.remaining, booking.suppliers, strict=True):
            if supplier == node_id:
                free[state.kinds.column(kind)] += reservation.remaining[kind]
        if booking.node_id == node_id:
            for device, units in reservation.devices.items():
                device_free[device] += units
    elif not reservation.open and booking.start_ms <= at_ms < booking.end_ms:
        for kind, amount in reserved_amounts(reservation, node_id):
            free[state.kinds.column(kind)] -= amount
        for device, units in reserved_devices(reservation, node_id).items():
            device_free[device] -= units


def min_free_during(
    state: State, start_ms: int, end_ms: int, *, moving_id: int = 0
) -> tuple[Column, Column]:
    """Return each row's minimum free capacity in `[start_ms, end_ms)`, net of bookings.

    The arrays are `(rows, kinds)` and `(rows, devices)`. Reservation `moving_id` is being relocated
    and is ignored. Costs O(live allocations), plus O(rows * kinds) per reservation that starts in
    the interval.
    """
    starts = (reservation.event.start_ms for reservation in state.reservations.upcoming())
    times = dict.fromkeys(time_ms for time_ms in starts if start_ms < time_ms < end_ms)
    releases = ReleaseSchedule(state, victims=False)
    free, device_free = project_fleet(releases, start_ms, moving_id)
    for time_ms in times:
        free_then, devices_then = project_fleet(releases, time_ms, moving_id)
        free = np.minimum(free, free_then)
        device_free = np.minimum(device_free, devices_then)
    return np.asfortranarray(free), device_free


def project_fleet(
    releases: ReleaseSchedule, at_ms: int, moving_id: int = 0
) -> tuple[Column, Column]:
    """Return free `(rows, kinds)` and `(rows, devices)`, net of bookings but `moving_id`."""
    free, device_free = releases.free_at(at_ms)
    state = releases.state
    for reservation_id, reservation in state.reservations.by_id.items():
        if reservation_id != moving_id:
            _apply_reservation_to_fleet(state, reservation, at_ms, free, device_free)
    return free, device_free


def project_releases(releases: ReleaseSchedule, at_ms: int) -> tuple[Column, Column]:
    """Project the fleet without bookings, so that the result never decreases with time."""
    free, device_free = releases.free_at(at_ms)
    state = releases.state
    for reservation in state.reservations.by_id.values():
        if reservation.open:
            _apply_reservation_to_fleet(state, reservation, at_ms, free, device_free)
    return free, device_free


def _apply_reservation_to_fleet(
    state: State, reservation: Reservation, at_ms: int, free: Column, device_free: Column
) -> None:
    for node_id in dict.fromkeys(reservation.event.suppliers):
        row = state.fleet.row(node_id)
        _apply_reservation(state, reservation, node_id, at_ms, free[row], device_free[row])


@dataclass(frozen=True, slots=True)
class _ReleasedAmounts:
    """Amounts released by each allocation, in compressed sparse row form.

    `starts` is `(allocations + 1,)` and holds offsets into `indexes` and `amounts`.
    """

    starts: Column
    indexes: Column
    amounts: Column

    def add(self, flat: Column, begin: int, end: int) -> None:
        """Add the amounts of allocations `[begin, end)` to `flat`."""
        items = slice(self.starts.item(begin), self.starts.item(end))
        np.add.at(flat, self.indexes[items], self.amounts[items])


class ReleaseSchedule:
    """Allocations sorted by end time. Valid only while the state is unchanged.

    A backfill search projects one state to many times. Each projection extends the nearest earlier
    one, so a search costs about one pass over the allocations plus a matrix copy per time.
    """

    def __init__(self, state: State, *, victims: bool) -> None:
        self.state = state
        ends = _release_times(state, victims=victims)
        rows = np.flatnonzero(ends > 0)
        rows = rows[np.argsort(ends[rows], kind="stable")]
        self._ends = ends[rows]
        self._amounts = _index_amounts(state, rows)
        self._units = _index_device_units(state, rows)
        self._cache: dict[int, tuple[Column, Column]] = {}

    def free_at(self, at_ms: int) -> tuple[Column, Column]:
        """Return new `(rows, kinds)` and `(rows, devices)` arrays with releases applied."""
        ended = int(np.searchsorted(self._ends, at_ms, side="right"))
        if ended not in self._cache:
            if len(self._cache) >= _PROJECTIONS_MAX:
                del self._cache[next(iter(self._cache))]
            self._cache[ended] = self._project(ended)
        free, device_free = self._cache[ended]
        return free.copy(order="F"), device_free.copy()

    def _project(self, ended: int) -> tuple[Column, Column]:
        fleet = self.state.fleet
        begin = max((before for before in self._cache if before <= ended), default=0)
        free, device_free = self._cache.get(begin, (fleet.matrix.free, fleet.device_free))
        free, device_free = free.copy(order="F"), device_free.copy()
        self._amounts.add(free.reshape(-1, order="F"), begin, ended)
        self._units.add(device_free.reshape(-1), begin, ended)
        return free, device_free


def _release_times(state: State, *, victims: bool) -> Column:
    """Return `_release_ms` for every row of the allocation table."""
    allocations, table = state.allocations, state.allocations.table
    ends = allocations.known_ends() if victims else table.columns["ends_ms"][: table.high_water]
    ends = np.where(table.columns["reservation_id"][: table.high_water] == 0, ends, 0)
    for reservation_id, drawn in allocations.by_reservation.items():
        reservation = state.reservations.by_id.get(reservation_id)
        if reservation is not None and reservation.open:
            ends[list(drawn)] = reservation.event.end_ms
    return ends


def _index_amounts(state: State, rows: Column) -> _ReleasedAmounts:
    """Index the allocations' amounts into the flattened column-major matrix."""
    columns = state.allocations.table.columns
    counts = columns["kind_count"][rows]
    held = np.arange(columns["kinds"].shape[1]) < counts[:, None]
    indexes = columns["kinds"][rows] * len(state.fleet.matrix.score) + columns["suppliers"][rows]
    return _ReleasedAmounts(_offsets(counts), indexes[held], columns["amounts"][rows][held])


def _index_device_units(state: State, rows: Column) -> _ReleasedAmounts:
    """Index the allocations' GPU units into the flattened row-major device array."""
    columns, devices = state.allocations.table.columns, state.fleet.device_free.shape[1]
    counts = np.zeros(len(rows), np.int64)
    holders = np.flatnonzero(columns["devices"][rows])
    rows = rows[holders]
    numbers = np.arange(devices)
    held: NDArray[np.bool_] = (columns["devices"][rows][:, None] >> numbers) & 1 == 1
    counts[holders] = held.sum(axis=1)
    indexes = (columns["node"][rows][:, None] * devices + numbers)[held]
    units = np.broadcast_to(columns["device_amount"][rows][:, None], held.shape)[held]
    return _ReleasedAmounts(_offsets(counts), indexes, units)


def _offsets(counts: Column) -> Column:
    starts = np.zeros(len(counts) + 1, np.int64)
    np.cumsum(counts, out=starts[1:])
    return starts

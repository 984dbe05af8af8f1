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
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftalloc.core import work
from raftalloc.core.state.allocations.table import Part
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.queue.planned_starts import PlannedStart
from raftalloc.core.state.reservations.bookings import (
    FOREVER_MS,
    BookingColumns,
    accumulate,
    join_bookings,
)
from raftalloc.core.state.reservations.spare_capacity import Profile as Profile
from raftalloc.core.state.reservations.spare_capacity import SpareCapacity
from raftalloc.core.state.root import State

_PROJECTIONS_MAX = 16
"""Maximum number of cached fleet projections: 2.6 MB each at 10,000 nodes."""


class Changes(NamedTuple):
    """Changes to free capacity. A slot is a kind column, or `~number` for a GPU device."""

    rows: Column
    slots: Column
    times: Column
    amounts: Column

    def select(self, which: Column | NDArray[np.bool_] | slice) -> Changes:
        return Changes(self.rows[which], self.slots[which], self.times[which], self.amounts[which])

    def add_to(self, free: Column, device_free: Column) -> None:
        """Apply all changes to `(rows, kinds)` and `(rows, devices)` arrays."""
        kinds = self
        is_device = self.slots < 0
        if is_device.any():
            kinds = self.select(~is_device)
            devices = self.select(is_device)
            np.add.at(device_free, (devices.rows, ~devices.slots), devices.amounts)
        np.add.at(free, (kinds.rows, kinds.slots), kinds.amounts)


def join_changes(*changes: Changes) -> Changes:
    return Changes(*map(np.concatenate, zip(*changes, strict=True)))


def booking_changes(found: BookingColumns) -> Changes:
    """Return the capacity that bookings take and return. Open ones have already taken theirs."""
    return join_changes(
        Changes(found.row, found.slot, found.start_ms, -found.amount * (found.start_ms > 0)),
        Changes(found.row, found.slot, found.end_ms, found.amount),
    )


def releases_of(state: State, rows: Column, times: Column) -> Changes:
    """Return the capacity freed if each of the allocation `rows` ends at its entry of `times`."""
    work.spend(30 + len(rows) // 8)
    columns = state.allocations.table.columns
    held = np.arange(columns["kinds"].shape[1]) < columns["kind_count"][rows][:, None]
    for index in work.counted(columns["replaces"][rows].nonzero()[0].tolist(), 15):
        parts = state.allocations.parts(rows[index])
        supplied = state.supplied_parts(rows[index])
        held[index, : len(parts)] = [part in supplied for part in parts]
    owners, positions = held.nonzero()
    suppliers, kinds, amounts = (
        columns[name][rows[owners], positions].astype(np.int64)
        for name in ("suppliers", "kinds", "amounts")
    )
    work.spend(len(rows) // 8)
    changes = Changes(suppliers, kinds, times[owners], amounts)
    holders = columns["devices"][rows].nonzero()[0]
    if not len(holders):
        return changes
    numbers = np.arange(state.fleet.device_free.shape[1])
    owners, devices = ((columns["devices"][rows[holders]][:, None] >> numbers) & 1).nonzero()
    rows = rows[holders[owners]]
    times = times[holders[owners]]
    return join_changes(
        changes, Changes(columns["node"][rows], ~devices, times, columns["device_amount"][rows])
    )


def release_times(state: State, rows: Column | slice, *, victims: bool) -> Column:
    """Return each allocation's end, or `FOREVER_MS`. A draw returns to its reservation instead."""
    columns = state.allocations.table.columns
    ends = np.where(columns["ends_ms"][rows] > 0, columns["ends_ms"][rows], FOREVER_MS)
    if victims:
        deadlines = columns["preempt_ms"][rows]
        np.minimum(ends, deadlines, out=ends, where=deadlines > 0)
    ends[columns["reservation_id"][rows] != 0] = FOREVER_MS
    return ends


# One row


def allocations_on(state: State, row: int) -> Column:
    """Return the rows of the allocations on a node or provider."""
    return np.array(state.allocations.supplier_index.rows(row), np.int64)


def build_profile(
    state: State, row: int, times: Column, *, victims: bool = False, ended: Column | None = None
) -> Profile:
    """Project a row to ascending `times` in one pass, without the allocation rows in `ended`."""
    rows = allocations_on(state, row)
    ends = release_times(state, rows, victims=victims)
    if ended is not None:
        ends[np.isin(rows, ended)] = 0
    changes = releases_of(state, rows, ends)
    if state.reservations.by_id and len(times):
        found = state.reservations.bookings.on_row(row, times.item(0), times.item(-1) + 1)
        changes = join_changes(changes, booking_changes(found))
    changes = changes.select(changes.rows == row)
    work.spend(50 + len(changes.rows) // 8)
    free_now = state.fleet.matrix.free[row]
    devices_now = state.fleet.device_free[row]
    # The extra step collects the changes after the last time.
    free = np.zeros((len(times) + 1, len(free_now)), np.int64)
    device_free = np.zeros((len(times) + 1, len(devices_now)), np.int64)
    free[0] = free_now
    device_free[0] = devices_now
    changes._replace(rows=times.searchsorted(changes.times)).add_to(free, device_free)
    return Profile(times, free[:-1].cumsum(axis=0), device_free[:-1].cumsum(axis=0))


def build_booked_profile(state: State, row: int) -> Profile:
    """Project a row to the starts of its upcoming reservations."""
    starts = state.reservations.bookings.on_row(row).start_ms
    return build_profile(state, row, np.unique(starts[starts > 0]))


def booked_rows(state: State) -> list[int]:
    """Return the fleet rows that have upcoming reservations."""
    rows = map(state.fleet.row, state.reservations.upcoming_suppliers())
    return [row for row in rows if row >= 0]


def spare_table(state: State) -> SpareCapacity:
    """Return `Caches.spare`, emptied if the fleet's arrays have grown. Rows may be missing."""
    rows, kinds = state.fleet.matrix.free.shape
    shape = rows, kinds, state.fleet.device_free.shape[1]
    if state.caches.spare.shape != shape:
        state.caches.spare.reset(shape, booked_rows(state))
    return state.caches.spare


def full_spare_table(state: State) -> SpareCapacity:
    """Return `spare_table` with no row missing."""
    spare = spare_table(state)
    for row in work.counted(list(spare.missing), 1):
        if state.reservations.any_upcoming_on(state.fleet.ids[row]):
            spare.fill(row, build_booked_profile(state, row))
    spare.missing.clear()
    return spare


def booked_profile(state: State, row: int) -> Profile:
    """Return the cached `build_booked_profile`. The arrays must not be modified."""
    spare = spare_table(state)
    if row in spare.missing:
        spare.fill(row, build_booked_profile(state, row))
    return spare.get(row)


def capacity_profile(state: State, row: int) -> list[tuple[int, Column, Column]]:
    """Return `booked_profile` as `(start_ms, free, device_free)` tuples."""
    if not state.reservations.any_upcoming_on(state.fleet.ids[row]):
        return []
    times, free, device_free = booked_profile(state, row)
    return list(zip(times.tolist(), free, device_free, strict=True))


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
    state: State,
    row: int,
    planned_starts: Sequence[PlannedStart],
    *,
    until_ms: int,
    all_plans: bool,
) -> Iterator[TimePoint]:
    """Yield the lowest points of a row's capacity before `until_ms` (0 for no end).

    There is one for each planned start, and one for the reservations that start between successive
    starts and ends of plans. A start held by a preemptor is checked even if it is later, and assumes
    that its victims have ended. With `all_plans`, `until_ms` applies only to reservations and waits.
    """
    held = dict.fromkeys(planned.event.start_ms for planned in planned_starts if planned.is_claim)
    starts = dict.fromkeys(planned.event.start_ms for planned in planned_starts)
    queued = dict.fromkeys(each.event.start_ms for each in planned_starts if not each.is_wait)
    awaited = dict.fromkeys(each.event.start_ms for each in planned_starts if each.is_wait)
    for time_ms in starts:
        has_ended = 0 < until_ms <= time_ms and not (all_plans and time_ms in queued)
        if has_ended and time_ms not in held:
            continue
        active = [planned for planned in planned_starts if planned.is_active(time_ms)]
        yield TimePoint(
            *project_row_cached(state, row, time_ms, victims=time_ms in held), active, has_ended
        )
    if not state.reservations.any_upcoming_on(state.fleet.ids[row]):
        return
    times, free, device_free = booked_profile(state, row)
    until_ms = until_ms or FOREVER_MS
    edges = sorted([0, *starts, *(planned.event.end_ms for planned in planned_starts), until_ms])
    for from_ms, to_ms in pairwise(edge for edge in edges if edge <= until_ms):
        # `booked_horizons` does not count on a migration's victims, so neither may this.
        is_checked = from_ms in starts and from_ms not in awaited
        first, last = times.searchsorted((from_ms + is_checked, to_ms)).tolist()
        if first < last:
            active = [planned for planned in planned_starts if planned.is_active(from_ms)]
            lowest = free[first:last].min(axis=0), device_free[first:last].min(axis=0)
            yield TimePoint(*lowest, active, has_ended=False)


def project_row(
    state: State, row: int, at_ms: int, *, victims: bool = False
) -> tuple[Column, Column]:
    """Return a row's free `(kinds,)` and `(devices,)` arrays at a future time."""
    _, free, device_free = build_profile(state, row, np.array([at_ms]), victims=victims)
    return free[0], device_free[0]


def project_row_cached(
    state: State, row: int, at_ms: int, *, victims: bool = False
) -> tuple[Column, Column]:
    """Return `project_row` from the `RowCache`. The arrays must not be modified."""
    work.spend(15)
    points = state.caches.timelines.setdefault(row, {})
    if (at_ms, victims) not in points:
        if not victims and state.reservations.any_upcoming_on(state.fleet.ids[row]):
            times, free, device_free = booked_profile(state, row)
            index = times.searchsorted(at_ms)
            if index < len(times) and times[index] == at_ms:
                return free[index], device_free[index]
        points[at_ms, victims] = project_row(state, row, at_ms, victims=victims)
    return points[at_ms, victims]


def update_projections(
    state: State, allocation_row: int, rows: Iterable[int], parts: Sequence[Part], sign: int
) -> None:
    """Update cached projections after an allocation starts (`sign` +1) or ends (-1).

    Projections at or after its end time are unaffected. The allocation must not be a draw.
    """
    allocations = state.allocations
    ends_ms = allocations.get(allocation_row, "ends_ms")
    known_end_ms = allocations.known_end_ms(allocation_row)
    for row in rows:
        for free, device_free in _projections_before(state, row, ends_ms, known_end_ms):
            for kind, amount, supplier in parts:
                if supplier == row:
                    free[kind] -= sign * amount
            if allocations.get(allocation_row, "node") == row:
                for device in allocations.devices(allocation_row):
                    device_free[device] -= sign * allocations.get(allocation_row, "device_amount")


def _projections_before(
    state: State, row: int, ends_ms: int, known_end_ms: int
) -> Iterator[tuple[Column, Column]]:
    """Yield the cached arrays that precede an allocation's end, indexed by kind and by device."""
    for (at_ms, victims), projection in state.caches.timelines.get(row, {}).items():
        if not 0 < (known_end_ms if victims else ends_ms) <= at_ms:
            yield projection
    if state.caches.spare.size and spare_table(state).arrays.counts[row]:
        times, free, device_free = state.caches.spare.get(row)
        count = times.searchsorted(ends_ms or FOREVER_MS)
        yield free[:count].T, device_free[:count].T


# The whole fleet


def min_free_during(
    state: State,
    start_ms: int,
    end_ms: int,
    *,
    moving_id: int = 0,
    ended: Column | None = None,
    expected: BookingColumns | None = None,
) -> tuple[Column, Column]:
    """Return each row's minimum free capacity in `[start_ms, end_ms)`, net of bookings.

    The arrays are `(rows, kinds)` and `(rows, devices)`. The capacity of reservation `moving_id` and
    of the allocation rows in `ended` counts as free. The bookings in `expected` count as made.
    """
    end_ms = max(end_ms, start_ms + 1)
    ends = release_times(state, slice(state.allocations.table.high_water), victims=False)
    if ended is not None:
        ends[ended] = start_ms
    found = state.reservations.bookings.during(start_ms, end_ms)
    if expected is not None:
        found = join_bookings(found, expected.where(expected.row >= 0))
    is_moving = found.reservation_id == moving_id
    found.end_ms[is_moving] = found.start_ms[is_moving]
    changes = booking_changes(found)
    free, device_free = _free_without(state, ends <= start_ms)
    work.spend(200 + len(free) // 20 + len(changes.rows) // 8 + len(ends) // 200)
    changes.select(changes.times <= start_ms).add_to(free, device_free)
    if (found.start_ms > start_ms).any():
        rows = np.flatnonzero((ends > start_ms) & (ends < end_ms))
        changes = join_changes(releases_of(state, rows, ends[rows]), changes)
        later = changes.select((changes.times > start_ms) & (changes.times < end_ms))
        _deepest_dips(later, len(free)).add_to(free, device_free)
    return free, device_free


def _free_without(state: State, has_ended: NDArray[np.bool_]) -> tuple[Column, Column]:
    """Return new free arrays without some allocations. Successive moves share one computation."""
    fleet = state.fleet
    shapes = fleet.matrix.free.shape, fleet.device_free.shape
    key = fleet.matrix.version, shapes, has_ended.tobytes()
    if state.caches.released is None or state.caches.released[0] != key:
        free = fleet.matrix.free.copy(order="F")
        device_free = fleet.device_free.copy()
        rows = np.flatnonzero(has_ended)
        releases_of(state, rows, np.zeros_like(rows)).add_to(free, device_free)
        state.caches.released = key, free, device_free
    _, free, device_free = state.caches.released
    return free.copy(order="F"), device_free.copy()


def _deepest_dips(changes: Changes, row_count: int) -> Changes:
    """Reduce changes to the largest net decrease of each row and slot."""
    steps = accumulate(changes.slots * row_count + changes.rows, changes.times, changes.amounts)
    cells, firsts = np.unique(steps.keys, return_index=True)
    dips = np.minimum(np.minimum.reduceat(steps.levels, firsts), 0)
    return Changes(cells % row_count, cells // row_count, steps.times[firsts], dips)


def allocations_released_by(state: State, at_ms: int, *, victims: bool = False) -> Column:
    """Return the allocation rows whose quota is available to others by `at_ms`."""
    ends = release_times(state, slice(state.allocations.table.high_water), victims=victims)
    for reservation_id, draws in state.allocations.by_reservation.items():
        ends[list(draws)] = state.reservations.by_id[reservation_id].until_ms
    return state.charged_rows(np.flatnonzero(ends <= at_ms))


def project_fleet(releases: ReleaseSchedule, at_ms: int) -> tuple[Column, Column]:
    """Return free `(rows, kinds)` and `(rows, devices)`, net of bookings."""
    return _project_fleet(releases, at_ms, booked_before_ms=at_ms + 1)


def project_releases(releases: ReleaseSchedule, at_ms: int) -> tuple[Column, Column]:
    """Project the fleet without bookings, so that the result never decreases with time."""
    return _project_fleet(releases, at_ms, booked_before_ms=0)


def _project_fleet(
    releases: ReleaseSchedule, at_ms: int, *, booked_before_ms: int
) -> tuple[Column, Column]:
    free, device_free = releases.free_at(at_ms)
    work.spend(50 + len(free) // 20)
    if releases.state.reservations.by_id:
        changes = booking_changes(
            releases.state.reservations.bookings.during(at_ms, booked_before_ms)
        )
        changes.select(changes.times <= at_ms).add_to(free, device_free)
    return free, device_free


class ReleaseSchedule:
    """Releases sorted by time. Valid only while the state is unchanged.

    A backfill search projects one state to many times. Each projection extends the nearest earlier
    one, so a search costs about one pass over the allocations plus a matrix copy per time.
    """

    def __init__(self, state: State, *, victims: bool) -> None:
        self.state = state
        ends = release_times(state, slice(state.allocations.table.high_water), victims=victims)
        rows = np.flatnonzero(ends < FOREVER_MS)
        changes = releases_of(state, rows, ends[rows])
        work.spend(len(rows) // 8)
        self._changes = changes.select(np.argsort(changes.times, kind="stable"))
        self._cache: dict[int, tuple[Column, Column]] = {}

    def free_at(self, at_ms: int) -> tuple[Column, Column]:
        """Return new `(rows, kinds)` and `(rows, devices)` arrays with releases applied."""
        ended = int(np.searchsorted(self._changes.times, at_ms, side="right"))
        if ended not in self._cache:
            if len(self._cache) >= _PROJECTIONS_MAX:
                del self._cache[next(iter(self._cache))]
            self._cache[ended] = self._project(ended)
        free, device_free = self._cache[ended]
        return free.copy(order="F"), device_free.copy()

    def _project(self, ended: int) -> tuple[Column, Column]:
        fleet = self.state.fleet
        begin = max((before for before in self._cache if before <= ended), default=0)
        work.spend((ended - begin) // 16)
        free, device_free = self._cache.get(begin, (fleet.matrix.free, fleet.device_free))
        free = free.copy(order="F")
        device_free = device_free.copy()
        self._changes.select(slice(begin, ended)).add_to(free, device_free)
        return free, device_free

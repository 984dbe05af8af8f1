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
from raftalloc.core.state.planned_starts import Promise
from raftalloc.core.state.reservations import Reservation, amount_on, takes_devices
from raftalloc.core.state.root import State

Profile = list[tuple[int, Column, Column]]
"""`(start_ms, free, device_free)` at each booked reservation's start, in time order, with bookings
subtracted. The arrays are `(kinds,)` and `(devices,)`.
"""
_KEPT_MAX = 16
"""Maximum number of cached fleet projections: 2.6 MB each at 10,000 nodes."""


def profile_of(state: State, row: int) -> Profile:
    """Return a row's read-only profile. O(reservations on the row) when cached."""
    booked = state.reservations.booked_on(state.fleet.ids[row])
    starts = dict.fromkeys(reservation.made.start_ms for reservation in booked)
    return [(start, *known_at(state, row, start)) for start in starts]


class Moment(NamedTuple):
    """A row's capacity at a future time that a placement must check.

    Attributes:
        free: Read-only, `(kinds,)`.
        device_free: Read-only, `(devices,)`.
        planned_starts: Starts active at that time, not yet subtracted.
        has_ended: Whether the members being placed have ended by then.
    """

    free: Column
    device_free: Column
    promises: list[Promise]
    is_over: bool


def moments_of(
    state: State, row: int, promised: Sequence[Promise], *, until_ms: int
) -> Iterator[Moment]:
    """Yield a row's capacity at each reservation or planned start before `until_ms`.

    An `until_ms` of 0 means no end. A start held by a preemptor is checked even if it is later, and
    assumes that its victims have ended.
    """
    booked = state.reservations.booked_on(state.fleet.ids[row])
    moments = [window.made.start_ms for window in booked]
    moments += [promise.made.start_ms for promise in promised]
    held = dict.fromkeys(promise.made.start_ms for promise in promised if promise.made.held)
    for moment in dict.fromkeys(moments):
        is_over = 0 < until_ms <= moment
        if is_over and moment not in held:
            continue
        active = [each for each in promised if each.is_active(moment)]
        yield Moment(*known_at(state, row, moment, victims=moment in held), active, is_over)


def known_at(state: State, row: int, at_ms: int, *, victims: bool = False) -> tuple[Column, Column]:
    """Return `project_row` from a cache. The arrays must not be modified.

    Allocation starts and ends update the cache in place. Other changes to the row, including its
    reservations and planned starts, clear it.
    """
    known = state.profiles.setdefault(row, {})
    found: tuple[Column, Column] | None = known.get((at_ms, victims))
    if found is None:
        found = known[at_ms, victims] = row_at(state, row, at_ms, victims=victims)
    return found


def charged(
    state: State, lease_row: int, rows: Iterable[int], parts: Sequence[Part], sign: int
) -> None:
    """Update cached projections after an allocation starts (`sign` +1) or ends (-1).

    Projections at or after its end time are unaffected. A new allocation can invalidate only
    planned starts before its end, and a release invalidates none.
    """
    leases = state.leases
    if leases.get(lease_row, "reservation_id"):
        for row in rows:
            state.forget_profile(row)
        return
    ends_ms, known_end_ms = leases.get(lease_row, "ends_ms"), leases.known_end_ms(lease_row)
    for row in rows:
        for (at_ms, victims), (free, device_free) in state.profiles.get(row, {}).items():
            if 0 < (known_end_ms if victims else ends_ms) <= at_ms:
                continue
            for kind, amount, supplier in parts:
                if supplier == row:
                    free[kind] -= sign * amount
            if leases.get(lease_row, "node") == row:
                for device in leases.devices(lease_row):
                    device_free[device] -= sign * leases.get(lease_row, "device_amount")
        if sign > 0:
            state.promises.touch(state.fleet.ids[row], ends_ms)


def row_at(state: State, row: int, at_ms: int, *, victims: bool = False) -> tuple[Column, Column]:
    """Return a row's free `(kinds,)` and `(devices,)` arrays at a future time.

    O(allocations and reservations on the row).
    """
    free = state.fleet.matrix.free[row].copy()
    device_free = state.fleet.device_free[row].copy()
    leases = state.leases
    for lease_row in leases.served.rows(row):
        ends_ms = _free_ms(state, lease_row, victims=victims)
        if not ends_ms or ends_ms > at_ms:
            continue
        for kind, amount, supplier in leases.parts(lease_row):
            if supplier == row:
                free[kind] += amount
        if leases.get(lease_row, "node") == row:
            for device in leases.devices(lease_row):
                device_free[device] += leases.get(lease_row, "device_amount")
    node_id = state.fleet.ids[row]
    for reservation in state.reservations.on(node_id):
        _account(state, reservation, node_id, at_ms, free, device_free)
    return free, device_free


def _free_ms(state: State, lease_row: int, *, victims: bool) -> int:
    """Return when an allocation's resources become available to others, or 0 for never."""
    reservation = state.reservations.by_id.get(state.leases.get(lease_row, "reservation_id"))
    if reservation:
        return reservation.made.end_ms
    leases = state.leases
    return leases.known_end_ms(lease_row) if victims else leases.get(lease_row, "ends_ms")


def free_by(state: State, at_ms: int, *, victims: bool = False) -> Column:
    """Return the allocation rows whose resources are available to others by `at_ms`."""
    table = state.leases.table
    ends = state.leases.known_ends() if victims else table.columns["ends_ms"][: table.high]
    drawn = table.columns["reservation_id"][: table.high] != 0
    rows: Column = np.flatnonzero((ends > 0) & (ends <= at_ms) & ~drawn)
    closed = [
        row
        for ident, reservation in state.reservations.by_id.items()
        if reservation.open and reservation.made.end_ms <= at_ms
        for row in state.leases.by_reservation.get(ident, ())
    ]
    return np.concatenate([rows, np.array(closed, np.int64)])


def _account(
    state: State,
    reservation: Reservation,
    node_id: str,
    at_ms: int,
    free: Column,
    device_free: Column,
) -> None:
    """Adjust one row's arrays for a reservation that opens or closes by `at_ms`."""
    made = reservation.made
    if reservation.open and made.end_ms <= at_ms:
        for kind, supplier in zip(reservation.remaining, made.suppliers, strict=True):
            if supplier == node_id:
                free[state.kinds.column(kind)] += reservation.remaining[kind]
        if made.node_id == node_id:
            for device, units in reservation.devices.items():
                device_free[device] += units
    elif not reservation.open and made.start_ms <= at_ms < made.end_ms:
        for kind, amount in amount_on(reservation, node_id):
            free[state.kinds.column(kind)] -= amount
        for device, units in takes_devices(reservation, node_id).items():
            device_free[device] -= units


def least_free(
    state: State, start_ms: int, end_ms: int, *, moving_id: int = 0
) -> tuple[Column, Column]:
    """Return each row's minimum free capacity in `[start_ms, end_ms)`, net of bookings.

    The arrays are `(rows, kinds)` and `(rows, devices)`. Reservation `moving_id` is being relocated
    and is ignored. Costs O(live allocations), plus O(rows * kinds) per reservation that starts in
    the interval.
    """
    starts = (reservation.made.start_ms for reservation in state.reservations.booked())
    moments = dict.fromkeys(moment for moment in starts if start_ms < moment < end_ms)
    returns = Returns(state, victims=False)
    free, device_free = all_at(returns, start_ms, moving_id)
    for moment in moments:
        then, devices_then = all_at(returns, moment, moving_id)
        free = np.minimum(free, then)
        device_free = np.minimum(device_free, devices_then)
    return np.asfortranarray(free), device_free


def all_at(returns: Returns, at_ms: int, moving_id: int = 0) -> tuple[Column, Column]:
    """Return free `(rows, kinds)` and `(rows, devices)`, net of bookings but `moving_id`."""
    free, device_free = returns.free_at(at_ms)
    state = returns.state
    for ident, reservation in state.reservations.by_id.items():
        if ident != moving_id:
            _account_all(state, reservation, at_ms, free, device_free)
    return free, device_free


def freed_by(returns: Returns, at_ms: int) -> tuple[Column, Column]:
    """Project the fleet without bookings, so that the result never decreases with time."""
    free, device_free = returns.free_at(at_ms)
    state = returns.state
    for reservation in state.reservations.by_id.values():
        if reservation.open:
            _account_all(state, reservation, at_ms, free, device_free)
    return free, device_free


def _account_all(
    state: State, reservation: Reservation, at_ms: int, free: Column, device_free: Column
) -> None:
    for node_id in dict.fromkeys(reservation.made.suppliers):
        row = state.fleet.row(node_id)
        _account(state, reservation, node_id, at_ms, free[row], device_free[row])


@dataclass(frozen=True, slots=True)
class _Given:
    """Amounts released by each allocation, in compressed sparse row form.

    `starts` is `(allocations + 1,)` and holds offsets into `indexes` and `amounts`.
    """

    starts: Column
    places: Column
    amounts: Column

    def add(self, flat: Column, begin: int, end: int) -> None:
        """Add the amounts of allocations `[begin, end)` to `flat`."""
        items = slice(self.starts.item(begin), self.starts.item(end))
        np.add.at(flat, self.places[items], self.amounts[items])


class Returns:
    """Allocations sorted by end time. Valid only while the state is unchanged.

    A backfill search projects one state to many times. Each projection extends the nearest earlier
    one, so a search costs about one pass over the allocations plus a matrix copy per time.
    """

    def __init__(self, state: State, *, victims: bool) -> None:
        self.state = state
        ends = _ends(state, victims=victims)
        rows = np.flatnonzero(ends > 0)
        rows = rows[np.argsort(ends[rows], kind="stable")]
        self._ends = ends[rows]
        self._amounts = _amounts(state, rows)
        self._units = _units(state, rows)
        self._kept: dict[int, tuple[Column, Column]] = {}

    def free_at(self, at_ms: int) -> tuple[Column, Column]:
        """Return new `(rows, kinds)` and `(rows, devices)` arrays with releases applied."""
        ended = int(np.searchsorted(self._ends, at_ms, side="right"))
        if ended not in self._kept:
            if len(self._kept) >= _KEPT_MAX:
                del self._kept[next(iter(self._kept))]
            self._kept[ended] = self._made(ended)
        free, device_free = self._kept[ended]
        return free.copy(order="F"), device_free.copy()

    def _made(self, ended: int) -> tuple[Column, Column]:
        fleet = self.state.fleet
        begin = max((before for before in self._kept if before <= ended), default=0)
        free, device_free = self._kept.get(begin, (fleet.matrix.free, fleet.device_free))
        free, device_free = free.copy(order="F"), device_free.copy()
        self._amounts.add(free.reshape(-1, order="F"), begin, ended)
        self._units.add(device_free.reshape(-1), begin, ended)
        return free, device_free


def _ends(state: State, *, victims: bool) -> Column:
    """Return `_release_ms` for every row of the allocation table."""
    leases, table = state.leases, state.leases.table
    ends = leases.known_ends() if victims else table.columns["ends_ms"][: table.high]
    ends = np.where(table.columns["reservation_id"][: table.high] == 0, ends, 0)
    for ident, drawn in leases.by_reservation.items():
        reservation = state.reservations.by_id.get(ident)
        if reservation is not None and reservation.open:
            ends[list(drawn)] = reservation.made.end_ms
    return ends


def _amounts(state: State, rows: Column) -> _Given:
    """Index the allocations' amounts into the flattened column-major matrix."""
    columns = state.leases.table.columns
    counts = columns["kind_count"][rows]
    held = np.arange(columns["kinds"].shape[1]) < counts[:, None]
    places = columns["kinds"][rows] * len(state.fleet.matrix.score) + columns["suppliers"][rows]
    return _Given(_starts(counts), places[held], columns["amounts"][rows][held])


def _units(state: State, rows: Column) -> _Given:
    """Index the allocations' GPU units into the flattened row-major device array."""
    columns, devices = state.leases.table.columns, state.fleet.device_free.shape[1]
    counts = np.zeros(len(rows), np.int64)
    holders = np.flatnonzero(columns["devices"][rows])
    rows = rows[holders]
    numbers = np.arange(devices)
    held: NDArray[np.bool_] = (columns["devices"][rows][:, None] >> numbers) & 1 == 1
    counts[holders] = held.sum(axis=1)
    places = (columns["node"][rows][:, None] * devices + numbers)[held]
    units = np.broadcast_to(columns["device_amount"][rows][:, None], held.shape)[held]
    return _Given(_starts(counts), places, units)


def _starts(counts: Column) -> Column:
    starts = np.zeros(len(counts) + 1, np.int64)
    np.cumsum(counts, out=starts[1:])
    return starts

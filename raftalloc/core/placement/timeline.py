"""What will be free: of one row at the start of each window booked on it, and of all rows over a window to be booked.

Between now and then, allocations that have a promised end give back, open reservations close, and booked windows take.
What is free on a row falls only where a window starts, so looking at the starts is looking at every moment.

An allocation without an end is taken to stay. Leases are not counted on: a lease may be renewed. What is drawn from a
window goes back to the window first, so it is free when that closes, and not before.

What running allocations give back, in the order of time: what will be free of all rows, at many moments.

Whoever looks for a start asks of one state at a hundred moments and more. The ends are put in order once; what is free
at a moment is then made from the nearest earlier moment that was asked for, by what is given back in between. So a
search costs about one pass over the allocations altogether, and a copy of the free columns a moment.

An allocation without an end is taken to stay, and a lease is not counted on; what is drawn from a window is free when
that closes (see `profiles`).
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
"""(start of a booked window, free (kinds,).

Device_free (devices,) at that moment with all booked windows taken), by start.
"""


def profile_of(state: State, row: int) -> Profile:
    """The profile of one row; not to be written to. O(windows on it), where they are known (`known_at`)."""
    booked = state.reservations.booked_on(state.fleet.ids[row])
    starts = dict.fromkeys(reservation.made.start_ms for reservation in booked)
    return [(start, *known_at(state, row, start)) for start in starts]


class Moment(NamedTuple):
    """A moment that a run must look at on a row: (kinds,) and (devices,) free then, not to be written to.

    promises: those that take theirs then. is_over: whether the run, and all that starts and ends with it, has ended.
    """

    free: Column
    device_free: Column
    promises: list[Promise]
    is_over: bool


def moments_of(
    state: State, row: int, promised: Sequence[Promise], *, until_ms: int
) -> Iterator[Moment]:
    """What is free on a row at each moment that a run from now to until_ms (0: for ever) must look at.

    The moments are the starts of windows booked on it, and of the promises given. What a held promise takes must be
    free at its start beside even a run that is over by then; the victims are taken to have ended.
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
    """As `row_at`, kept until something else happens to the row than a start or an end; not to be written to.

    What is asked for are starts of windows and promises on the row: with those, their moments go.
    """
    known = state.profiles.setdefault(row, {})
    found: tuple[Column, Column] | None = known.get((at_ms, victims))
    if found is None:
        found = known[at_ms, victims] = row_at(state, row, at_ms, victims=victims)
    return found


def charged(
    state: State, lease_row: int, rows: Iterable[int], parts: Sequence[Part], sign: int
) -> None:
    """An allocation has started (+1) on these rows, or ended (-1): bring what is known of them up to date.

    At a moment by which it ends by itself nothing changes: what it takes now it has given back then. So what starts is
    no matter to promises that start later than it ends, and what ends is to none.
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
    """(kinds,), (devices,): what is free on one row at a later moment. O(allocations and windows on the row).

    victims: whether their grace counts as their end. It is no certain one: they may be spared.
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
    """When what an allocation holds is free for others; 0: never by itself."""
    reservation = state.reservations.by_id.get(state.leases.get(lease_row, "reservation_id"))
    if reservation:
        return reservation.made.end_ms
    leases = state.leases
    return leases.known_end_ms(lease_row) if victims else leases.get(lease_row, "ends_ms")


def free_by(state: State, at_ms: int, *, victims: bool = False) -> Column:
    """Rows of `leases` whose resources are free for others by a later moment."""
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
    """Let one window take what is booked, or give back what it held, on one row at a later moment."""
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
    """(rows, kinds), (rows, devices): the least free on every row over [start_ms, end_ms), booked windows taken.

    moving_id: a booked window that looks for another place, and so takes nothing where it is. O(live allocations
    + rows x kinds for each booked window that starts within).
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
    """(rows, kinds), (rows, devices): what is free at a later moment, booked windows taken but for one."""
    free, device_free = returns.free_at(at_ms)
    state = returns.state
    for ident, reservation in state.reservations.by_id.items():
        if ident != moving_id:
            _account_all(state, reservation, at_ms, free, device_free)
    return free, device_free


def freed_by(returns: Returns, at_ms: int) -> tuple[Column, Column]:
    """The same if nothing were booked: all that has ended by then, and open windows too. Never less later."""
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


_KEPT_MAX = 16
"""Moments of which the free columns are kept: 2.6 MB each with 10,000 nodes."""


@dataclass(frozen=True, slots=True)
class _Given:
    """(items,) places in a flat array, and what comes back there; starts: (allocations + 1,) into them."""

    starts: Column
    places: Column
    amounts: Column

    def add(self, flat: Column, begin: int, end: int) -> None:
        """Give back what the allocations begin .. end - 1 hold."""
        items = slice(self.starts.item(begin), self.starts.item(end))
        np.add.at(flat, self.places[items], self.amounts[items])


class Returns:
    """The ends of what runs in one state, which must not change meanwhile."""

    def __init__(self, state: State, *, victims: bool) -> None:
        """Put them in order. victims: whether their grace counts as their end. O(live allocations)."""
        self.state = state
        ends = _ends(state, victims=victims)
        rows = np.flatnonzero(ends > 0)
        rows = rows[np.argsort(ends[rows], kind="stable")]
        self._ends = ends[rows]
        self._amounts = _amounts(state, rows)
        self._units = _units(state, rows)
        self._kept: dict[int, tuple[Column, Column]] = {}

    def free_at(self, at_ms: int) -> tuple[Column, Column]:
        """(rows, kinds), (rows, devices): what is free once all that ends by then has ended; the caller's own."""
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
    """(rows of leases,): when what each holds is free for others; 0: never by itself."""
    leases, table = state.leases, state.leases.table
    ends = leases.known_ends() if victims else table.columns["ends_ms"][: table.high]
    ends = np.where(table.columns["reservation_id"][: table.high] == 0, ends, 0)
    for ident, drawn in leases.by_reservation.items():
        reservation = state.reservations.by_id.get(ident)
        if reservation is not None and reservation.open:
            ends[list(drawn)] = reservation.made.end_ms
    return ends


def _amounts(state: State, rows: Column) -> _Given:
    """What these hold of each kind; the flat array is the matrix by columns."""
    columns = state.leases.table.columns
    counts = columns["kind_count"][rows]
    held = np.arange(columns["kinds"].shape[1]) < counts[:, None]
    places = columns["kinds"][rows] * len(state.fleet.matrix.score) + columns["suppliers"][rows]
    return _Given(_starts(counts), places[held], columns["amounts"][rows][held])


def _units(state: State, rows: Column) -> _Given:
    """What these hold of each device; the flat array is the devices by rows."""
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

"""A columnar index of reserved amounts, so that queries need not visit each reservation.

Quota checks need the peak of the bookings that overlap in time. That is the maximum of a step
function, which rises by a booking's amount at its start and falls at its end. For example, 4 cores
from 1:00 to 3:00 and 2 cores from 2:00 to 4:00 give the levels 4, 6, 2 and 0, with a peak of 6.

The quota peaks count only upcoming reservations, because an open one is already charged to its
quota as used or held.

The index is derived. The order of its entries can differ between replicas, and no result depends
on it.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column

FOREVER_MS: Final = (1 << 63) - 1
QUOTA_ONLY: Final = -2
"""The `row` of a model kind's booking, which takes quota but no supplier's capacity."""
NO_QUOTA: Final = -1
"""The `quota` of a maintenance window's booking, which takes capacity but no quota."""


class Booking(NamedTuple):
    """One resource of a reservation.

    Attributes:
        quota: The row of the quota that it is charged to.
        row: Its supplier's fleet row, or -1 if no supplier can serve it.
        slot: Which resource: a kind column, or a single GPU. See `slots`.
        start_ms: 0 once the reservation is open.
    """

    reservation_id: int
    priority: int
    quota: int
    row: int
    slot: int
    amount: int
    start_ms: int
    end_ms: int


class BookingColumns(NamedTuple):
    """The fields of `Booking`, each with shape `(entries,)`. Unused entries are all zero."""

    reservation_id: Column
    priority: Column
    quota: Column
    row: Column
    slot: Column
    amount: Column
    start_ms: Column
    end_ms: Column

    def where(self, mask: NDArray[np.bool_]) -> BookingColumns:
        return BookingColumns(*(column[mask] for column in self))


def to_columns(bookings: Sequence[Booking]) -> BookingColumns:
    return BookingColumns(*np.array(bookings, np.int64).reshape(-1, len(Booking._fields)).T)


def join_bookings(*parts: BookingColumns) -> BookingColumns:
    return BookingColumns(*map(np.concatenate, zip(*parts, strict=True)))


class Steps(NamedTuple):
    """Step functions: the function of `keys[i]` takes `levels[i]` at `times[i]`."""

    keys: Column
    times: Column
    levels: Column


def accumulate(keys: Column, times: Column, deltas: Column) -> Steps:
    """Sum timed changes into one step function per key, each starting from 0.

    The steps are sorted by key and then by time.
    """
    order = np.lexsort((times, keys))
    keys = keys[order]
    times = times[order]
    deltas = deltas[order]
    levels = deltas.cumsum()
    # Restart the running sum at each key, by subtracting its value before the key's first change.
    first_of_key = keys.searchsorted(keys)
    levels -= (levels - deltas)[first_of_key]
    # Of several changes at one time, only the level after the last counts.
    is_last = np.ones(len(keys), np.bool_)
    is_last[:-1] = (keys[1:] != keys[:-1]) | (times[1:] != times[:-1])
    return Steps(keys[is_last], times[is_last], levels[is_last])


class Bookings:
    """The bookings of all upcoming and open reservations.

    Each booking is an entry: an index into every array of `columns`. `_entries` has those of each
    reservation by row, slot and end, and `_unused` the zeroed ones. Three results are cached:

    - `_starts`, for `starts`, until any change.
    - `_quota_steps`, for `quota_peak`, until any change: a step function and its running maximum, by
      quota row and kind column.
    - `_quota_peaks`, for `quota_peaks`, which recomputes only `_changed_quotas` and their ancestors.
      A cell of -1 is not computed.
    """

    def __init__(self) -> None:
        # One row per field of `Booking`. `columns` holds views of those rows, and sees every write.
        self._table = np.zeros((len(Booking._fields), 0), np.int64)
        self.columns = BookingColumns(*self._table)
        self._unused: list[int] = []
        self._entries: dict[int, dict[tuple[int, int, int], int]] = {}
        self._quota_steps: dict[tuple[int, int], tuple[Steps, Column]] = {}
        self._quota_peaks: Column | None = None
        self._changed_quotas: dict[int, None] = {}
        self._starts: Column | None = None
        self.awaited_rows: tuple[int, NDArray[np.bool_]] | None = None
        """The cache of `placement.at_risk`: a fleet version, and a mask of the rows on which a release
        may help an unplaced booking. Dropped when unplaced bookings change.
        """

    def replace(self, reservation_id: int, bookings: Sequence[Booking]) -> None:
        """Replace a reservation's bookings, in amortized constant time."""
        old_entries = list(self._entries.pop(reservation_id, {}).values())
        if (
            any(booking.row == -1 for booking in bookings)
            or (self.columns.row[old_entries] == -1).any()
        ):
            self.awaited_rows = None
        affected_quotas = (
            *self.columns.quota[old_entries].tolist(),
            *(booking.quota for booking in bookings),
        )
        self._changed_quotas.update(dict.fromkeys(affected_quotas))
        for entry in old_entries:
            self._free(entry)
        for booking in bookings:
            self.add(booking)
        self._quota_steps.clear()
        self._starts = None

    def add(self, booking: Booking) -> None:
        """Add an amount, which may be negative. Only for an open reservation does this keep the caches valid."""
        entries = self._entries.setdefault(booking.reservation_id, {})
        key = booking.row, booking.slot, booking.end_ms
        if key in entries:
            self.columns.amount[entries[key]] += booking.amount
            if not self.columns.amount[entries[key]]:
                self._free(entries.pop(key))
            return
        if not self._unused:
            self._grow()
        entries[key] = self._unused.pop()
        self._table[:, entries[key]] = booking

    def _free(self, entry: int) -> None:
        self._table[:, entry] = 0
        self._unused.append(entry)

    def _grow(self) -> None:
        size = self._table.shape[1]
        self._table = np.pad(self._table, ((0, 0), (0, max(size, 16))))
        self._unused += range(size, self._table.shape[1])
        self.columns = BookingColumns(*self._table)

    def invalidate(self) -> None:
        """Drop the cached sums. Call this when a quota gets another parent or is deleted."""
        self._quota_steps.clear()
        self._quota_peaks = None
        self._changed_quotas.clear()

    def select(self, entries: Column) -> BookingColumns:
        """Return a copy of the given entries."""
        return BookingColumns(*self._table.take(entries, axis=1))

    def entries_of(self, reservation_id: int) -> list[int]:
        return list(self._entries.get(reservation_id, {}).values())

    def on_row(self, row: int, from_ms: int = 0, until_ms: int = FOREVER_MS) -> BookingColumns:
        """Return a fleet row's bookings that are open or overlap `[from_ms, until_ms)`."""
        return self.during(from_ms, until_ms, self.columns.row == row)

    def during(
        self, from_ms: int, until_ms: int, among: NDArray[np.bool_] | None = None
    ) -> BookingColumns:
        """Return the bookings that are open or overlap `[from_ms, until_ms)`.

        An open booking matches even if it ends before `from_ms`. Projections start from the present free
        capacity, which excludes what it holds, so they need its end in order to add that back.

        `among` is a mask of the entries to consider. By default, these are the placed ones.
        """
        columns = self.columns
        among = columns.row >= 0 if among is None else among
        overlaps = (columns.start_ms < until_ms) & (columns.end_ms > from_ms)
        # Unused entries start at 0 too, but have no amount.
        is_open = (columns.start_ms == 0) & (columns.amount > 0)
        return self.select(np.flatnonzero((overlaps | is_open) & among))

    def starts(self) -> Column:
        """Return the distinct start times of upcoming reservations, in ascending order."""
        if self._starts is None:
            self._starts = np.unique(self.columns.start_ms[self.columns.start_ms > 0])
        return self._starts

    def quota_peak(
        self,
        quota: int,
        column: int,
        from_ms: int,
        until_ms: int,
        in_subtree: Callable[[int, int], bool],
    ) -> int:
        """Return the peak of a subtree's upcoming bookings of one kind within `[from_ms, until_ms)`.

        `quota` is the row of the subtree's top, and `in_subtree(row, ancestor)` tests membership.
        """
        # The interval is empty or reversed for an allocation that is past its end, but whose timer has
        # yet to fire. Bookings that overlap it all span it, so their sum is their peak.
        if until_ms <= from_ms:
            bookings = self._upcoming(column)
            amounts = _subtree_amounts(bookings, quota, in_subtree)
            overlaps = (bookings.start_ms < until_ms) & (bookings.end_ms > from_ms)
            return int(amounts[overlaps].sum())
        if (quota, column) not in self._quota_steps:
            bookings = self._upcoming(column)
            amounts = _subtree_amounts(bookings, quota, in_subtree)
            # Every slot equals `column`, so this is a single step function.
            steps = _to_steps(bookings, bookings.slot, amounts)
            self._quota_steps[quota, column] = steps, np.maximum.accumulate(steps.levels)
        steps, peak_so_far = self._quota_steps[quota, column]
        # The usual case, a grant that starts now, precedes every step and needs no scan.
        if len(peak_so_far) and from_ms <= steps.times.item(0):
            end = int(steps.times.searchsorted(until_ms))
            return int(peak_so_far.item(end - 1)) if end else 0
        # `first` is the first step after `from_ms`, and `end` the first at or after `until_ms`.
        first, end = steps.times.searchsorted((from_ms + 1, until_ms)).tolist()
        # The step before `first` is the one in force at `from_ms`.
        return int(steps.levels[max(first - 1, 0) : end].max(initial=0))

    def quota_peaks(self, parents: Sequence[int], wanted: NDArray[np.bool_]) -> Column:
        """Return a cached, read-only `find_quota_peaks`. Cells that are not wanted may be -1."""
        peaks = self._quota_peaks
        if peaks is None or peaks.shape != wanted.shape:
            peaks = self._quota_peaks = np.full(wanted.shape, -1)
        for changed in work.counted(self._changed_quotas, 2):
            quota = changed
            while quota >= 0:
                peaks[quota] = -1
                quota = parents[quota]
        self._changed_quotas.clear()
        unknown = (peaks < 0) & wanted
        if unknown.any():
            np.copyto(peaks, self.find_quota_peaks(parents, unknown), where=unknown)
        return peaks

    def find_quota_peaks(self, parents: Sequence[int], wanted: NDArray[np.bool_]) -> Column:
        """Return each subtree's all-time peak of upcoming bookings, in the `wanted` cells.

        Both arrays have shape `(quotas, kinds)`. The tree is processed one level at a time, deepest
        first. After each level, its bookings are credited to the parents.
        """
        columns = self.columns
        parent_of = np.array(parents)
        # Take the upcoming bookings of kinds. Quotas do not limit individual GPUs.
        entries = np.flatnonzero(
            (columns.start_ms > 0) & (columns.slot >= 0) & (columns.quota != NO_QUOTA)
        )
        # The quota that each booking is credited to so far. It climbs towards the root.
        quotas = columns.quota[entries]
        slots = columns.slot[entries]
        depths = _depths(parent_of)
        peaks = np.zeros(wanted.shape, np.int64)
        for depth in range(depths[quotas].max(initial=-1), -1, -1):
            is_here = depths[quotas] == depth
            needed = np.flatnonzero(is_here & wanted[quotas, slots])
            work.spend(100 + len(entries) // 50 + len(needed) // 2)
            bookings = self.select(entries[needed])
            cells = quotas[needed] * wanted.shape[1] + bookings.slot  # Flat indexes into `peaks`.
            steps = _to_steps(bookings, cells, bookings.amount)
            np.maximum.at(peaks.reshape(-1), steps.keys, steps.levels)
            quotas = np.where(is_here, parent_of[quotas], quotas)
        return peaks

    def _upcoming(self, column: int) -> BookingColumns:
        columns = self.columns
        return self.select(np.flatnonzero((columns.slot == column) & (columns.start_ms > 0)))


def peak_amount(bookings: BookingColumns) -> int:
    """Return the largest total of bookings that overlap in time and have the same slot."""
    return int(_to_steps(bookings, bookings.slot, bookings.amount).levels.max(initial=0))


def _subtree_amounts(
    bookings: BookingColumns, quota: int, in_subtree: Callable[[int, int], bool]
) -> Column:
    """Return each booking's amount, or 0 if it is charged outside the subtree of `quota`."""
    inside = [row for row in np.unique(bookings.quota).tolist() if in_subtree(row, quota)]
    amounts: Column = bookings.amount * np.isin(bookings.quota, inside)
    return amounts


def _depths(parent_of: Column) -> Column:
    """Return each quota's number of ancestors."""
    depths = np.zeros(len(parent_of), np.int64)
    ancestors = parent_of
    while (has_ancestor := ancestors >= 0).any():
        depths += has_ancestor
        ancestors = np.where(has_ancestor, parent_of[ancestors], -1)
    return depths


def _to_steps(bookings: BookingColumns, keys: Column, amounts: Column) -> Steps:
    """Return the total booked amount over time, as one step function per key."""
    times = np.concatenate([bookings.start_ms, bookings.end_ms])
    return accumulate(np.tile(keys, 2), times, np.concatenate([amounts, -amounts]))

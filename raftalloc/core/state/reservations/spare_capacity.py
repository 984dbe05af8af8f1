"""The capacity that each node or provider will have left when each of its reservations starts.

An allocation that is still running at a reservation's start must fit into what is spare then.

The table is derived. `placement.timeline` fills in a fleet row when it is first needed. After that,
grants and releases update it in place, both in Python and in the compiled `fastpath` kernel. Which
rows are filled in, and where, can differ between replicas, and no decision depends on it.

A *point* is one row's spare capacity at one start time. For example, row 2 has reservations that start
at 100 and 300, and row 0, filled in later, has one at 200:

    by point  rows   [2, 2, 0]    times   [100, 300, 200]
    by row    first  [2, 0, 0]    counts  [1, 0, 2]
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.state.reservations.bookings import FOREVER_MS


class CapacityProfile(NamedTuple):
    """A row's free capacity at ascending times.

    `free` has the shape (times, kinds), and `device_free`, which is per GPU, has (times, devices).
    """

    times: Column
    free: Column
    device_free: Column


class SpareArrays(NamedTuple):
    """One point per fleet row and reservation start. A row's points are adjacent, in time order.

    Attributes:
        first: (rows,) each row's first point.
        counts: (rows,) each row's number of points; 0 if it has none or is not filled in.
        rows: (points,) fleet rows.
        times: (points,) start times. An unused point has `FOREVER_MS`, so that no allocation overlaps it.
        free: (kinds, points) spare units of each resource kind.
        device_free: (points, devices) spare units of each GPU.
    """

    first: Column
    counts: Column
    rows: Column
    times: Column
    free: Column
    device_free: Column


def _allocate(rows: int, kinds: int, devices: int, points: int) -> SpareArrays:
    return SpareArrays(
        np.zeros(rows, np.int64),
        np.zeros(rows, np.int64),
        np.zeros(points, np.int64),
        np.full(points, FOREVER_MS),
        np.zeros((kinds, points), np.int64),
        np.zeros((points, devices), np.int64),
    )


NO_SPARE: Final = _allocate(rows=0, kinds=0, devices=0, points=0)
"""The empty table, which constrains no placement."""


class SpareCapacity:
    """The table and its storage management.

    Attributes:
        shape: The fleet's (rows, kinds, devices) for which `arrays` was allocated.
        size: The end of the points in use, where the next row is stored. It is 0 if none is in use.
        missing: Rows that may have upcoming reservations but are not filled in.
        version: Incremented when points are added or dropped, but not by a grant or release. Caches of
            placement results compare it.
        last_horizons: For `placement.lookahead`: its latest result, and what that depends on.
    """

    def __init__(self) -> None:
        self.arrays = NO_SPARE
        self.shape = (0, 0, 0)
        self.size = 0
        self.missing: dict[int, None] = {}
        self.version = 0
        self.last_horizons: tuple[object, Column] | None = None
        self._in_use = 0  # The points in use: `size` less the gaps.

    def reset(self, shape: tuple[int, int, int], booked_rows: Iterable[int]) -> None:
        """Start an empty table, in which the rows that have reservations are all `missing`."""
        self.arrays = _allocate(*shape, points=0)
        self.shape = shape
        self.size = self._in_use = 0
        self.missing = dict.fromkeys(booked_rows)
        self.version += 1

    def invalidate(self, row: int) -> None:
        """Drop a row's points, and mark it as `missing`. A row outside the table is ignored."""
        if 0 <= row < len(self.arrays.counts):
            count = self.arrays.counts.item(row)
            self.arrays.times[self._points(row)] = FOREVER_MS
            self.arrays.counts[row] = 0
            self.missing[row] = None
            self.version += count > 0  # Only if there were points to drop.
            self._in_use -= count
            if not self._in_use:  # Only gaps remain, so start again from the front.
                self.size = 0

    def get(self, row: int) -> CapacityProfile:
        """Return views of a row's points, valid until the next `fill`."""
        arrays = self.arrays
        points = self._points(row)
        return CapacityProfile(
            arrays.times[points], arrays.free.T[points], arrays.device_free[points]
        )

    def fill(self, row: int, profile: CapacityProfile) -> None:
        """Store a missing row, in amortized time proportional to its points."""
        count = len(profile.times)
        if self.size + count > len(self.arrays.times):
            self._compact(count)
        self.arrays.first[row] = self.size
        self.arrays.counts[row] = count
        self.arrays.rows[self._points(row)] = row
        # `get` returns views, so this writes the times and both kinds of capacity into the table.
        for stored, values in zip(self.get(row), profile, strict=True):
            stored[:] = values
        self.size += count
        self._in_use += count
        self.version += 1
        del self.missing[row]

    def _points(self, row: int) -> slice:
        first = self.arrays.first.item(row)
        return slice(first, first + self.arrays.counts.item(row))

    def _compact(self, extra: int) -> None:
        """Close the gaps left by `invalidate`, and make room for at least `extra` more points."""
        old = self.arrays
        live = np.flatnonzero(old.times < FOREVER_MS)
        size = len(live)
        # Half as much again keeps compactions rare.
        new = _allocate(*self.shape, (size + extra) * 3 // 2)
        new.first[:] = live.searchsorted(old.first)  # The number of live points before each.
        new.counts[:] = old.counts
        new.rows[:size] = old.rows[live]
        new.times[:size] = old.times[live]
        new.free[:, :size] = old.free[:, live]
        new.device_free[:size] = old.device_free[live]
        self.arrays = new
        self.size = size

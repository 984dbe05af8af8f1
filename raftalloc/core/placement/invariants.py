"""Check the caches that are derived from reservations against freshly computed values."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.placement import timeline
from raftalloc.core.placement.at_risk import awaited_rows, find_awaited_rows
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State


def check_reservation_caches(state: State) -> Iterator[str]:
    """Yield one message per stale cache entry."""
    if not state.reservations.by_id:
        return
    if not np.array_equal(awaited_rows(state), find_awaited_rows(state)):
        yield "the cached rows that could serve a reservation at risk are stale"
    if not state.reservations.any_upcoming():
        return
    bookings = state.reservations.bookings
    quotas = state.quotas
    cells = np.ones(quotas.used.shape, np.bool_)
    cached = bookings.quota_peaks(quotas.parents, cells)
    if not np.array_equal(cached, bookings.find_quota_peaks(quotas.parents, cells)):
        yield "the cached peaks of booked quota are stale"
    spare = timeline.spare_table(state)
    arrays = spare.arrays
    booked = timeline.booked_rows(state)
    in_use = arrays.rows[arrays.times < FOREVER_MS]
    if not np.array_equal(np.bincount(in_use, minlength=len(arrays.counts)), arrays.counts):
        yield "the spare capacity table has points that belong to no row"
    for row in work.counted(dict.fromkeys([*booked, *np.flatnonzero(arrays.counts).tolist()])):
        if row not in spare.missing and not all(
            map(np.array_equal, spare.get(row), timeline.build_booked_profile(state, row))
        ):
            yield f"row {row}: cached spare capacity at its reservations is stale"

"""Check the caches that are derived from reservations against freshly computed values.

The caches are the rows that could serve a reservation without a supplier (`at_risk`), the most that
reservations book of each quota at once, and the spare capacity table (`timeline`).
"""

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
    if not state.reservations.any_upcoming():  # The other caches concern future starts.
        return
    yield from _check_quota_peaks(state)
    yield from _check_spare_capacity(state)


def _check_quota_peaks(state: State) -> Iterator[str]:
    """Check the peak of every *cell*: one quota and one resource kind."""
    bookings = state.reservations.bookings
    quotas = state.quotas
    all_cells = np.ones(quotas.used.shape, np.bool_)
    cached = bookings.quota_peaks(quotas.parents, all_cells)
    if not np.array_equal(cached, bookings.find_quota_peaks(quotas.parents, all_cells)):
        yield "the cached peaks of booked quota are stale"


def _check_spare_capacity(state: State) -> Iterator[str]:
    """Check the spare capacity table: each row's free capacity at the start of each of its reservations.

    All rows' points share flat arrays, in which an unused position has the time `FOREVER_MS`.
    """
    spare = timeline.spare_table(state)
    arrays = spare.arrays
    booked = timeline.booked_rows(state)
    # `rows` names each point's fleet row, and `counts` is the number of points that each row claims.
    rows_of_used_points = arrays.rows[arrays.times < FOREVER_MS]
    points_per_row = np.bincount(rows_of_used_points, minlength=len(arrays.counts))
    if not np.array_equal(points_per_row, arrays.counts):
        yield "the spare capacity table has points that belong to no row"
    # Also visit rows that have points but no upcoming reservation, to catch leftovers.
    filled = np.flatnonzero(arrays.counts).tolist()
    for row in work.counted(dict.fromkeys([*booked, *filled])):
        if row in spare.missing:  # Marked as out of date, and recomputed when it is next read.
            continue
        cached = spare.get(row)
        fresh = timeline.build_booked_profile(state, row)
        if not all(map(np.array_equal, cached, fresh)):
            yield f"row {row}: cached spare capacity at its reservations is stale"

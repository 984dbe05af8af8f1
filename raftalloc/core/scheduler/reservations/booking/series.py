"""Keep a new reservation from taking what a series will need for its later occurrences.

A series books an occurrence only once that is near enough, or *in range*. A long or distant
reservation could take its place first. The later occurrences are therefore treated as booked, on
the suppliers of the latest booked one.

    start <= through_ms           in range: a real reservation, unless its booking failed
    later starts in `schedule`    known: expected in exactly their windows
    after the end of `schedule`   unknown: the series may run at any time

This needs the rule `later_occurrences`. Without it, only booked occurrences count.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import Reserve
from raftalloc.core.state.reservations.bookings import FOREVER_MS, BookingColumns, join_bookings
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.reservations.templates import Template
from raftalloc.core.state.root import State

OCCURRENCES_MAX: Final = 32
"""Maximum occurrences of one series that are checked against a window."""
ENDS_MAX: Final = 8
"""Maximum ends of such occurrences from which the earliest window is sought."""


class LaterOccurrences:
    """The series ahead of a reservation: those of higher priority, or the same and older.

    `owner_id` is the ID of the new reservation or of its template. A lower ID is older.
    """

    def __init__(self, state: State, command: Reserve, owner_id: int) -> None:
        self._state = state
        self._command = command
        templates = state.templates.by_id if state.rules.later_occurrences else {}
        own_rank = -command.priority, owner_id
        # `through_ms` is 0 for a template with no occurrence in range yet, which has none to copy.
        self._series = [
            series
            for series_id, series in work.counted(templates.items(), 1)
            if series.through_ms and (-series.event.priority, series_id) < own_rank
        ]

    def ends_ms(self, from_ms: int) -> list[int]:
        """Return the first few ends of later occurrences, after which a window may fit."""
        ends = (
            end_ms
            for series in work.counted(self._series, 20)
            for _, end_ms in _known_windows(series, from_ms, FOREVER_MS)
        )
        # A window without a duration overlaps every later occurrence, so a later start does not help.
        return sorted(dict.fromkeys(ends))[:ENDS_MAX] if self._command.duration_ms else []

    def during(self, start_ms: int, end_ms: int) -> BookingColumns | None:
        """Return the bookings to expect in a window, or None if there are none."""
        expected = []
        for series in work.counted(self._series, 1):
            if series.through_ms >= end_ms:
                continue  # Its occurrences in this window are already in range.
            windows = self._windows(series, start_ms, end_ms)
            if not windows:
                continue
            # One group of reservations per booked occurrence, in order of start.
            groups = self._state.reservations.booked_by(series.event.reservation_id)
            if groups:
                expected.append(self._repeat(groups[-1], windows))
        return join_bookings(*expected) if expected else None

    def _repeat(
        self, occurrence: Iterable[Reservation], windows: list[tuple[int, int]]
    ) -> BookingColumns:
        """Copy the bookings of one occurrence into each of these windows."""
        bookings = self._state.reservations.bookings
        # Indexes into the table of bookings, which has an entry per reserved resource.
        entries: list[int] = []
        for reservation in occurrence:
            entries += bookings.entries_of(reservation.event.reservation_id)
        work.spend(100 + len(entries))
        # Pair each window with each entry: windows A, B and entries 1, 2 give A1, A2, B1, B2.
        starts, ends = np.repeat(windows, len(entries), axis=0).T
        copies = bookings.select(np.array(entries * len(windows), np.int64))
        return copies._replace(start_ms=starts, end_ms=ends)

    def _windows(self, series: Template, start_ms: int, end_ms: int) -> list[tuple[int, int]]:
        """Return the times within a window at which a series needs, or may need, its capacity."""
        windows = _known_windows(series, start_ms, end_ms)
        # The known occurrences are all that count if the window overlaps one, if the new reservation is
        # itself a series (`cron`), or if the window starts within the range that is already booked.
        if windows or self._command.cron or start_ms <= series.through_ms:
            return windows
        # The stored schedule is finite. After its last occurrence, assume that the series always runs.
        last_known_ms = max((series.through_ms, *series.schedule[-1:]))
        unknown_ms = series.end_ms(last_known_ms)
        return [(unknown_ms, end_ms)] if unknown_ms < end_ms else []


def _known_windows(series: Template, start_ms: int, end_ms: int) -> list[tuple[int, int]]:
    """Return the scheduled occurrences that overlap a window and are not in range yet."""
    # `schedule` holds start times. Skip the occurrences that are in range, or end by `start_ms`.
    after_ms = max(series.through_ms, start_ms - series.event.duration_ms)
    first = bisect_right(series.schedule, after_ms)
    last = min(bisect_left(series.schedule, end_ms), first + OCCURRENCES_MAX)
    return [(at_ms, series.end_ms(at_ms)) for at_ms in series.schedule[first:last]]

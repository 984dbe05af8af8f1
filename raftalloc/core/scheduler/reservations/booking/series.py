"""Keep a booking from taking what a series will need once its later occurrences come into range.

They are expected on the suppliers of the latest booked one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import Reserve
from raftalloc.core.state.reservations.bookings import FOREVER_MS, BookingColumns, join_bookings
from raftalloc.core.state.reservations.templates import Template
from raftalloc.core.state.root import State

OCCURRENCES_MAX: Final = 32
"""Maximum occurrences of one series that are checked against a window."""
ENDS_MAX: Final = 8
"""Maximum ends of such occurrences from which the earliest window is sought."""


class LaterOccurrences:
    """The series ahead of a reservation: those of higher priority, or the same and older."""

    def __init__(self, state: State, command: Reserve, owner_id: int) -> None:
        self._state = state
        self._command = command
        templates = state.templates.by_id if state.rules.booking_precedence else {}
        self._series = [
            each
            for series_id, each in work.counted(templates.items(), 1)
            if each.through_ms and (-each.event.priority, series_id) < (-command.priority, owner_id)
        ]

    def ends_ms(self, from_ms: int) -> list[int]:
        ends = (
            end_ms
            for each in work.counted(self._series, 20)
            for _, end_ms in _known_windows(each, from_ms, FOREVER_MS)
        )
        return sorted(dict.fromkeys(ends))[:ENDS_MAX] if self._command.duration_ms else []

    def during(self, start_ms: int, end_ms: int) -> BookingColumns | None:
        """Return the bookings to expect in a window, or None if there are none."""
        found = []
        reservations = self._state.reservations
        for series in work.counted(self._series, 1):
            windows = self._windows(series, start_ms, end_ms) if series.through_ms < end_ms else []
            if windows and (groups := reservations.booked_by(series.event.reservation_id)):
                entries = [
                    entry
                    for each in groups[-1]
                    for entry in reservations.bookings.entries_of(each.event.reservation_id)
                ]
                work.spend(100 + len(entries))
                starts, ends = np.repeat(windows, len(entries), axis=0).T
                copies = reservations.bookings.select(np.array(entries * len(windows), np.int64))
                found.append(copies._replace(start_ms=starts, end_ms=ends))
        return join_bookings(*found) if found else None

    def _windows(self, series: Template, start_ms: int, end_ms: int) -> list[tuple[int, int]]:
        """Beyond its known schedule, a series may run at any time."""
        windows = _known_windows(series, start_ms, end_ms)
        if windows or self._command.cron or start_ms <= series.through_ms:
            return windows
        unknown_ms = series.end_ms(max((series.through_ms, *series.schedule[-1:])))
        return [(unknown_ms, end_ms)] if unknown_ms < end_ms else []


def _known_windows(series: Template, start_ms: int, end_ms: int) -> list[tuple[int, int]]:
    first = bisect_right(
        series.schedule, max(series.through_ms, start_ms - series.event.duration_ms)
    )
    last = min(bisect_left(series.schedule, end_ms), first + OCCURRENCES_MAX)
    return [(each, series.end_ms(each)) for each in series.schedule[first:last]]

"""The recent periods in which each principal had an open reservation."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.access import PROTECTION_PERIOD_DAYS
from raftalloc.core.model.calendars import DAY_MS

Window = tuple[int, int]

PERIOD_MS: Final = PROTECTION_PERIOD_DAYS * DAY_MS
WINDOWS_MAX: Final = 64
"""Per principal. Further windows are joined to a neighbor, which preserves the total time."""


def merge_windows(windows: Iterable[Window]) -> list[Window]:
    """Return the union of some windows as disjoint ones, in ascending order."""
    merged: list[Window] = []
    for start_ms, end_ms in work.counted(sorted(windows), 1):
        if merged and start_ms <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end_ms)
        elif start_ms < end_ms:
            merged.append((start_ms, end_ms))
    return merged


def record_window(history: dict[str, list[Window]], principal: str, window: Window) -> None:
    """Add a window that has just ended, and forget those that no longer count."""
    from_ms = window[1] - PERIOD_MS
    kept = merge_windows(
        each for each in (*history.pop(principal, ()), window) if each[1] > from_ms
    )
    if len(kept) > WINDOWS_MAX:
        at = min(range(WINDOWS_MAX), key=lambda at: kept[at + 1][1] - kept[at][0])
        start_ms, end_ms = kept.pop(at)
        kept[at] = kept[at][0] - (end_ms - start_ms), kept[at][1]
    if kept:
        history[principal] = kept
    # The principals are in order of their latest window.
    while history and history[oldest := next(iter(history))][-1][1] <= from_ms:
        work.spend(1)
        del history[oldest]

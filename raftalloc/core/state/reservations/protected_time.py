"""The recent periods in which each principal had an open reservation.

`access.protection` uses them to limit how much of the time a principal may keep capacity reserved.
A `history` maps each principal to its disjoint windows, in ascending order. Its principals are in order
of their last recorded window, so the expired ones come first.
"""

from collections.abc import Iterable
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.cluster.access import PROTECTION_PERIOD_DAYS
from raftalloc.core.model.quotas.calendars import DAY_MS

Window = tuple[int, int]
"""(start, end) in ms."""

PERIOD_MS: Final = PROTECTION_PERIOD_DAYS * DAY_MS
"""How long a window counts after its end."""
WINDOWS_MAX: Final = 64
"""Per principal. Further windows are joined to a neighbor, which preserves the total time."""


def merge_windows(windows: Iterable[Window]) -> list[Window]:
    """Return the union of some windows as disjoint ones, in ascending order."""
    merged: list[Window] = []
    for start_ms, end_ms in work.counted(sorted(windows), 1):
        if merged and start_ms <= merged[-1][1]:  # It starts by the end of the last one.
            last_start_ms, last_end_ms = merged[-1]
            merged[-1] = last_start_ms, max(last_end_ms, end_ms)
        elif start_ms < end_ms:  # Empty windows are dropped.
            merged.append((start_ms, end_ms))
    return merged


def record_window(history: dict[str, list[Window]], principal: str, window: Window) -> None:
    """Add a window that has just ended, and forget those that no longer count."""
    _, now_ms = window
    from_ms = now_ms - PERIOD_MS
    # Removing and reinserting the principal keeps `history` in order of latest window.
    windows = (*history.pop(principal, ()), window)
    kept = merge_windows((start_ms, end_ms) for start_ms, end_ms in windows if end_ms > from_ms)
    if len(kept) > WINDOWS_MAX:
        _join_closest(kept)
    if kept:
        history[principal] = kept
    _forget_principals(history, from_ms)


def _join_closest(windows: list[Window]) -> None:
    """Join the two neighbors that span the least time, by moving the earlier up to the later.

    For example, (0, 10) and (30, 35) become (20, 35). `windows` must have `WINDOWS_MAX + 1` entries.
    """

    def span_ms(position: int) -> int:
        start_ms, _ = windows[position]
        _, end_ms = windows[position + 1]
        return end_ms - start_ms

    position = min(range(WINDOWS_MAX), key=span_ms)
    earlier_start_ms, earlier_end_ms = windows.pop(position)
    start_ms, end_ms = windows[position]
    windows[position] = start_ms - (earlier_end_ms - earlier_start_ms), end_ms


def _forget_principals(history: dict[str, list[Window]], from_ms: int) -> None:
    """Remove the principals whose latest window ended by `from_ms`."""
    while history:
        oldest = next(iter(history))
        _, latest_end_ms = history[oldest][-1]
        if latest_end_ms > from_ms:
            return
        work.spend(1)
        del history[oldest]

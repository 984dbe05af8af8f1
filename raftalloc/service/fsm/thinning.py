"""Choose which snapshots to drop so that the rest stay spread over the retained events.

A query replays the events since the nearest earlier snapshot, and recent states are queried most.
Each snapshot therefore has a position, the square root of its relative age, and thinning evens out
the positions: it always drops the snapshot whose two neighbours are closest. Five snapshots at even
positions have the relative ages 0, 1/16, 1/4, 9/16 and 1.

Age counts both in log entries, which bounds the replay, and in time, which lets retention by age
delete small parts.
"""

from math import sqrt
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.runtime.ports import RECOVERY_SNAPSHOTS

if TYPE_CHECKING:
    from collections.abc import Sequence

SNAPSHOTS_MAX: Final = 256


class AgedSnapshot(NamedTuple):
    """A snapshot, with the number of log entries and the time since it."""

    log_index: int
    size_bytes: int
    age_entries: int
    age_ms: int


def exceeds_limits(sizes: Sequence[int], bytes_max: int) -> bool:
    """Return whether snapshots of these sizes need thinning."""
    return len(sizes) > SNAPSHOTS_MAX or sum(sizes) > bytes_max


def choose_surplus(snapshots: Sequence[AgedSnapshot], bytes_max: int, base_index: int) -> list[int]:
    """Return the indexes to drop from `snapshots`, which are newest first.

    The recovery snapshots, the oldest one and the one at `base_index` stay, whatever their size.
    """
    entries_max = max(1, *(snapshot.age_entries for snapshot in snapshots))
    ms_max = max(1, *(snapshot.age_ms for snapshot in snapshots))
    kept = list(snapshots)
    positions = [
        sqrt(snapshot.age_entries / entries_max) + sqrt(snapshot.age_ms / ms_max)
        for snapshot in kept
    ]
    surplus = []
    while exceeds_limits([snapshot.size_bytes for snapshot in kept], bytes_max):
        rows = range(RECOVERY_SNAPSHOTS, len(kept) - 1)
        candidates = [row for row in rows if kept[row].log_index != base_index]
        if not candidates:
            break
        closest = min(candidates, key=lambda row: positions[row + 1] - positions[row - 1])
        surplus.append(kept.pop(closest).log_index)
        del positions[closest]
    return surplus

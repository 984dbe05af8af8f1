"""Decide whether a replica's disk is low on space, and recognize the errors of a full one.

The disk is low when its free space is below a reserve: what the replica needs in order to keep
serving releases and renewals. The reserve follows the replica's data rather than the disk's size, so
a large disk that is nearly full of other files is not low while gigabytes remain.
"""

from __future__ import annotations

import errno
import os
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

MARGIN_BYTES_MIN: Final = 128 << 20
MARGIN_BYTES_MAX: Final = 1 << 30
"""Bounds on the room for RocksDB's flushes and compactions, and for the writes that continue."""
MARGIN_STORE_SHARE: Final = 1 / 8
MARGIN_DISK_SHARE_MAX: Final = 1 / 4
"""A small disk gets a smaller margin, or it would always be low."""
RESUME_RATIO: Final = 1.25
"""A low disk recovers at this multiple of the reserve, so that it does not flap."""
_FULL_DISK_TEXTS: Final = (os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT))


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """A measurement. The disk is low while less than `needed_bytes` is free."""

    free_bytes: int = 0
    needed_bytes: int = 0

    @property
    def is_low(self) -> bool:
        return self.free_bytes < self.needed_bytes


def reserve_bytes(
    *, disk_bytes: int, store_bytes: int, snapshot_bytes: int, next_segment_bytes: int
) -> int:
    """Return the free space below which a replica's disk is low."""
    margin = min(max(store_bytes * MARGIN_STORE_SHARE, MARGIN_BYTES_MIN), MARGIN_BYTES_MAX)
    margin = min(margin, disk_bytes * MARGIN_DISK_SHARE_MAX)
    return next_segment_bytes + 2 * snapshot_bytes + int(margin)


class DiskSpaceMeter:
    """Measures the file system of a Raft log directory.

    Attributes:
        latest: The result of the last `measure`.
    """

    def __init__(self, raft_path: str, segment_bytes: int) -> None:
        self._raft_path = Path(raft_path)
        self._segment_bytes = segment_bytes
        self.latest = DiskSpace()

    def measure(self, store_bytes: int, snapshot_bytes: int) -> DiskSpace:
        """Update and return `latest`. It stays as it is if the file system gives no answer."""
        try:
            usage = shutil.disk_usage(self._raft_path)
            newest_segment = max(self._raft_path.glob("*.wal"), default=None)
            current_bytes = newest_segment.stat().st_size if newest_segment else 0
        except OSError:
            return self.latest
        if not usage.total:  # Some network file systems report no sizes.
            return self.latest
        needed = reserve_bytes(
            disk_bytes=usage.total,
            store_bytes=store_bytes,
            snapshot_bytes=snapshot_bytes,
            # Segments are allocated whole, each twice as large as the last.
            next_segment_bytes=min(2 * current_bytes, self._segment_bytes),
        )
        if self.latest.is_low:
            needed = int(needed * RESUME_RATIO)
        self.latest = DiskSpace(usage.free, needed)
        return self.latest


def is_disk_full(error: BaseException) -> bool:
    """Return whether a full disk or quota caused an error.

    RocksDB and the store process pass on only the text of the system's error.
    """
    cause: BaseException | None = error
    while cause is not None:
        if any(text in str(cause) for text in _FULL_DISK_TEXTS):
            return True
        cause = cause.__cause__
    return False

"""Decide whether a replica's disk is low on space, and recognize the errors of a full one.

The disk is low when its free space is below a reserve: what the replica needs in order to keep
serving releases and renewals. The reserve follows the replica's data rather than the disk's size, so
a large disk that is nearly full of other files is not low while gigabytes remain. Inodes have a
reserve too, since no file can be created without one.
"""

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
RESERVE_INODES: Final = 256
"""For the files of snapshots, log segments and RocksDB's flushes and compactions."""
RESUME_RATIO: Final = 1.25
"""A low disk recovers at this multiple of the reserve, so that it does not flap."""
_FULL_DISK_TEXTS: Final = (os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT))


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """A measurement. The disk is low while fewer bytes or inodes are free than needed."""

    free_bytes: int = 0
    needed_bytes: int = 0
    free_inodes: int = 0
    needed_inodes: int = 0
    total_bytes: int = 0
    resume_bytes: int = 0

    @property
    def is_low(self) -> bool:
        return bool(self.problem)

    @property
    def problem(self) -> str:
        """Describe the shortage, or return "" if there is none."""
        if self.free_bytes < self.needed_bytes:
            free_mib, needed_mib = self.free_bytes >> 20, -(-self.needed_bytes >> 20)
            return f"disk space is low: {free_mib} MiB is free, and new work needs {needed_mib} MiB"
        if self.free_inodes < self.needed_inodes:
            return (
                f"disk space is low: {self.free_inodes} inodes are free, "
                f"and new work needs {self.needed_inodes}"
            )
        return ""

    @property
    def has_room_for_snapshot(self) -> bool:
        return (
            self.free_bytes > self.needed_bytes // 2 and self.free_inodes >= self.needed_inodes // 2
        )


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
            inodes = os.statvfs(self._raft_path)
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
        # A file system without a limit on inodes reports a total of 0.
        needed_inodes = min(RESERVE_INODES, inodes.f_files * MARGIN_DISK_SHARE_MAX)
        ratio = RESUME_RATIO if self.latest.is_low else 1
        self.latest = DiskSpace(
            free_bytes=usage.free,
            needed_bytes=int(needed * ratio),
            free_inodes=max(inodes.f_favail, 0),
            needed_inodes=int(needed_inodes * ratio),
            total_bytes=usage.total,
            resume_bytes=int(needed * RESUME_RATIO),
        )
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

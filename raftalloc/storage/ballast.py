"""Hold disk space in a file, as CockroachDB does, and free it when another program has filled the disk.

The freed space is less than the reserve of `disk_space`, so it serves only the work already granted.
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.runtime.system import SystemDisk, preallocate
from raftalloc.storage.directory import BALLAST, FREE_BYTES_MIN, IDENTITY

if TYPE_CHECKING:
    from raftalloc.runtime.ports import Clock
    from raftalloc.storage.disk_space import DiskSpace

BYTES_MAX: Final = 32 << 20
DISK_SHARE_MAX: Final = 1 / 16
FULL_BYTES: Final = 64 << 10
RELEASE_DELAY_SECONDS: Final = 1.0
"""The program that fills the disk must fail first, or it would take the freed space too."""
CREATE_DELAY_SECONDS: Final = 10.0
"""A disk quota does not show as low space, so a new file must not take the freed space back at once."""

logger = logging.getLogger(__name__)


class Ballast:
    """The ballast file of a data directory. Any thread or process of the replica may release it."""

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.path = Path(directory, BALLAST)

    def create(self, size: int) -> None:
        """Allocate the file, or leave none."""
        try:
            with self.path.open("wb") as file:
                preallocate(file.fileno(), size)
        except OSError:
            self.path.unlink(missing_ok=True)

    def release(self) -> None:
        with suppress(FileNotFoundError):
            self.path.unlink()
            logger.warning("deleted %s, because the disk is full", self.path)

    def release_after_failed_write(self) -> None:
        """Block for the delay even if the file is gone: another replica on this disk may release its own."""
        time.sleep(RELEASE_DELAY_SECONDS)
        self.release()

    def release_if_needed_to_start(self) -> None:
        with suppress(OSError):  # Opening the directory reports the problem.
            is_ours = self.path.exists() and self.path.with_name(IDENTITY).exists()
            if is_ours and not SystemDisk().has_free_space(self.directory, FREE_BYTES_MIN):
                self.release()


class BallastKeeper:
    """Creates and releases the ballast as the free space changes."""

    def __init__(self, ballast: Ballast, clock: Clock) -> None:
        self._ballast = ballast
        self._clock = clock
        self._create_at = clock.monotonic()
        self._release_at = float("inf")

    def adjust(self, space: DiskSpace) -> None:
        now = self._clock.monotonic()
        size = min(BYTES_MAX, int(space.total_bytes * DISK_SHARE_MAX))
        with suppress(OSError):  # The stores report a failing disk.
            if self._ballast.path.exists():
                self._create_at = now + CREATE_DELAY_SECONDS
                self._release_if_full(space, now)
            elif now >= self._create_at and space.free_bytes - size > space.resume_bytes:
                self._create_at = now + CREATE_DELAY_SECONDS
                self._ballast.create(size)

    def _release_if_full(self, space: DiskSpace, now: float) -> None:
        # Root can go on writing to reserved blocks, which do not count as free.
        if space.free_bytes >= FULL_BYTES or SystemDisk().has_free_space(
            self._ballast.directory, FULL_BYTES
        ):
            self._release_at = float("inf")
        elif now >= self._release_at:
            self._ballast.release()
        else:
            self._release_at = min(self._release_at, now + RELEASE_DELAY_SECONDS)

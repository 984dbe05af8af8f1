"""Hold disk space in a file, as CockroachDB does, and free it when another program has filled the disk.

The freed space is less than the reserve of `disk_space`, so it serves only the work already granted.
"""

import logging
import os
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
FILL_STEP_BYTES: Final = 256 << 10
"""The most that one `adjust` writes, since it runs on the event loop."""
STAT_BLOCK_BYTES: Final = 512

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

    def allocated_bytes(self) -> int:
        """Return the space that the file holds. A sparse file holds less than its size."""
        return self.path.stat().st_blocks * STAT_BLOCK_BYTES

    def fill(self, offset: int, count: int) -> None:
        """Write random bytes, which no file system can compress. A released file is not created again."""
        with self.path.open("r+b") as file:
            file.seek(offset)
            file.write(os.urandom(count))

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
    """Creates, repairs and releases the ballast as the free space changes.

    A copy of a data directory can have a sparse ballast, which is allocated again. Where allocating
    reserves nothing, as on ZFS, the file is then filled in small steps.
    """

    def __init__(self, ballast: Ballast, clock: Clock) -> None:
        self._ballast = ballast
        self._clock = clock
        self._create_at = clock.monotonic()
        self._release_at = float("inf")
        self._was_allocated = False
        """A file is allocated only once, because some file systems report its blocks late or never."""
        self._unfilled_bytes = 0
        """The length of the file's first part, which holds no space yet. Filling starts at the end."""

    def adjust(self, space: DiskSpace) -> None:
        now = self._clock.monotonic()
        size = min(BYTES_MAX, int(space.total_bytes * DISK_SHARE_MAX))
        with suppress(OSError):  # The stores report a failing disk.
            if self._ballast.path.exists():
                self._create_at = now + CREATE_DELAY_SECONDS
                self._release_if_full(space, now)
                self._repair(space, size)
            elif now >= self._create_at and _can_spare(space, size):
                self._create_at = now + CREATE_DELAY_SECONDS
                self._allocate(size)

    def _repair(self, space: DiskSpace, size: int) -> None:
        if not self._was_allocated:
            missing_bytes = size - self._ballast.allocated_bytes()
            if missing_bytes > 0 and _can_spare(space, missing_bytes):
                self._allocate(size)
        elif self._unfilled_bytes and _can_spare(space, self._unfilled_bytes):
            self._fill_step()

    def _allocate(self, size: int) -> None:
        self._ballast.create(size)
        self._was_allocated = True
        self._unfilled_bytes = size if self._ballast.allocated_bytes() < size else 0

    def _fill_step(self) -> None:
        count = min(FILL_STEP_BYTES, self._unfilled_bytes)
        self._unfilled_bytes -= count
        try:
            with suppress(FileNotFoundError):  # A store has just released the file.
                self._ballast.fill(self._unfilled_bytes, count)
        except OSError as error:
            # Under a disk quota, every further attempt would take the last space again.
            self._create_at = float("inf")
            self._ballast.path.unlink(missing_ok=True)
            logger.warning(
                "cannot write %s, so this replica has no ballast until it restarts: %s",
                self._ballast.path,
                error,
            )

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


def _can_spare(space: DiskSpace, size: int) -> bool:
    return space.free_bytes - size > space.resume_bytes

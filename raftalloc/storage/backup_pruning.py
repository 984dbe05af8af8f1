"""Make room for a new backup by deleting earlier ones, oldest first.

The newest intact backup is never deleted, and neither is a file that is not a backup.
"""

import errno
import os
import shutil
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.system import SystemClock
from raftalloc.storage.backups import MAGIC_PREFIX, TEMP_SUFFIX, is_intact
from raftalloc.storage.disk_space import is_disk_full

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftalloc.security.keyring import Keyring


GROWTH_RATIO: Final = 1.25
"""The room made beforehand, as a multiple of the size of the previous backup."""
ABANDONED_SECONDS: Final = 3600.0
"""A partial backup that has not grown for this long was interrupted."""


class BackupPruner:
    """Deletes the backups beside `file` whose names match `pattern`. An empty pattern matches none.

    `on_delete` is called with each deleted file.
    """

    def __init__(
        self, file: Path, pattern: str, keyring: Keyring, on_delete: Callable[[Path], None]
    ) -> None:
        self._file = file
        self._pattern = pattern
        self._keyring = keyring
        self._on_delete = on_delete
        self._deletable: list[Path] | None = None

    def make_room(self) -> None:
        """Free the expected space. Call this only once the source has begun to supply the backup."""
        backups = self._list_backups()
        is_taken = self._file.exists() or os.path.exists(f"{self._file}{TEMP_SUFFIX}")
        if backups and not is_taken:
            # A failed attempt costs time, and fills the disk for its other users.
            self._free_until(int(backups[-1].stat().st_size * GROWTH_RATIO))

    def write_with_room[Result](self, write: Callable[[], Result]) -> Result:
        """Call `write`, and again with more room each time that it fills the disk.

        `write` must not touch the disk before it has called `make_room`.
        """
        directory = self._file.parent
        while True:
            try:
                return write()
            except (OSError, DataDirectoryError) as error:
                if not is_disk_full(error):
                    raise
                # Doubling the room bounds the number of attempts.
                wanted_bytes = 2 * shutil.disk_usage(directory).free
                if not self._delete_oldest():
                    remedy = "" if self._pattern else ", or use --prune"
                    raise DataDirectoryError(
                        f"{directory} has no room for the backup; "
                        f"free some space or enlarge the volume{remedy}"
                    ) from error
                # Free space says nothing about a quota.
                if not isinstance(error, OSError) or error.errno != errno.EDQUOT:
                    self._free_until(wanted_bytes)

    def _free_until(self, free_bytes: int) -> None:
        while True:
            usage = shutil.disk_usage(self._file.parent)
            # Some network file systems report no sizes.
            if not usage.total or usage.free >= free_bytes or not self._delete_oldest():
                return

    def _delete_oldest(self) -> bool:
        """Delete one file. Return False if none may be deleted."""
        if self._deletable is None:
            backups = self._list_backups()
            for path in reversed(backups):
                if is_intact(path, self._keyring):
                    backups.remove(path)
                    break
            else:
                backups = backups[:-1]  # It may be in a format that only a later release reads.
            self._deletable = self._list_abandoned() + backups
        if not self._deletable:
            return False
        path = self._deletable.pop(0)
        path.unlink(missing_ok=True)
        self._on_delete(path)
        return True

    def _list_backups(self) -> list[Path]:
        return [path for path in self._list(self._pattern) if path.suffix != TEMP_SUFFIX]

    def _list_abandoned(self) -> list[Path]:
        partial = self._list(self._pattern + TEMP_SUFFIX)
        abandoned_before = SystemClock().wall_ms() / 1000 - ABANDONED_SECONDS
        return [path for path in partial if path.stat().st_mtime < abandoned_before]

    def _list(self, pattern: str) -> list[Path]:
        """Return the matching files that start like a backup, oldest first."""
        if not self._pattern:
            return []
        paths = [
            path
            for path in self._file.parent.iterdir()
            if fnmatchcase(path.name, pattern) and _starts_like_backup(path)
        ]
        return sorted(paths, key=lambda path: (path.stat().st_mtime_ns, path.name))


def _starts_like_backup(path: Path) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    try:
        with path.open("rb") as file:
            return file.read(len(MAGIC_PREFIX)) == MAGIC_PREFIX
    except OSError:  # Another user's file.
        return False

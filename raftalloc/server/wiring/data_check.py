"""Check a replica's data directory while another process may be serving it."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.system import SystemDisk
from raftalloc.storage.directory import IDENTITY, JOURNAL, LOCK, check_directory

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.config import Config


def holds_data(directory: Path) -> bool:
    return (directory / IDENTITY).exists()


def find_locked(open_files: Iterable[str]) -> Path | None:
    """Return the data directory whose lock is among a process's open files."""
    locked = (path.parent for path in map(Path, open_files) if path.name == LOCK)
    return next(filter(holds_data, locked), None)


def check_data(config: Config, replica_id: str, directory: str) -> None:
    """Check the directory's identity, format and key. Raises ConfigError or DataDirectoryError."""
    keyring = config.load_keyring(replica_id)
    check_directory(
        SystemDisk(),
        directory,
        cluster_id=config.cluster_id,
        replica_id=replica_id,
        keyring=keyring,
    )


def check_permissions(directory: str) -> None:
    """Raise DataDirectoryError unless this user can read and write the log and the event store."""
    stores = Path(directory, JOURNAL), Path(directory, "events", "db")
    files = (file for store in stores for file in store.glob("*"))
    for path in (Path(directory, LOCK), Path(directory, "events"), *stores, *files):
        if not os.access(path, os.R_OK | os.W_OK) and os.path.exists(path):
            raise DataDirectoryError(f"{path}: this user needs read and write access")

"""Create, validate and lock a replica's data directory.

    identity.json   cluster ID, replica ID and format version; written once, before any data
    lock            exclusive lock containing the holder's PID
    raft/           the Raft log
    events/         the event store and snapshots
    stopped.json    present if the replica stopped on an entry it could not apply
    diverged.json   present if the replica diverged from its peers; prevents startup

A directory is rejected, unmodified, if it belongs to another cluster or replica, has a newer
format, or holds unrelated files. It is also rejected if the Raft log is missing, because the
replica would have forgotten its vote and the entries it acknowledged.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.errors import DataDirectoryError
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.ports import Disk

FORMAT: Final = 1
IDENTITY: Final = "identity.json"
LOCK: Final = "lock"
DIVERGED: Final = "diverged.json"
STOPPED: Final = "stopped.json"
JOURNAL: Final = "raft"
SUBDIRECTORIES: Final = (JOURNAL, "events")
FREE_BYTES_MIN: Final = 4 << 20
"""Free space required for a new replica, whose Raft log starts at 1 MiB and doubles."""


@dataclass(frozen=True, slots=True)
class DataDirectory:
    """A locked data directory. `close` releases the lock."""

    path: str
    cluster_id: str
    replica_id: str
    raft_path: str
    events_path: str
    close: Callable[[], None]
    keyring: Keyring = NO_ENCRYPTION


def open_directory(
    disk: Disk, path: str, *, cluster_id: str, replica_id: str, keyring: Keyring = NO_ENCRYPTION
) -> DataDirectory:
    """Open and lock a data directory, creating it if needed. Raises `DataDirectoryError`."""
    try:
        unlock = _lock_and_initialize(disk, path, cluster_id, replica_id)
    except OSError as error:
        raise DataDirectoryError(
            f"{path}: the data directory cannot be used ({error.strerror or error}); "
            "check its disk and permissions, or use another directory"
        ) from error
    return DataDirectory(
        path=path,
        cluster_id=cluster_id,
        replica_id=replica_id,
        raft_path=f"{path}/raft",
        events_path=f"{path}/events",
        close=unlock,
        keyring=keyring,
    )


def _lock_and_initialize(
    disk: Disk, path: str, cluster_id: str, replica_id: str
) -> Callable[[], None]:
    """Lock, validate and initialize the directory, and return the unlock function.

    The identity is written last, so its presence proves that initialization finished.
    """
    _check_identity(disk, path, cluster_id, replica_id)
    disk.make_directory(path)
    unlock = disk.lock(f"{path}/{LOCK}")
    try:
        # Check again: another process may have initialized the directory before it was locked.
        initialized = _check_identity(disk, path, cluster_id, replica_id)
        _check_not_diverged(disk, path)
        if initialized and JOURNAL not in disk.list(path):
            raise DataDirectoryError(
                f"{path}: the Raft log ({JOURNAL}/) is missing, so this replica has lost its vote "
                "and acknowledged entries; restore the log, or move the whole directory away "
                "and rebuild the replica from its peers"
            )
        if not initialized and not disk.has_free_space(path, FREE_BYTES_MIN):
            raise DataDirectoryError(
                f"{path}: a new replica needs at least {FREE_BYTES_MIN >> 20} MiB of free disk space; "
                "free some space, or use another directory"
            )
        for name in SUBDIRECTORIES:
            disk.make_directory(f"{path}/{name}")
        if not initialized:
            disk.write(f"{path}/{IDENTITY}", _encode_identity(cluster_id, replica_id))
    except BaseException:
        unlock()
        raise
    return unlock


def mark_diverged(disk: Disk, path: str, *, index: int, reason: str) -> None:
    """Record a divergence, so that the directory cannot be opened again. Raises `OSError`."""
    marker = {"format": FORMAT, "index": index, "reason": reason}
    disk.write(f"{path}/{DIVERGED}", (json.dumps(marker, indent=2) + "\n").encode())


def mark_stopped(disk: Disk, path: str, *, index: int, reason: str) -> None:
    """Record the log entry that the replica failed to apply. Raises `OSError`."""
    marker = {"format": FORMAT, "index": index, "reason": reason}
    disk.write(f"{path}/{STOPPED}", (json.dumps(marker, indent=2) + "\n").encode())


def read_stopped_index(disk: Disk, path: str) -> int:
    """Return the index recorded by `mark_stopped`, or 0 if it is missing or malformed."""
    content = disk.read(f"{path}/{STOPPED}")
    try:
        return 0 if content is None else int(json.loads(content)["index"])
    except (ValueError, KeyError, TypeError):
        return 0


def _check_not_diverged(disk: Disk, path: str) -> None:
    content = disk.read(f"{path}/{DIVERGED}")
    if content is None:
        return
    try:
        marker = json.loads(content)
        reason = f"{marker['reason']}"
    except (ValueError, KeyError, TypeError):
        reason = f"{DIVERGED} exists but cannot be read"
    raise DataDirectoryError(
        f"{path}: this replica diverged from its peers: {reason}; "
        f"to rebuild its state, move events/ and {DIVERGED} away and restart it"
    )


def _encode_identity(cluster_id: str, replica_id: str) -> bytes:
    identity = {"format": FORMAT, "cluster_id": cluster_id, "replica_id": replica_id}
    return (json.dumps(identity, indent=2) + "\n").encode()


def _check_identity(disk: Disk, path: str, cluster_id: str, replica_id: str) -> bool:
    """Return True if the directory belongs to this replica, or False if it is uninitialized.

    Raises `DataDirectoryError` in all other cases. Does not modify the directory.
    """
    content = disk.read(f"{path}/{IDENTITY}")
    if content is None:
        unrelated_files = [
            name
            for name in disk.list(path)
            if name not in (LOCK, f"{IDENTITY}.tmp")
            and not (name in SUBDIRECTORIES and not disk.list(f"{path}/{name}"))
        ]
        if unrelated_files:
            raise DataDirectoryError(
                f"{path}: contains other files ({unrelated_files[0]}) but no {IDENTITY}; "
                "use an empty or new directory"
            )
        return False
    try:
        identity = json.loads(content)
        found_format = int(identity["format"])
        found_cluster, found_replica = str(identity["cluster_id"]), str(identity["replica_id"])
    except (ValueError, KeyError, TypeError) as error:
        raise DataDirectoryError(
            f"{path}/{IDENTITY}: damaged ({error}); "
            "copy it from another replica and set replica_id to this replica's ID"
        ) from error
    if found_format > FORMAT:
        raise DataDirectoryError(
            f"{path}: written in format {found_format}, but this build supports up to {FORMAT}; "
            "use a newer raftalloc"
        )
    if found_cluster != cluster_id:
        raise DataDirectoryError(
            f"{path}: belongs to cluster {found_cluster!r}, not {cluster_id!r}; use another directory"
        )
    if found_replica != replica_id:
        raise DataDirectoryError(
            f"{path}: belongs to replica {found_replica!r}, not {replica_id!r}; use another directory"
        )
    return True

"""Create, validate and lock a replica's data directory.

    identity.json   cluster ID, replica ID and format version, and the key ID if encrypted
    .gitignore      keeps the data out of a Git repository around it
    lock            exclusive lock containing the holder's PID
    ballast         space that a served replica frees when the disk is full
    raft/           the Raft log
    events/         the event store and snapshots
    rollups/        usage rollups and allocation history
    stopped.json    present if the replica stopped on an entry it could not apply
    diverged.json   present if the replica diverged from its peers; prevents startup

A directory is rejected, unmodified, if it belongs to another cluster or replica, has a newer
format, needs a key that is not configured, or holds unrelated files. It is also rejected if the
Raft log is missing, because the replica would have forgotten its vote and the entries it
acknowledged.

With encryption, `identity.json` and segment headers carry format 2, and `stopped.json` omits the
error text. The log and the event store are always under the one key that `identity.json` names.
"""

import errno
import json
import os
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.base.small_files import GITIGNORE, IGNORE_ALL
from raftalloc.errors import DataDirectoryError
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring, MissingKey

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import Disk

FORMAT: Final = 2
"""Format 2 adds encryption. An unencrypted directory is still written in format 1."""
_PLAIN_FORMAT: Final = 1
IDENTITY: Final = "identity.json"
LOCK: Final = "lock"
BALLAST: Final = "ballast"
LOST_AND_FOUND: Final = "lost+found"
"""Present on every new ext4 volume."""
DIVERGED: Final = "diverged.json"
STOPPED: Final = "stopped.json"
JOURNAL: Final = "raft"
SUBDIRECTORIES: Final = (JOURNAL, "events")
REKEY_PREFIX: Final = "rekey-"
"""Starts the name of a subdirectory's copy, while the copy is written under a new key."""
FREE_BYTES_MIN: Final = 4 << 20
"""Free space required for a new replica, whose Raft log starts at 1 MiB and doubles."""


@dataclass(frozen=True, slots=True)
class DirectoryIdentity:
    """The content of `identity.json`. `key_id` is empty if the directory is not encrypted."""

    cluster_id: str
    replica_id: str
    key_id: str = ""

    def encode(self) -> bytes:
        fields = {"format": FORMAT, **asdict(self)}
        if not self.key_id:
            fields["format"] = _PLAIN_FORMAT
            del fields["key_id"]
        return (json.dumps(fields, indent=2) + "\n").encode()


@dataclass(frozen=True, slots=True)
class DataDirectory:
    """A locked data directory. `close` releases the lock.

    `found_key_id` is the key that it was under when opened. If that is not the active key, it must
    be rewritten before its stores are opened.
    """

    path: str
    cluster_id: str
    replica_id: str
    raft_path: str
    events_path: str
    close: Callable[[], None]
    keyring: Keyring = NO_ENCRYPTION
    found_key_id: str = ""


def open_directory(
    disk: Disk, path: str, *, cluster_id: str, replica_id: str, keyring: Keyring = NO_ENCRYPTION
) -> DataDirectory:
    """Open and lock a data directory, creating it if needed. Raises `DataDirectoryError`."""
    wanted = DirectoryIdentity(cluster_id, replica_id, keyring.active_id)
    try:
        unlock, found = _lock_and_initialize(disk, path, wanted, keyring)
    except OSError as error:
        raise _unusable(path, error) from error
    return DataDirectory(
        path=path,
        cluster_id=cluster_id,
        replica_id=replica_id,
        raft_path=f"{path}/raft",
        events_path=f"{path}/events",
        close=unlock,
        keyring=keyring,
        found_key_id=found.key_id,
    )


def check_directory(
    disk: Disk, path: str, *, cluster_id: str, replica_id: str, keyring: Keyring
) -> None:
    """Validate a directory like `open_directory`, without locking or changing it. It may be missing."""
    try:
        _check_contents(disk, path, DirectoryIdentity(cluster_id, replica_id), keyring)
    except OSError as error:
        raise _unusable(path, error) from error


def _unusable(path: str, error: OSError) -> DataDirectoryError:
    return DataDirectoryError(
        f"{path}: the data directory cannot be used ({error.strerror or error}); "
        "check its disk and permissions, or use another directory"
    )


def _check_contents(
    disk: Disk, path: str, wanted: DirectoryIdentity, keyring: Keyring
) -> DirectoryIdentity | None:
    found = _check_identity(disk, path, wanted, keyring)
    _check_not_diverged(disk, path)
    if found and JOURNAL not in disk.list(path):
        raise DataDirectoryError(
            f"{path}: the Raft log ({JOURNAL}/) is missing, so this replica has lost its vote "
            "and acknowledged entries; restore the log, or move the whole directory away "
            "and rebuild the replica from its peers"
        )
    return found


def _lock_and_initialize(
    disk: Disk, path: str, wanted: DirectoryIdentity, keyring: Keyring
) -> tuple[Callable[[], None], DirectoryIdentity]:
    """Lock, validate and initialize the directory. Return the unlock function and its identity.

    The identity is written last, so its presence proves that initialization finished.
    """
    _check_identity(disk, path, wanted, keyring)
    disk.make_directory(path)
    unlock = disk.lock(f"{path}/{LOCK}")
    try:
        # Check again: another process may have initialized the directory before it was locked.
        found = _check_contents(disk, path, wanted, keyring)
        if not found and not disk.has_free_space(path, FREE_BYTES_MIN):
            raise DataDirectoryError(
                f"{path}: a new replica needs at least {FREE_BYTES_MIN >> 20} MiB of free disk space; "
                "free some space, or use another directory"
            ) from OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        for name in SUBDIRECTORIES:
            disk.make_directory(f"{path}/{name}")
        if not found:
            disk.write(f"{path}/{GITIGNORE}", IGNORE_ALL)
            disk.write(f"{path}/{IDENTITY}", wanted.encode())
    except BaseException:
        unlock()
        raise
    return unlock, found or wanted


def commit_active_key(disk: Disk, directory: DataDirectory) -> None:
    """Record that the directory's data is under the active key. Raises `OSError`."""
    path = directory.path
    keyring = directory.keyring
    disk.remove_tree(f"{path}/{STOPPED}.tmp")
    if disk.read(f"{path}/{STOPPED}") is not None:
        mark_stopped(disk, path, index=read_stopped_index(disk, path), reason="", keyring=keyring)
    identity = DirectoryIdentity(directory.cluster_id, directory.replica_id, keyring.active_id)
    disk.write(f"{path}/{IDENTITY}", identity.encode())


def is_being_rewritten(disk: Disk, path: str) -> bool:
    """Return whether a rewrite under a new key is in progress or was interrupted."""
    names = (name for parent in SUBDIRECTORIES for name in disk.list(f"{path}/{parent}"))
    return any(name.startswith(REKEY_PREFIX) for name in names)


def mark_diverged(disk: Disk, path: str, *, index: int, reason: str) -> None:
    """Record a divergence, so that the directory cannot be opened again. Raises `OSError`."""
    marker = {"format": _PLAIN_FORMAT, "index": index, "reason": reason}
    disk.write(f"{path}/{DIVERGED}", (json.dumps(marker, indent=2) + "\n").encode())


def mark_stopped(
    disk: Disk, path: str, *, index: int, reason: str, keyring: Keyring = NO_ENCRYPTION
) -> None:
    """Record the log entry that the replica failed to apply. Raises `OSError`."""
    if keyring.is_enabled:  # An exception's text can quote the entry.
        reason = "see the replica's log"
    marker = {"format": _PLAIN_FORMAT, "index": index, "reason": reason}
    disk.write(f"{path}/{STOPPED}", (json.dumps(marker, indent=2) + "\n").encode())


def read_stopped_index(disk: Disk, path: str) -> int:
    """Return the index recorded by `mark_stopped`, or 0 if it is missing or malformed."""
    content = disk.read(f"{path}/{STOPPED}")
    try:
        return 0 if content is None else int(json.loads(content)["index"])
    except ValueError, KeyError, TypeError:
        return 0


def _check_not_diverged(disk: Disk, path: str) -> None:
    content = disk.read(f"{path}/{DIVERGED}")
    if content is None:
        return
    try:
        marker = json.loads(content)
        reason = f"{marker['reason']}"
    except ValueError, KeyError, TypeError:
        reason = f"{DIVERGED} exists but cannot be read"
    raise DataDirectoryError(
        f"{path}: this replica diverged from its peers: {reason}; "
        f"to rebuild its state, move events/ and {DIVERGED} away and restart it"
    )


def read_identity(disk: Disk, path: str) -> DirectoryIdentity | None:
    """Return the directory's identity, or None if it has none. Raises `DataDirectoryError`."""
    content = disk.read(f"{path}/{IDENTITY}")
    if content is None:
        return None
    try:
        fields = json.loads(content)
        found_format = int(fields["format"])
        identity = DirectoryIdentity(
            str(fields["cluster_id"]), str(fields["replica_id"]), str(fields.get("key_id", ""))
        )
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
    return identity


def select_key(path: str, identity: DirectoryIdentity, keyring: Keyring) -> Keyring:
    """Return the key that a directory is under, or no key. Raises `MissingKey`."""
    try:
        return keyring.select(identity.key_id)
    except MissingKey as error:
        raise error.at(path) from None


def _check_identity(
    disk: Disk, path: str, wanted: DirectoryIdentity, keyring: Keyring
) -> DirectoryIdentity | None:
    """Return the identity if this replica can open the directory, or None if it is uninitialized.

    Raises `DataDirectoryError` in all other cases. Does not modify the directory.
    """
    found = read_identity(disk, path)
    if found is None:
        unrelated_files = [
            name
            for name in disk.list(path)
            if name not in (LOCK, f"{IDENTITY}.tmp", GITIGNORE, f"{GITIGNORE}.tmp", LOST_AND_FOUND)
            and not (name in SUBDIRECTORIES and not disk.list(f"{path}/{name}"))
        ]
        if unrelated_files:
            raise DataDirectoryError(
                f"{path}: contains other files ({unrelated_files[0]}) but no {IDENTITY}; "
                "use an empty or new directory"
            )
        return None
    for kind, theirs, ours in (
        ("cluster", found.cluster_id, wanted.cluster_id),
        ("replica", found.replica_id, wanted.replica_id),
    ):
        if theirs != ours:
            raise DataDirectoryError(
                f"{path}: belongs to {kind} {theirs!r}, not {ours!r}; use another directory"
            )
    select_key(path, found, keyring)
    return found

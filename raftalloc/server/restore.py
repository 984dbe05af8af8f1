"""Create the data directories of a new, stopped cluster from a backup or a replica's directory.

The whole backup is verified first: checksums, the hash chain up to the snapshot, and the snapshot's
index. One entry is then added, which makes indexes, IDs and fencing tokens jump ahead
(`core.model.cluster.restores`). Every directory receives the same bytes for it.

All directories are created together because the Raft membership records a random incarnation for
each. A directory that could be recreated later would rejoin as a voter without its earlier votes.

A target may be a mount point, so it is built in a subdirectory of itself. Its identity is moved up
last, and a replica refuses the directory until then.
"""

import asyncio
import itertools
import shutil
import tempfile
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.audit.archive import Archive
from raftalloc.audit.revocation_files import read_recorded_access
from raftalloc.audit.revocations import plan_repeats, read_lost_access
from raftalloc.base.small_files import GITIGNORE
from raftalloc.core.codec import entries
from raftalloc.core.model.cluster.restores import is_clock_behind
from raftalloc.errors import ConfigError, DataDirectoryError
from raftalloc.raft import membership
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.segments import Identity
from raftalloc.runtime.system import SystemClock, SystemDisk, SystemRng, sync_directory
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring
from raftalloc.server.offline_backup import back_up_directory, identify, require_outside
from raftalloc.server.restore_check import check_restored
from raftalloc.server.restore_events import Snapshot, fill_event_stores
from raftalloc.server.wiring.bootstrap import initial_members
from raftalloc.service.fsm.failures import PROCEDURE, EntryFailed
from raftalloc.service.fsm.restores import apply_restore, highest_number
from raftalloc.storage.backups import BackupHeader, backup_key_id, parse_header, read_backup
from raftalloc.storage.directory import IDENTITY, LOST_AND_FOUND, open_directory, select_key
from raftalloc.storage.rollups import DIRECTORY as ROLLUPS
from raftalloc.storage.rollups import RollupStore

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.config import Config
    from raftalloc.raft.membership import Configuration
    from raftalloc.runtime.ports import Clock
    from raftalloc.storage.directory import DataDirectory

STAGING: Final = ".restoring"


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """Summary of a restore.

    Attributes:
        index: The last log index in the source.
        content_digest: The digest of the state at that index.
        first_event: The lowest event index, or 0 without events.
        decrypted_directories: The directories that are not encrypted although the source is.
        restore_index: The index of the restore's entry. New IDs and fencing tokens are higher.
        lost_from_ms: The time of the source's last entry. Anything later is lost.
        lost_until_ms: The time of the restore.
        archived_until_ms: The time up to which the archive was searched for revocations, or 0.
        revocations: The revocations after the source's last entry that were applied again.
    """

    index: int
    cluster_id: str
    from_cluster_id: str
    content_digest: str
    blocks: int
    first_event: int
    directories: tuple[str, ...]
    decrypted_directories: tuple[str, ...]
    restore_index: int
    warnings: tuple[str, ...]
    lost_from_ms: int
    lost_until_ms: int
    archived_until_ms: int
    revocations: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _VerifiedBackup:
    path: Path
    head: BackupHeader
    state: bytes
    blocks: int
    block_bytes: int
    first_event: int
    keyring: Keyring
    warnings: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class _Start:
    """The block of the restore's entry, and the state after it."""

    block: entries.Block
    state: bytes
    warnings: tuple[str, ...]
    archived_until_ms: int
    revocations: tuple[str, ...]


class _Target(NamedTuple):
    """A data directory to create."""

    path: Path
    identity: Identity
    keyring: Keyring


def restore(
    source: Path,
    config: Config,
    progress: Callable[[str], None] = lambda _what: None,
    source_keys: Keyring = NO_ENCRYPTION,
    clock: Clock | None = None,
    *,
    may_decrypt: bool = False,
) -> RestoreResult:
    """Create the data directory of every replica, under that replica's active key.

    `source` is a backup or a stopped replica's data directory, and is not modified. It is opened
    with `source_keys` or the key of any replica. An encrypted source gives unencrypted directories
    only with `may_decrypt`. Raises ConfigError or DataDirectoryError. After a failure, the
    directories are as they were.
    """
    rng = SystemRng()
    members = initial_members(config, lambda: rng.token(membership.INCARNATION_BYTES))
    directories = [Path(config.data_directory(member.replica_id)) for member in members]
    for directory in directories:
        _require_empty(directory)
        require_outside(source, directory)
    keyrings = [config.load_keyring(member.replica_id) for member in members]
    keys = Keyring(itertools.chain(source_keys, *keyrings))
    with ExitStack() as cleanup:
        progress(f"checking {source}")
        backup = _open_source(source, keys, lambda: _make_staging(directories[0], cleanup))
        decrypted = tuple(
            str(directory)
            for directory, keyring in zip(directories, keyrings, strict=True)
            if backup_key_id(backup.path) and not keyring.is_enabled
        )
        if decrypted and not may_decrypt:
            raise ConfigError(
                f"{source} is encrypted, but {', '.join(decrypted)} would not be; "
                "give the keys under [encryption] in the configuration, or use --unencrypted"
            )
        start = _start_log(source, backup, clock or SystemClock(), config)
        stagings = [_make_staging(directory, cleanup) for directory in directories]
        targets = [
            _Target(staging, Identity(config.cluster_id, member.replica_id), keyring)
            for member, staging, keyring in zip(members, stagings, keyrings, strict=True)
        ]
        progress(f"creating {', '.join(map(str, directories))}")
        start = _fill_directories(backup, start, targets, members)
        for staging in stagings:
            _publish(staging)
    return replace(
        _summarize(backup, start),
        cluster_id=config.cluster_id,
        directories=tuple(str(each) for each in directories),
        decrypted_directories=decrypted,
    )


def rehearse(
    source: Path, config: Config | None = None, source_keys: Keyring = NO_ENCRYPTION
) -> RestoreResult:
    """Restore one replica in a temporary directory, load it as a start would, and delete it.

    `config` only supplies keys, and the places of revocations. Raises the same errors as `restore`.
    """
    keyrings = [config.load_keyring(each.replica_id) for each in config.replicas] if config else []
    keys = Keyring(itertools.chain(source_keys, *keyrings))
    with tempfile.TemporaryDirectory(prefix="raftalloc-verify-") as scratch:
        backup = _open_source(source, keys, lambda: Path(scratch))
        start = _start_log(source, backup, SystemClock(), config)
        identity = Identity(backup.head.cluster_id, "rehearsal")
        (member,) = membership.from_addresses({identity.replica_id: ("", 0)})
        member = replace(member, incarnation=SystemRng().token(membership.INCARNATION_BYTES))
        path = Path(scratch) / "replica"
        keyring = keys.select(backup_key_id(backup.path))
        start = _fill_directories(backup, start, [_Target(path, identity, keyring)], (member,))
        if problem := asyncio.run(check_restored(str(path), identity, keyring, start.state)):
            raise DataDirectoryError(f"{source} does not restore: {problem}; take another backup")
    return _summarize(backup, start)


def _open_source(source: Path, keys: Keyring, make_scratch: Callable[[], Path]) -> _VerifiedBackup:
    path = source
    warnings = tuple[str, ...]()
    if source.is_dir():
        key = select_key(str(source), identify(source), keys)
        path = make_scratch() / "backup"
        warnings = back_up_directory(source, path, keys, key).warnings
    backup = _verify_backup(path, keys)
    if not backup.head.index:
        raise DataDirectoryError(f"{source} holds no log entries; use another replica or backup")
    return replace(backup, warnings=warnings)


def _summarize(backup: _VerifiedBackup, start: _Start) -> RestoreResult:
    state = entries.decode_state(backup.state)
    return RestoreResult(
        index=backup.head.index,
        cluster_id=backup.head.cluster_id,
        from_cluster_id=backup.head.cluster_id,
        content_digest=entries.content_digest(state),
        blocks=backup.blocks,
        first_event=backup.first_event,
        directories=(),
        decrypted_directories=(),
        restore_index=start.block.index,
        warnings=backup.warnings + start.warnings,
        lost_from_ms=state.now_ms,
        lost_until_ms=start.block.at_ms,
        archived_until_ms=start.archived_until_ms,
        revocations=start.revocations,
    )


def _require_empty(directory: Path) -> None:
    names = set(SystemDisk().list(str(directory))) - {LOST_AND_FOUND, GITIGNORE}
    if any(name.startswith(STAGING) for name in names):
        raise DataDirectoryError(f"{directory} was left by an interrupted restore; empty it")
    if names:
        raise DataDirectoryError(
            f"{directory} is not empty; restore creates a new cluster, "
            "so move the directory aside or choose another storage.data_dir"
        )


def _make_staging(directory: Path, cleanup: ExitStack) -> Path:
    """Create a private subdirectory. `cleanup` removes it, and new parents that are then empty."""
    for each in reversed((directory, *directory.parents)):
        if not each.exists():
            SystemDisk().make_directory(str(each))
            cleanup.callback(_remove_if_empty, each)
    staging = tempfile.mkdtemp(prefix=STAGING, dir=directory)
    cleanup.callback(shutil.rmtree, staging)
    return Path(staging)


def _remove_if_empty(directory: Path) -> None:
    if not any(directory.iterdir()):
        directory.rmdir()


def _publish(staging: Path) -> None:
    directory = staging.parent
    for each in [*set(staging.iterdir()) - {staging / IDENTITY}, staging / IDENTITY]:
        each.rename(directory / each.name)
        sync_directory(str(directory))


def _start_log(path: Path, backup: _VerifiedBackup, clock: Clock, config: Config | None) -> _Start:
    head = backup.head
    state = entries.decode_state(backup.state)
    data_dirs = [Path(config.storage.data_dir)] if config else []
    if path.is_dir():  # It may have been moved aside together with the replicas' files.
        data_dirs.append(path.resolve().parent)
    lost = read_recorded_access(data_dirs, backup.keyring, head.cluster_id, state)
    if config and config.storage.archive_dir:
        archive = Archive(config.storage.archive_dir, backup.keyring)
        lost.add_archived(read_lost_access(archive, head.cluster_id, head.index))
    changes = dict(plan_repeats(lost.events, state))
    revocations = [each for each in changes.values() if each]
    warnings = lost.problems
    if is_clock_behind(highest_number(state), clock.wall_ms()):
        warnings.append(
            "this machine's clock is behind that of an earlier restore, so IDs and fencing tokens "
            "may repeat; if this clock is wrong, set it and restore again"
        )
    source = f"cluster {head.cluster_id} at index {head.index}"
    chain = bytes.fromhex(head.chain)
    try:
        block = apply_restore(state, chain, clock, source, revocations=revocations)
    except EntryFailed as error:
        warnings.append(error.problem)
        state = entries.decode_state(backup.state)
        try:
            block = apply_restore(state, chain, clock, source, pause=True, revocations=revocations)
        except EntryFailed as again:
            raise DataDirectoryError(f"{again.problem}; use another backup or version") from again
    if state.recovery.paused_index:
        warnings.append(
            "the cluster will start in recovery mode; remove the cause of the failure, "
            f"then run `raftalloc admin resume` ({PROCEDURE})"
        )
    missing = dict(plan_repeats(lost.events, state))
    warnings += [f"a lost change to access was not repeated: {each}" for each in missing]
    repeated = tuple(each for each in changes if each not in missing)
    return _Start(block, entries.encode_state(state), tuple(warnings), lost.until_ms, repeated)


def _verify_backup(path: Path, keyring: Keyring) -> _VerifiedBackup:
    """Verify the whole backup, keeping only the snapshot in memory."""
    head: BackupHeader | None = None
    parts: list[bytes] = []
    block_bytes = 0
    chain = b""
    count = 0
    first = 0
    for kind, content in read_backup(path, keyring):
        if kind == "head":
            head = parse_header(content)
        elif kind == "state":
            parts.append(content)
            if head is None or sum(map(len, parts)) > head.state_bytes:
                break  # It is refused below. Compressed parts could otherwise fill the memory.
        elif kind == "blocks":
            for index, data in content:
                chain = _verify_chain(path, chain, index, data)
                block_bytes += len(data)
                first = first or index
                count = count + 1
    state = b"".join(parts)
    if head is None or len(state) != head.state_bytes:
        raise DataDirectoryError(f"{path}: the snapshot is incomplete; use another backup")
    if count and chain.hex() != head.chain:
        raise DataDirectoryError(
            f"{path}: the events do not match the snapshot; use another backup"
        )
    try:
        index = entries.decode_state(state).index
    except ValueError as error:
        raise DataDirectoryError(f"{path}: {error}; use another backup or version") from error
    if index != head.index:
        raise DataDirectoryError(
            f"{path}: the snapshot index does not match the header; use another backup"
        )
    return _VerifiedBackup(path, head, state, count, block_bytes, first, keyring)


def _verify_chain(path: Path, chain: bytes, index: int, data: bytes) -> bytes:
    """Check that a block extends the hash chain and return its hash. Any block may be first."""
    try:
        block = entries.decode_block(data)
    except ValueError as error:
        raise DataDirectoryError(f"{path}: invalid events at index {index}: {error}") from error
    expected = entries.next_chain(chain, index, block.entry, block.events) if chain else block.chain
    if block.index != index or block.chain != expected:
        raise DataDirectoryError(f"{path}: the events before index {index} are missing")
    return block.chain


def _fill_directories(
    backup: _VerifiedBackup,
    start: _Start,
    targets: Sequence[_Target],
    members: Configuration,
) -> _Start:
    """Create the data directories, and return `start` with any further warnings."""
    with ExitStack() as stack:
        directories = []
        for path, identity, keyring in targets:
            directory = open_directory(
                SystemDisk(),
                str(path),
                cluster_id=identity.cluster_id,
                replica_id=identity.replica_id,
                keyring=keyring,
            )
            directories.append(stack.enter_context(closing(directory)))
        filling = fill_event_stores(
            directories,
            read_backup(backup.path, backup.keyring),
            total_block_bytes=backup.block_bytes,
            last=Snapshot(backup.head.index, bytes.fromhex(backup.head.chain), backup.state),
            restore_block=start.block,
            restored_state=start.state,
        )
        warnings = asyncio.run(filling)
        for directory, (_, identity, keyring) in zip(directories, targets, strict=True):
            _fill_rollups(backup, directory)
            _create_log(directory.raft_path, start.block.index, identity, members, keyring)
    return replace(start, warnings=(*start.warnings, *warnings))


def _create_log(
    path: str, index: int, identity: Identity, members: Configuration, keyring: Keyring
) -> None:
    """Create a Raft log that starts after `index`, with the given members.

    The term jumps to the same number, so the transport refuses replicas of the old cluster.
    """
    local_member = membership.find_member(members, identity.replica_id)
    assert local_member is not None
    journal = Journal(SystemLogDisk(), path, identity, token=SystemRng().token, keyring=keyring)
    journal.ensure_incarnation(local_member.incarnation)
    journal.rebase(index + 1, index, membership.encode(members))
    journal.setCurrentTerm(index, None)
    journal.close()


def _fill_rollups(backup: _VerifiedBackup, directory: DataDirectory) -> None:
    """Restore the rollups. Without them, the replica builds what it can from the events."""
    frames = itertools.takewhile(
        lambda frame: frame[0] != "blocks", read_backup(backup.path, backup.keyring)
    )
    parts = (content for kind, content in frames if kind == "rollups")
    if first := next(parts, None):
        with closing(RollupStore(f"{directory.path}/{ROLLUPS}", directory.keyring)) as store:
            copy = store.receive()
            for part in itertools.chain([first], parts):
                copy.write(part)
            store.install(copy)

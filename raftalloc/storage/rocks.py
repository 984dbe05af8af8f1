"""The RocksDB event store. This is the only module that uses rocksdict and lz4.

Key layout, with log indexes as 8 bytes, big-endian:

    b + index                 the block's secondary keys, followed by the block
    k + key + 0x00 + index    secondary index entry, with an empty value
    n                         the caller's metadata record
    e                         in an encrypted store, a sealed empty value that proves the key

With encryption, a secondary key is replaced by its keyed hash, and each other value is compressed,
sealed and bound to the cluster and its database key. RocksDB never sees a name, so none of its files
holds one.

A block and its keys are written atomically. RocksDB's WAL is synced after each megabyte; an
unsynced tail lost in a power failure is replayed from the Raft log. Recovery truncates a torn tail
but fails on earlier corruption.

Raw mode stops rocksdict from pickling values. rocksdict holds the GIL, so cluster replicas run this
store in a child process (see `process`).

Retention deletes blocks as a key range, which makes RocksDB compact their files. Until then, files
that hold only deleted blocks do not count towards the size limit.
"""

import errno
import os
import re
import struct
from contextlib import contextmanager, suppress
from functools import lru_cache, partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import lz4.block
from rocksdict import (
    AccessType,
    Checkpoint,
    DBCompressionType,
    DBRecoveryMode,
    Env,
    Options,
    Rdict,
    WriteBatch,
)

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.ports import UNSYNCED_BYTES_MAX
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring, sealing_key_id
from raftalloc.storage.disk_space import is_disk_full
from raftalloc.storage.snapshots import SnapshotStore

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence

    from rocksdict import RdictIter

    from raftalloc.runtime.ports import Disk
    from raftalloc.storage.ballast import Ballast

READ_BYTES_MAX: Final = 4 << 20
"""Soft size limit for a page of blocks, which grows about tenfold when rendered as JSON."""
PRUNE_BLOCKS_MAX: Final = 1000
STORE_FILES: Final = ("db", "snapshots")
_CACHED_KEYS: Final = 16_384
_COPY_PAGE_BYTES: Final = 1 << 20
_WRITE_BUFFER_BYTES: Final = 16 << 20
_FILE_BYTES: Final = 16 << 20
_BASE_LEVEL_BYTES: Final = 32 << 20
"""Each compaction of level 0 rewrites the newest file of blocks and all secondary keys in the base
level. RocksDB's default sizes, 64 and 256 MiB, let that grow to more than twice the work.
"""
_BACKGROUND_BYTES_PER_S: Final = 64 << 20
"""Limits flushes and compactions, to keep log syncs short. Too low to sustain 20 MB/s of appended blocks."""
_BLOCK_PREFIX: Final = b"b"
_SECONDARY_PREFIX: Final = b"k"
_METADATA_KEY: Final = b"n"
_KEY_CHECK_KEY: Final = b"e"
_INDEX: Final = struct.Struct(">Q")
_INDEX_MAX: Final = (1 << 64) - 1
_KEYS_LENGTH: Final = struct.Struct(">I")
_REBUILD: Final = "move this directory away and restart to rebuild it from the Raft log"
_GRANT_ACCESS: Final = "give the replica's user read and write access to every file in it"
_REMEDIES: Final = {
    errno.EACCES: _GRANT_ACCESS,
    errno.EPERM: _GRANT_ACCESS,
    errno.EMFILE: "raise the limit on open files",
    errno.ENOMEM: "free some memory",
}
"""For the errors that do not mean damage."""
_FAILED_SYNC: Final = re.compile(r"while \w*sync", re.IGNORECASE)
_DAMAGED: Final = "DAMAGED"
_SCRUB_KEYS: Final = 2_000
_SCRUB_BYTES: Final = 256 << 10


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Turn rocksdict's plain `Exception` into `DataDirectoryError` for damage, or else `OSError`."""
    try:
        yield
    except Exception as error:
        if type(error) is not Exception:
            raise
        if "Corruption" in str(error):
            raise DataDirectoryError(f"the event store is damaged: {error}") from error
        raise OSError(str(error)) from error


def _translating[**Arguments, Result](
    method: Callable[Arguments, Coroutine[Any, Any, Result]],
) -> Callable[Arguments, Coroutine[Any, Any, Result]]:
    @wraps(method)
    async def call(*arguments: Arguments.args, **keywords: Arguments.kwargs) -> Result:
        with _translate_errors():
            return await method(*arguments, **keywords)

    return call


class RocksStore:
    """An in-process `ports.EventStore`. Its methods block the event loop."""

    def __init__(
        self,
        disk: Disk,
        path: str,
        *,
        read_only: bool = False,
        keyring: Keyring = NO_ENCRYPTION,
        cluster_id: str = "",
        compacts: bool = True,
        ballast: Ballast | None = None,
    ) -> None:
        """Open or create the store. Raises `DataDirectoryError` if it is locked or corrupt.

        With `read_only`, open a point-in-time view of an existing store without locking it.
        A compaction that meets damage stops all writes, so a salvage turns `compacts` off.
        With a `ballast`, a write that finds the disk full is repeated once.
        """
        access = AccessType.read_only() if read_only else AccessType.read_write()
        if not read_only:
            disk.make_directory(path)
        self._path = path
        self._read_only = read_only
        self._keyring = keyring
        self._context = f"events {cluster_id} ".encode()
        # The same agents recur in every block, and hashing a name costs as much as storing it.
        self._secondary_prefix = lru_cache(_CACHED_KEYS)(partial(_encode_secondary, keyring))
        self._unsynced_bytes = 0
        self._snapshots = SnapshotStore(disk, f"{path}/snapshots", keyring)
        options = _options()
        options.set_disable_auto_compactions(not compacts)
        # Without this, rocksdict loads the options that the store was last opened with.
        families = None if compacts else {"default": options}
        self._ballast = ballast
        self._open_db = partial(_open_db, path, options, families, access)
        self._db: Rdict | None = self._open_db()
        try:
            with _translate_errors():
                self._check_key(self._db)
        except BaseException:
            with _translate_errors():
                self._db.close()
            raise

    async def append(self, index: int, block: bytes, keys: Sequence[str]) -> None:
        await self.append_all([(index, block, keys)])

    @_translating
    async def append_all(self, blocks: Sequence[tuple[int, bytes, Sequence[str]]]) -> None:
        """Write several (index, block, keys) entries atomically."""
        self._unsynced_bytes += self._retry_if_full(self._write_blocks, blocks)
        if self._unsynced_bytes > UNSYNCED_BYTES_MAX:
            self._unsynced_bytes = 0
            await self.sync()

    @_translating
    async def read(self, from_index: int, limit: int) -> list[tuple[int, bytes]]:
        """Return up to `limit` blocks from `from_index` on, stopping at `READ_BYTES_MAX`."""
        blocks: list[tuple[int, bytes]] = []
        size = 0
        for key, value in _scan(
            self._require_db(), _BLOCK_PREFIX + _INDEX.pack(from_index), _BLOCK_PREFIX
        ):
            blocks.append((_INDEX.unpack(key[1:])[0], self._open_block(key, value)[0]))
            size += len(value)
            if len(blocks) >= limit or size >= READ_BYTES_MAX:
                break
        return blocks

    @_translating
    async def find(self, key: str, before_index: int, limit: int) -> list[tuple[int, bytes]]:
        """Return blocks indexed under `key` and older than `before_index`, newest first."""
        if before_index <= 0:
            return []
        db = self._require_db()
        prefix = self._secondary_prefix(key)
        blocks: list[tuple[int, bytes]] = []
        for db_key, _ in _scan_reverse(db, prefix + _INDEX.pack(before_index - 1), prefix):
            block_key = _BLOCK_PREFIX + db_key[-_INDEX.size :]
            value = db.get(block_key)
            block, keys = (b"", []) if value is None else self._open_block(block_key, value)
            # Index entries have no value to authenticate, so the block must confirm them.
            if value is None or (self._keyring.is_enabled and key not in keys):
                raise DataDirectoryError(
                    f"the event store is damaged: no block for the key {db_key!r}"
                )
            blocks.append((_INDEX.unpack(db_key[-_INDEX.size :])[0], block))
            if len(blocks) >= limit:
                break
        return blocks

    @_translating
    async def bounds(self) -> tuple[int, int]:
        """Return the lowest and highest stored index, or (0, 0) if the store is empty."""
        db = self._require_db()
        first = next(_scan(db, _BLOCK_PREFIX, _BLOCK_PREFIX), None)
        last = next(_scan_reverse(db, _BLOCK_PREFIX + _INDEX.pack(_INDEX_MAX), _BLOCK_PREFIX), None)
        if first is None or last is None:
            return (0, 0)
        return _INDEX.unpack(first[0][1:])[0], _INDEX.unpack(last[0][1:])[0]

    @_translating
    async def size(self) -> int:
        """Return the size of the SST files and memtables in bytes.

        Files that hold only pruned blocks are left out. They stay until a compaction, and counting
        them would make retention delete more blocks at every pass.
        """
        db = self._require_db()
        first_key, _ = next(_scan(db, _BLOCK_PREFIX, _BLOCK_PREFIX), (_METADATA_KEY, b""))
        in_files = sum(file["size"] for file in db.live_files() if file["end_key"] >= first_key)
        return int(in_files + (db.property_int_value("rocksdb.cur-size-all-mem-tables") or 0))

    @_translating
    async def prune(self, below_index: int) -> int:
        """Delete up to `PRUNE_BLOCKS_MAX` old blocks and their keys, and return the count."""
        return self._retry_if_full(self._prune, below_index)

    def _prune(self, below_index: int) -> int:
        db = self._require_db()
        batch = WriteBatch(raw_mode=True)
        count = 0
        for db_key, value in _scan(db, _BLOCK_PREFIX, _BLOCK_PREFIX):
            encoded_index = db_key[1:]
            if _INDEX.unpack(encoded_index)[0] >= below_index or count == PRUNE_BLOCKS_MAX:
                break
            for key in self._open_block(db_key, value)[1]:
                batch.delete(self._secondary_prefix(key) + encoded_index)
            count = count + 1
            last_key = db_key
        if count:
            # Unlike single deletions, a range makes RocksDB compact the files that it covers.
            batch.delete_range(_BLOCK_PREFIX, last_key + b"\0")
            db.write(batch)
        return count

    @_translating
    async def save_snapshot(self, index: int, state: bytes, manifest: bytes) -> tuple[str, int]:
        """Save a snapshot with a RocksDB checkpoint, and return its path and state size."""
        await self.sync()
        return self._retry_if_full(self._snapshots.save, index, state, manifest, self._checkpoint)

    def _checkpoint(self, path: str) -> None:
        Checkpoint(self._require_db()).create_checkpoint(path)

    async def load_snapshot(self) -> tuple[int, bytes, bytes] | None:
        return self._snapshots.load()

    def load_snapshot_at(self, index: int) -> tuple[int, bytes, bytes] | None:
        """Load the newest intact snapshot at or before `index`."""
        return self._snapshots.load_at(index)

    async def snapshots(self) -> list[int]:
        return self._snapshots.indices()

    async def snapshot_sizes(self) -> list[tuple[int, int]]:
        return list(self._snapshots.sizes().items())

    async def remove_snapshot(self, index: int) -> None:
        self._snapshots.remove(index)

    async def is_snapshot_intact(self, index: int) -> bool:
        return self._snapshots.is_intact(index)

    @_translating
    async def scrub(self, cursor: bytes) -> bytes:
        size = 0
        try:
            for count, (key, value) in enumerate(_scan(self._require_db(), cursor, b"")):
                if count == _SCRUB_KEYS or size >= _SCRUB_BYTES:
                    return key
                size += len(value)
        except DataDirectoryError:
            self._mark_damaged(is_damaged=True)
            raise
        self._mark_damaged(is_damaged=False)
        return b""

    def _mark_damaged(self, *, is_damaged: bool) -> None:
        """Suspend compactions while there is damage. RocksDB keeps the option across restarts."""
        marker = Path(self._path, "db", _DAMAGED)
        if self._read_only or not (is_damaged or marker.exists()):
            return
        marker.touch()
        self._require_db().set_options({"disable_auto_compactions": str(is_damaged).lower()})
        if not is_damaged:
            marker.unlink()

    async def damaged_snapshots(self) -> list[int]:
        return self._snapshots.damaged()

    @_translating
    async def note(self) -> bytes:
        """Return the metadata record, or empty bytes if it was never set."""
        value = self._require_db().get(_METADATA_KEY)
        return b"" if value is None else self._open(_METADATA_KEY, value)

    @_translating
    async def set_note(
        self, note: bytes, blocks: Sequence[tuple[int, bytes, Sequence[str]]]
    ) -> None:
        """Write the metadata record and older blocks atomically, then sync."""
        self._retry_if_full(self._write_blocks, blocks, note)
        await self.sync()

    async def copy_to(self, target: RocksStore) -> AsyncIterator[int]:
        """Copy everything into an empty store, yielding the index reached after each page.

        Raises `DataDirectoryError` if this store is damaged, and `OSError` if a write fails.
        """
        page: list[tuple[int, bytes, Sequence[str]]] = []
        size = 0
        with _translate_errors():
            for key, value in _scan(self._require_db(), _BLOCK_PREFIX, _BLOCK_PREFIX):
                page.append((_INDEX.unpack(key[1:])[0], *self._open_block(key, value)))
                size += len(value)
                if size >= _COPY_PAGE_BYTES:
                    await target.append_all(page)
                    yield page[-1][0]
                    page = []
                    size = 0
            await target.set_note(await self.note(), page)
            for index in self._snapshots.indices():
                if snapshot := self._snapshots.load_at(index):
                    await target.save_snapshot(*snapshot)

    @_translating
    async def sync(self) -> None:
        """Make all appended blocks durable."""
        self._require_db().flush_wal(sync=True)

    @_translating
    async def close(self) -> None:
        """Sync and close the database. Idempotent."""
        db = self._db
        self._db = None
        if db is not None:
            try:
                if not self._read_only:
                    db.flush_wal(sync=True)
            finally:
                db.close()

    def _require_db(self) -> Rdict:
        if self._db is None:
            raise DataDirectoryError(f"{self._path}: the event store is closed")
        return self._db

    def _check_key(self, db: Rdict) -> None:
        """Refuse a store that is not under the active key, and mark a new encrypted one."""
        check = db.get(_KEY_CHECK_KEY)
        if check is None and not self._keyring.is_enabled:
            return
        if check is None and next(_scan(db, b"", b""), None) is None:
            if not self._read_only:
                db.put(_KEY_CHECK_KEY, self._seal(_KEY_CHECK_KEY, b""))
                db.flush_wal(sync=True)
            return
        found = sealing_key_id(check or b"")
        active = self._keyring.active_id
        if check is None or found != active:
            raise DataDirectoryError(
                f"{self._path}: the event store's key is {found or 'none'}, not {active or 'none'}; "
                + _REBUILD
            )
        self._open(_KEY_CHECK_KEY, check)

    def _seal(self, db_key: bytes, value: bytes) -> bytes:
        if not self._keyring.is_enabled:
            return value
        return self._keyring.seal(lz4.block.compress(value), self._context + db_key)

    def _open(self, db_key: bytes, value: bytes) -> bytes:
        if not self._keyring.is_enabled:
            return value
        try:
            return bytes(lz4.block.decompress(self._keyring.open(value, self._context + db_key)))
        except DataDirectoryError as error:
            is_block = db_key.startswith(_BLOCK_PREFIX)
            place = f"index {_INDEX.unpack(db_key[1:])[0]}" if is_block else "its metadata"
            raise DataDirectoryError(
                f"{self._path}: the event store is damaged at {place}: {error}; {_REBUILD}"
            ) from error

    def _open_block(self, db_key: bytes, value: bytes) -> tuple[bytes, list[str]]:
        return _decode_value(self._open(db_key, value))

    def _retry_if_full[Result](self, write: Callable[..., Result], *arguments: object) -> Result:
        try:
            return write(*arguments)
        except Exception as error:
            # After a failed sync, earlier writes may be lost too.
            if self._ballast is None or not is_disk_full(error) or _FAILED_SYNC.search(str(error)):
                raise
        self._ballast.release_after_failed_write()
        # After a failed write, RocksDB refuses all others until it is reopened. Closing repeats the error.
        with suppress(OSError), _translate_errors():
            self._require_db().close()
        self._db = None
        self._db = self._open_db()
        return write(*arguments)

    def _write_blocks(
        self, blocks: Sequence[tuple[int, bytes, Sequence[str]]], note: bytes | None = None
    ) -> int:
        """Write blocks and any metadata record atomically, and return their size in bytes."""
        batch = WriteBatch(raw_mode=True)
        for index, block, keys in blocks:
            encoded_index = _INDEX.pack(index)
            db_key = _BLOCK_PREFIX + encoded_index
            batch.put(db_key, self._seal(db_key, _encode_value(block, keys)))
            for key in keys:
                batch.put(self._secondary_prefix(key) + encoded_index, b"")
        if note is not None:
            batch.put(_METADATA_KEY, self._seal(_METADATA_KEY, note))
        size = batch.size_in_bytes()
        self._require_db().write(batch)
        return size


def lower_compaction_priority() -> None:
    """Run all compactions in this process at niceness 19. Flushes keep their priority.

    A compaction runs for seconds. At a higher priority, it makes commits wait for its time slices.
    """
    Env().lower_thread_pool_cpu_priority()


def _encode_secondary(keyring: Keyring, key: str) -> bytes:
    """Encode a secondary key. The NUL terminator stops it from matching longer keys."""
    assert "\0" not in key, f"index key {key!r} contains a zero byte"
    return _SECONDARY_PREFIX + keyring.blind(key.encode()) + b"\0"


def _options() -> Options:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_paranoid_checks(True)
    options.set_wal_recovery_mode(DBRecoveryMode.tolerate_corrupted_tail_records())
    options.set_compression_type(DBCompressionType.lz4())
    options.set_write_buffer_size(_WRITE_BUFFER_BYTES)
    options.set_target_file_size_base(_FILE_BYTES)
    options.set_max_bytes_for_level_base(_BASE_LEVEL_BYTES)
    options.set_max_background_jobs(2)
    options.set_bytes_per_sync(UNSYNCED_BYTES_MAX)
    options.set_ratelimiter(_BACKGROUND_BYTES_PER_S, refill_period_us=10_000, fairness=10)
    options.set_max_open_files(256)
    options.set_keep_log_file_num(2)
    return options


def _open_db(
    path: str, options: Options, families: dict[str, Options] | None, access: AccessType
) -> Rdict:
    try:
        return Rdict(f"{path}/db", options, families, access_type=access)
    except Exception as error:
        # rocksdict raises plain `Exception`, so only the message identifies the cause.
        raise DataDirectoryError(f"{path}: {_describe_open_error(error)}") from error


def _describe_open_error(error: Exception) -> str:
    text = str(error)
    # RocksDB's messages for a lock held by another process and by this one.
    if "While lock file" in text or "lock hold by current process" in text:
        return f"the event store is in use by another process ({text})"
    if is_disk_full(error) or "read-only" in text.lower():
        return f"the event store cannot be written ({text}); check disk space and permissions"
    remedies = (remedy for code, remedy in _REMEDIES.items() if os.strerror(code) in text)
    return f"the event store cannot be opened ({text}); {next(remedies, _REBUILD)}"


def _encode_value(block: bytes, keys: Sequence[str]) -> bytes:
    names = "\0".join(keys).encode()
    return _KEYS_LENGTH.pack(len(names)) + names + block


def _decode_value(value: bytes) -> tuple[bytes, list[str]]:
    """Split a stored value into the block and its secondary keys."""
    start = _KEYS_LENGTH.size
    end = start + _KEYS_LENGTH.unpack(value[:start])[0]
    names = value[start:end].decode()
    return value[end:], names.split("\0") if names else []


def _scan(db: Rdict, start: bytes, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield (key, value) from `start` while keys match `prefix`, checking for corruption."""
    cursor = db.iter()
    cursor.seek(start)
    while cursor.valid() and cursor.key().startswith(prefix):
        yield cursor.key(), cursor.value()
        cursor.next()
    damage = _find_damage(cursor)
    del cursor
    _raise_if_damaged(damage)


def _scan_reverse(db: Rdict, start: bytes, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Iterate like `_scan`, in descending key order."""
    cursor = db.iter()
    cursor.seek_for_prev(start)
    while cursor.valid() and cursor.key().startswith(prefix):
        yield cursor.key(), cursor.value()
        cursor.prev()
    damage = _find_damage(cursor)
    del cursor
    _raise_if_damaged(damage)


def _find_damage(cursor: RdictIter) -> str:
    """Return an iterator's corruption error, which otherwise looks like the end of data, or ""."""
    try:
        cursor.status()
    except Exception as error:  # noqa: BLE001 - rocksdict raises plain `Exception`
        return str(error)
    return ""


def _raise_if_damaged(damage: str) -> None:
    """Raise `DataDirectoryError`. Drop the iterator first: in a traceback it keeps the store locked."""
    if damage:
        raise DataDirectoryError(f"the event store is damaged: {damage}")

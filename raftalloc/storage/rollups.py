"""The SQLite store of the usage rollups. This is the only module that uses sqlite3.

    rollups/lock                 held by the one process that uses the store
    rollups/rollups-<key>.db     the chunks and the checkpoint; <key> is a key id, or `plain`
    rollups/damaged-<key>.db     a store that could not be rewritten under a new key
    rollups/incoming.db          a copy that is being received, renamed when it is complete

Keys hold only table names and numbers. Values are compressed, then sealed. Writes stay in one open
transaction until `commit` stores the checkpoint that matches them, so a crash loses both or neither.

A copy travels as a stream of msgpack records: the format, `[key, compressed value]` for each row, and nil.
"""

import fcntl
import logging
import sqlite3
import zlib
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.system import sync_directory
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring, MissingKey

if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import BinaryIO

Key = tuple[int, str, int, int, int, int, int]
"""Tier, table, first and last time, serial number, lowest and highest log index."""

DIRECTORY: Final = "rollups"
FORMAT: Final = 1
PART_BYTES: Final = 192 << 10
logger = logging.getLogger(__name__)
_DAMAGED: Final = "damaged"
_PLAIN: Final = "plain"
_INCOMING: Final = "incoming.db"
_CHECKPOINT: Final[Key] = (-1, "checkpoint", 0, 0, 0, 0, 0)
_RECORD_BYTES_MAX: Final = 1 << 30
_KEY: Final = "tier, name, first_ms, last_ms, serial, low_index, high_index"
_SCHEMA: Final = f"""
    PRAGMA journal_mode = WAL;
    PRAGMA journal_size_limit = {16 << 20};
    CREATE TABLE IF NOT EXISTS chunks ({_KEY}, value BLOB NOT NULL);
    CREATE UNIQUE INDEX IF NOT EXISTS by_table ON chunks (tier, name, last_ms, serial);
    CREATE INDEX IF NOT EXISTS by_age ON chunks (tier, last_ms);
"""
_INSERT: Final = "INSERT OR REPLACE INTO chunks VALUES (?, ?, ?, ?, ?, ?, ?, ?)"


class RollupStore:
    """The chunks of one replica. Methods raise `DataDirectoryError` if the file is damaged."""

    def __init__(self, path: str, keyring: Keyring = NO_ENCRYPTION) -> None:
        """Open or create the store in directory `path`, waiting for any process that has it open."""
        self._directory = Path(path)
        self._keyring = keyring
        self._file = _file_name(self._directory, keyring.active_id)
        self._lock = _lock(self._directory)
        _remove(self._directory / _INCOMING)
        with ExitStack() as on_failure, _reporting_damage(self._file):
            on_failure.callback(self._lock.close)
            self._db = _connect(self._file)
            on_failure.pop_all()

    def put(self, key: Key, data: bytes) -> None:
        value = self._keyring.seal(zlib.compress(data, 1), _context(key))
        self._execute(_INSERT, *key, value)

    def get(self, key: Key) -> bytes:
        """Return a value, or empty bytes if there is none."""
        tier, name, _, last_ms, serial, *_ = key
        rows = self._execute(
            "SELECT value FROM chunks WHERE tier = ? AND name = ? AND last_ms = ? AND serial = ?",
            *(tier, name, last_ms, serial),
        )
        with _reporting_damage(self._file):
            return zlib.decompress(self._keyring.open(rows[0][0], _context(key))) if rows else b""

    def find(self, tier: int, name: str, from_ms: int, until_ms: int) -> list[Key]:
        return self._execute(
            f"SELECT {_KEY} FROM chunks INDEXED BY by_table "
            "WHERE tier = ? AND name = ? AND last_ms >= ? AND last_ms < ? ORDER BY last_ms, serial",
            *(tier, name, from_ms, until_ms),
        )

    def drop(self, tier: int, before_ms: int) -> None:
        self._execute("DELETE FROM chunks WHERE tier = ? AND last_ms < ?", tier, before_ms)

    def oldest_ms(self, tier: int) -> int | None:
        [row] = self._execute("SELECT min(last_ms) FROM chunks WHERE tier = ?", tier)
        oldest_ms: int | None = row[0]
        return oldest_ms

    def size(self) -> int:
        """Return the bytes in use. SQLite reuses freed pages, but does not shrink the file."""
        pages, free, page_bytes = (
            int(self._execute(f"PRAGMA {name}")[0][0])
            for name in ("page_count", "freelist_count", "page_size")
        )
        return (pages - free) * page_bytes

    def checkpoint(self) -> bytes:
        """Return the last committed checkpoint, or empty bytes for a new store."""
        return self.get(_CHECKPOINT)

    def commit(self, checkpoint: bytes) -> None:
        """Make all writes durable, together with the checkpoint."""
        self.put(_CHECKPOINT, checkpoint)
        with _reporting_damage(self._file):
            self._db.commit()

    def export(self) -> Export:
        """Begin a copy of the last commit, which later commits do not affect."""
        return Export(self._file, self._keyring)

    def receive(self) -> Import:
        """Begin to receive a copy, for `install`."""
        return Import(self._directory / _INCOMING, self._keyring)

    def install(self, copy: Import) -> None:
        """Replace the contents with a complete copy. Exports must have been closed."""
        copy.finish()
        self._db.close()
        (self._directory / _INCOMING).replace(self._file)
        sync_directory(str(self._directory))
        self._db = _connect(self._file)

    def close(self) -> None:
        """Discard the writes since the last commit, and unlock the store."""
        self._db.close()
        self._lock.close()

    def _execute(self, statement: str, *parameters: object) -> list[Any]:
        with _reporting_damage(self._file):
            return self._db.execute(statement, parameters).fetchall()


@contextmanager
def _reporting_damage(file: Path) -> Iterator[None]:
    try:
        yield
    except (sqlite3.Error, zlib.error, DataDirectoryError) as error:
        raise DataDirectoryError(
            f"{file}: the rollups cannot be used ({error}); check the disk, and if the "
            f"file is damaged, move {DIRECTORY}/ away and restart to rebuild it"
        ) from error


class Export:
    """Reads a store as a stream of bytes. Values are decrypted, so that any key can seal them again."""

    def __init__(self, file: Path, keyring: Keyring) -> None:
        self._file = file
        with ExitStack() as on_failure, _reporting_damage(file):
            self._db = on_failure.enter_context(closing(sqlite3.connect(file)))
            rows = self._db.execute(f"SELECT {_KEY}, value FROM chunks")
            on_failure.pop_all()
        self._records = _encode_records(rows, keyring)
        self._buffer = bytearray()
        self._failure: Exception | None = None
        self._offset = 0

    def read(self, offset: int) -> bytes:
        """Return the next part, or the previous one again. The stream ends with an empty part."""
        if not self._offset <= offset <= self._offset + len(self._buffer):
            raise ValueError(f"offset {offset} is not the start of the last or the next part")
        del self._buffer[: offset - self._offset]
        self._offset = offset
        with _reporting_damage(self._file):
            if self._failure:  # A retry must not mistake the failed stream for a finished one.
                raise self._failure
            try:
                while len(self._buffer) < PART_BYTES and (record := next(self._records, b"")):
                    self._buffer += record
            except (sqlite3.Error, zlib.error, DataDirectoryError) as error:
                self._failure = error
                raise
        return bytes(self._buffer[:PART_BYTES])

    def parts(self) -> Iterator[bytes]:
        """Yield the whole stream."""
        offset = 0
        while part := self.read(offset):
            yield part
            offset += len(part)

    def close(self) -> None:
        self._db.close()


class Import:
    """Writes the stream of an `Export` to a new file. Methods raise `DataDirectoryError`."""

    def __init__(self, file: Path, keyring: Keyring) -> None:
        _remove(file)
        self._db = _connect(file)
        self._keyring = keyring
        self._records = msgpack.Unpacker(max_buffer_size=_RECORD_BYTES_MAX)
        self._is_complete = False

    def write(self, part: bytes) -> None:
        try:
            self._records.feed(part)
            for record in self._records:
                self._add(record)
        except (ValueError, TypeError, OverflowError, msgpack.UnpackException) as error:
            raise DataDirectoryError(
                f"the copy of the rollups is damaged: {error!r:.100}"
            ) from error

    def _add(self, record: Any) -> None:
        if record is None:
            self._is_complete = True
        elif isinstance(record, int):
            _check_format("the copy of the rollups", record)
        else:
            key, value = record
            if list(map(type, [*key, value])) != [*map(type, _CHECKPOINT), bytes]:
                raise TypeError("a row has the wrong types")
            self._db.execute(_INSERT, (*key, self._keyring.seal(value, _context(key))))

    def finish(self) -> None:
        """Make the file durable and close it."""
        with closing(self._db):
            if not self._is_complete:
                raise DataDirectoryError("the copy of the rollups is incomplete")
            self._db.commit()

    def close(self) -> None:
        self._db.close()


def key_ids(data_directory: str, prefix: str = "*") -> set[str]:
    """Return the ids of the keys that a replica's rollups need, with "" for unencrypted ones."""
    files = (Path(data_directory) / DIRECTORY).glob(f"{prefix}-*.db")
    names = {file.stem.partition("-")[2] for file in files}
    return {"" if name == _PLAIN else name for name in names}


def export_rollups(data_directory: str, keyring: Keyring) -> Iterator[bytes]:
    """Yield the parts of a stopped replica's rollups, if any. Raises `DataDirectoryError`."""
    # If a change of key was interrupted, both files are complete.
    for key_id in sorted(key_ids(data_directory, DIRECTORY))[:1]:
        file = _file_name(Path(data_directory) / DIRECTORY, key_id)
        try:
            with closing(Export(file, keyring.select(key_id))) as source:
                yield from source.parts()
        except MissingKey:
            raise
        except DataDirectoryError as error:
            raise DataDirectoryError(f"{DIRECTORY}/{file.name}: {error.__cause__}") from error


def rekey_rollups(data_directory: str, keyring: Keyring) -> None:
    """Rewrite the rollups under the active key, and delete every other copy. Safe to repeat."""
    directory = Path(data_directory) / DIRECTORY
    old_ids = key_ids(data_directory, DIRECTORY) - {keyring.active_id}
    if not old_ids:
        return
    with _lock(directory):
        target = _file_name(directory, keyring.active_id)
        if not target.exists():
            old_id = min(old_ids)
            old_file = _file_name(directory, old_id)
            old_keys = keyring.select(old_id)
            try:
                _copy(old_file, old_keys, target, keyring)
            except DataDirectoryError as error:
                _set_aside(old_file)
                logger.warning("%s: %s", describe_set_aside(data_directory), error.__cause__)
            except sqlite3.Error as error:
                raise DataDirectoryError(
                    f"{target} cannot be written ({error}); check disk space and permissions"
                ) from error
            sync_directory(str(directory))
        for old_id in old_ids:
            _remove(_file_name(directory, old_id))
        sync_directory(str(directory))


def describe_set_aside(data_directory: str) -> str:
    """Describe the damaged store that a change of key left behind, if there is one."""
    for file in (Path(data_directory) / DIRECTORY).glob(f"{_DAMAGED}-*.db"):
        return f"damaged rollups were moved to {file} and are being rebuilt; delete that file"
    return ""


def _copy(file: Path, file_keys: Keyring, target: Path, keyring: Keyring) -> None:
    incoming = target.with_name(_INCOMING)
    with closing(Export(file, file_keys)) as source, closing(Import(incoming, keyring)) as copy:
        for part in source.parts():
            copy.write(part)
        copy.finish()
    incoming.replace(target)


def _set_aside(file: Path) -> None:
    """Keep a damaged store, which may be the only copy of old usage."""
    file.replace(file.with_name(file.name.replace(DIRECTORY, _DAMAGED)))


def _encode_records(rows: sqlite3.Cursor, keyring: Keyring) -> Iterator[bytes]:
    yield msgpack.packb(FORMAT)
    for *key, value in rows:
        compressed = keyring.open(value, _context(key))
        if not keyring.is_enabled:
            zlib.decompress(compressed)  # SQLite has no checksums of its own.
        yield msgpack.packb((key, compressed))
    yield msgpack.packb(None)


def _connect(file: Path) -> sqlite3.Connection:
    with ExitStack() as on_failure:
        db = on_failure.enter_context(closing(sqlite3.connect(file)))
        [(found,)] = db.execute("PRAGMA user_version").fetchall()
        _check_format(str(file), found)
        db.executescript(f"{_SCHEMA} PRAGMA user_version = {FORMAT};")
        on_failure.pop_all()
    return db


def _check_format(subject: str, found: int) -> None:
    if found > FORMAT:
        raise DataDirectoryError(
            f"{subject} has format {found}, but this build reads up to {FORMAT}; use a newer raftalloc"
        )


def _lock(directory: Path) -> BinaryIO:
    """Wait for the lock. The worker of a replica that was killed holds it for a moment longer."""
    directory.mkdir(mode=0o700, exist_ok=True)
    file = (directory / "lock").open("wb")
    fcntl.flock(file, fcntl.LOCK_EX)
    return file


def _file_name(directory: Path, key_id: str) -> Path:
    return directory / f"rollups-{key_id or _PLAIN}.db"


def _remove(file: Path) -> None:
    """Delete a database. Its write-ahead log goes first, so that none outlives its file."""
    for suffix in ("-wal", "-shm", ""):
        file.with_name(file.name + suffix).unlink(missing_ok=True)


def _context(key: Any) -> bytes:
    packed: bytes = msgpack.packb((DIRECTORY, *key))
    return packed

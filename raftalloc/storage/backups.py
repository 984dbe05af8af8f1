"""The backup file format: the state at a log index and the event blocks leading up to it.

The line `raftalloc-backup 1` is followed by frames of `length | crc32c | payload`. Length and
checksum are 4 bytes each, big-endian. Payloads are msgpack arrays, in this order:

    ["head", {...}]                    the header
    ["state", bytes]                   repeated
    ["blocks", [[index, block], ...]]  repeated
    ["end", {...}]                     block count and a digest of all preceding bytes
"""

from __future__ import annotations

import hashlib
import os
import struct
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

import msgpack
from google_crc32c import value

from raftalloc.errors import DataDirectoryError
from raftalloc.system import sync_directory

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from types import TracebackType
    from typing import BinaryIO

MAGIC: Final = b"raftalloc-backup 1\n"
FORMAT: Final = 1
UNFINISHED: Final = ".part"
FRAME_BYTES_MAX: Final = 1 << 30
_FRAME: Final = struct.Struct(">II")
_DIGEST_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class Head:
    """Backup metadata. The field names are part of the file format.

    Attributes:
        chain: The hash chain at `index`, in hex.
        state_bytes: Size of the serialized state.
        made_ms: Wall-clock creation time.
    """

    format: int
    cluster_id: str
    index: int
    chain: str
    state_bytes: int
    made_ms: int
    version: str


class BackupWriter:
    """Context manager that writes a backup atomically through a temporary file."""

    def __init__(self, path: Path) -> None:
        """Prepare to write `path`. Raises `DataDirectoryError` if it exists."""
        self._path = path
        self._beside = path.with_name(path.name + UNFINISHED)
        if path.exists():
            raise DataDirectoryError(f"{path} already exists; choose another file name")
        self._hash = hashlib.blake2b(digest_size=_DIGEST_BYTES)
        self._blocks = 0
        self._file: BinaryIO | None = None

    def __enter__(self) -> Self:
        """Create the temporary file. Raises `DataDirectoryError` if it exists."""
        try:
            self._file = self._beside.open("xb")
        except FileExistsError as error:
            raise DataDirectoryError(
                f"{self._beside} already exists: another backup is running or was interrupted; "
                "remove the file if no backup is running"
            ) from error
        self._put(MAGIC)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Sync and publish the backup on success. Always remove the temporary file."""
        file, self._file = self._file, None
        assert file is not None
        try:
            with file:
                if kind is None:
                    end = {"blocks": self._blocks, "digest": self._hash.digest()}
                    file.write(_framed(["end", end]))
                    file.flush()
                    os.fsync(file.fileno())
            if kind is None:
                self._name()
        finally:
            self._beside.unlink(missing_ok=True)

    def head(self, head: Head) -> None:
        """Write the header, which must be the first frame."""
        self._put(_framed(["head", asdict(head)]))

    def state(self, part: bytes) -> None:
        """Append the next chunk of the serialized state."""
        self._put(_framed(["state", part]))

    def blocks(self, blocks: Sequence[tuple[int, bytes]]) -> None:
        """Append (index, block) pairs, which must be in ascending order."""
        self._blocks += len(blocks)
        self._put(_framed(["blocks", list(blocks)]))

    def _put(self, data: bytes) -> None:
        assert self._file is not None
        self._hash.update(data)
        self._file.write(data)

    def _name(self) -> None:
        try:
            # Unlike a rename, a link cannot overwrite a file created in the meantime.
            os.link(self._beside, self._path)
        except FileExistsError as error:
            raise DataDirectoryError(
                f"{self._path} already exists; choose another file name"
            ) from error
        sync_directory(str(self._path.parent))


def read_backup(path: Path) -> Iterator[tuple[str, Any]]:
    """Yield (kind, content) for each frame before the trailer, verifying checksums.

    The backup is only known to be complete once the iterator is exhausted. Raises
    `DataDirectoryError` if the file is missing or corrupt.
    """
    whole = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    try:
        with path.open("rb") as file:
            magic = file.read(len(MAGIC))
            if magic != MAGIC:
                raise DataDirectoryError(
                    f"{path} is not a raftalloc backup, or its format is unsupported"
                )
            whole.update(magic)
            while True:
                data, kind, content = _frame(path, file)
                if kind == "end":
                    _check_end(path, file, content, whole.digest())
                    return
                whole.update(data)
                yield kind, content
    except FileNotFoundError as error:
        raise DataDirectoryError(f"{path}: no such file") from error


def head_of(content: Any) -> Head:
    """Parse the content of a "head" frame. Raises `DataDirectoryError` if it is invalid."""
    try:
        return Head(**content)
    except TypeError as error:
        raise DataDirectoryError(f"invalid backup header ({error})") from error


def _framed(payload: list[object]) -> bytes:
    data: bytes = msgpack.packb(payload)
    return _FRAME.pack(len(data), value(data)) + data


def _frame(path: Path, file: BinaryIO) -> tuple[bytes, str, Any]:
    at = file.tell()
    lengths = file.read(_FRAME.size)
    if len(lengths) < _FRAME.size:
        raise _damaged(path, at, "unexpected end of file")
    size, crc = _FRAME.unpack(lengths)
    data = file.read(size) if size <= FRAME_BYTES_MAX else b""
    if len(data) != size or value(data) != crc:
        raise _damaged(path, at, "checksum mismatch")
    try:
        kind, content = msgpack.unpackb(data)
    except (ValueError, TypeError) as error:
        raise _damaged(path, at, str(error)) from error
    return lengths + data, str(kind), content


def _check_end(path: Path, file: BinaryIO, content: Any, digest: bytes) -> None:
    if not isinstance(content, dict) or content.get("digest") != digest or file.read(1):
        raise _damaged(path, file.tell(), "digest mismatch")


def _damaged(path: Path, at: int, problem: str) -> DataDirectoryError:
    return DataDirectoryError(f"{path}: damaged at offset {at}: {problem}; use another backup")

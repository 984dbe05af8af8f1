"""The backup file format: the state at a log index and the event blocks leading up to it.

The line `raftalloc-backup 3` is followed by frames of `length | crc32c | payload`. Length and
checksum are 4 bytes each, big-endian. Payloads are zlib streams of msgpack arrays, in this order:

    ["head", {...}]                    the header
    ["state", bytes]                   repeated
    ["rollups", bytes]                 repeated; absent if the cluster has none
    ["base", [index, chain, bytes]]    repeated: the oldest past state; absent if no event was deleted
    ["blocks", [[index, block], ...]]  repeated
    ["end", {...}]                     block count and a digest of all preceding bytes

An encrypted backup starts with `raftalloc-backup 4`. Each payload is compressed, then sealed and bound
to the digest of all preceding bytes, so frames cannot be dropped, reordered or taken from another
backup. Releases before 0.4.0 wrote the same without compression, as versions 1 and 2.
"""

import errno
import hashlib
import os
import struct
import zlib
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

import msgpack
from google_crc32c import value

from raftalloc.base.decoded import checked
from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.system import sync_directory, sync_file
from raftalloc.security.keyring import (
    NO_ENCRYPTION,
    OVERHEAD_BYTES,
    Keyring,
    MissingKey,
    sealing_key_id,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from types import TracebackType
    from typing import BinaryIO

MAGIC: Final = b"raftalloc-backup 3\n"
ENCRYPTED_MAGIC: Final = b"raftalloc-backup 4\n"
UNCOMPRESSED_MAGIC: Final = b"raftalloc-backup 1\n"
UNCOMPRESSED_ENCRYPTED_MAGIC: Final = b"raftalloc-backup 2\n"
MAGIC_PREFIX: Final = b"raftalloc-backup "
FORMAT: Final = 1
TEMP_SUFFIX: Final = ".part"
FRAME_BYTES_MAX: Final = 1 << 30
PAYLOAD_BYTES_MAX: Final = 256 << 20
"""The most that one frame may decompress to. A page of blocks has a few megabytes."""
COMPRESSION_LEVEL: Final = 4
_NO_HARD_LINKS: Final = (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)
_FRAME_HEADER: Final = struct.Struct(">II")
_CREATE_NEW: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL
_DIGEST_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class BackupHeader:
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

    def __init__(self, path: Path, keyring: Keyring = NO_ENCRYPTION) -> None:
        """Prepare to write `path`. Raises `DataDirectoryError` if it exists."""
        self._keyring = keyring
        self._path = path
        self._temp_path = path.with_name(path.name + TEMP_SUFFIX)
        if path.exists():
            raise DataDirectoryError(f"{path} already exists; choose another file name")
        self._hash = hashlib.blake2b(digest_size=_DIGEST_BYTES)
        self._block_count = 0
        self._file: BinaryIO | None = None

    def __enter__(self) -> Self:
        """Create the temporary file. Raises `DataDirectoryError` if it exists."""
        try:
            self._file = os.fdopen(os.open(self._temp_path, _CREATE_NEW, 0o600), "wb")
        except FileExistsError as error:
            raise DataDirectoryError(
                f"{self._temp_path} already exists: another backup is running or was interrupted; "
                "remove the file if no backup is running"
            ) from error
        self._write(ENCRYPTED_MAGIC if self._keyring.is_enabled else MAGIC)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Sync and publish the backup on success. Always remove the temporary file."""
        file = self._file
        self._file = None
        assert file is not None
        try:
            with file:
                if kind is None:
                    trailer = {"blocks": self._block_count, "digest": self._hash.digest()}
                    file.write(self._encode_frame(["end", trailer]))
                    file.flush()
                    sync_file(file.fileno())
            if kind is None:
                self._publish()
        finally:
            self._temp_path.unlink(missing_ok=True)

    def write_header(self, header: BackupHeader) -> None:
        """Write the header, which must be the first frame."""
        self._write(self._encode_frame(["head", asdict(header)]))

    def write_state(self, chunk: bytes) -> None:
        """Append the next chunk of the serialized state."""
        self._write(self._encode_frame(["state", chunk]))

    def write_base(self, index: int, chain: bytes, chunk: bytes) -> None:
        """Append the next chunk of the state from which the blocks can be replayed."""
        self._write(self._encode_frame(["base", [index, chain, chunk]]))

    def write_rollups(self, part: bytes) -> None:
        """Append the next part of the exported rollups."""
        self._write(self._encode_frame(["rollups", part]))

    def write_blocks(self, blocks: Sequence[tuple[int, bytes]]) -> None:
        """Append (index, block) pairs, which must be in ascending order."""
        self._block_count += len(blocks)
        self._write(self._encode_frame(["blocks", list(blocks)]))

    def _encode_frame(self, payload: list[object]) -> bytes:
        packed = msgpack.packb(payload)
        if len(packed) > PAYLOAD_BYTES_MAX:
            raise DataDirectoryError(f"{self._path}: a {payload[0]} frame is too large to restore")
        compressed = zlib.compress(packed, COMPRESSION_LEVEL)
        data = self._keyring.seal(compressed, _frame_context(self._hash))
        return _FRAME_HEADER.pack(len(data), value(data)) + data

    def _write(self, data: bytes) -> None:
        assert self._file is not None
        self._hash.update(data)
        self._file.write(data)

    def _publish(self) -> None:
        try:
            _link_or_rename(self._temp_path, self._path)
        except FileExistsError as error:
            raise DataDirectoryError(
                f"{self._path} already exists; choose another file name"
            ) from error
        sync_directory(str(self._path.parent))


def _link_or_rename(source: Path, target: Path) -> None:
    """Give a file a new name. Raises `FileExistsError` instead of overwriting."""
    try:
        # Unlike a rename, a link cannot overwrite a file created in the meantime.
        os.link(source, target)
    except OSError as error:
        if error.errno not in _NO_HARD_LINKS:
            raise
        # As on SMB shares. The temporary file still keeps out other backups of this name.
        if target.exists():
            raise FileExistsError(target) from error
        source.rename(target)


def read_backup(path: Path, keyring: Keyring = NO_ENCRYPTION) -> Iterator[tuple[str, Any]]:
    """Yield (kind, content) for each frame before the trailer, verifying checksums.

    The backup is only known to be complete once the iterator is exhausted. Raises
    `DataDirectoryError` if the file is missing or corrupt, or needs another key.
    """
    file_hash = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    try:
        with path.open("rb") as file:
            keyring = keyring.select(_read_key_id(path, file))
            file.seek(0)
            magic = file.read(len(MAGIC))
            file_hash.update(magic)
            is_compressed = magic in (MAGIC, ENCRYPTED_MAGIC)
            while True:
                context = _frame_context(file_hash)
                data, kind, content = _read_frame(path, file, keyring, context, is_compressed)
                if kind == "end":
                    _check_trailer(path, file, content, file_hash.digest())
                    return
                file_hash.update(data)
                yield kind, content
    except FileNotFoundError as error:
        raise DataDirectoryError(f"{path}: no such file") from error
    except MissingKey as error:
        raise error.at(path) from None


def is_intact(path: Path, keyring: Keyring) -> bool:
    """Read a whole backup and return whether it is undamaged. Without its key, only checksums tell."""
    try:
        try:
            for _ in read_backup(path, keyring):
                continue
        except MissingKey:
            with path.open("rb") as file:
                file.seek(len(MAGIC))
                while file.peek(1):
                    _read_checked(path, file)
    except DataDirectoryError:
        return False
    return True


def backup_key_id(path: Path) -> str:
    """Return the id of a backup's key, or "" if it is not encrypted. Raises `DataDirectoryError`."""
    with path.open("rb") as file:
        return _read_key_id(path, file)


def parse_header(content: Any) -> BackupHeader:
    """Parse the content of a "head" frame. Raises `DataDirectoryError` if it is invalid."""
    try:
        return checked(BackupHeader(**content))
    except TypeError as error:
        raise DataDirectoryError(f"invalid backup header ({error!s:.200})") from error


def _frame_context(preceding: hashlib.blake2b) -> bytes:
    return b"backup" + preceding.digest()


def _read_key_id(path: Path, file: BinaryIO) -> str:
    magic = file.read(len(MAGIC))
    if magic in (MAGIC, UNCOMPRESSED_MAGIC):
        return ""
    if magic not in (ENCRYPTED_MAGIC, UNCOMPRESSED_ENCRYPTED_MAGIC):
        raise DataDirectoryError(f"{path} is not a raftalloc backup, or its format is unsupported")
    key_id = sealing_key_id(file.read(_FRAME_HEADER.size + OVERHEAD_BYTES)[_FRAME_HEADER.size :])
    if not key_id:
        raise _corruption_error(path, len(magic), "the first frame is not encrypted")
    return key_id


def _read_checked(path: Path, file: BinaryIO) -> tuple[bytes, bytes]:
    """Return the next frame's header and stored payload, whose checksum is valid."""
    offset = file.tell()
    header = file.read(_FRAME_HEADER.size)
    if len(header) < _FRAME_HEADER.size:
        raise _corruption_error(path, offset, "unexpected end of file")
    size, crc = _FRAME_HEADER.unpack(header)
    data = file.read(size) if size <= FRAME_BYTES_MAX else b""
    if len(data) != size or value(data) != crc:
        raise _corruption_error(path, offset, "checksum mismatch")
    return header, data


def _decompress(data: bytes) -> bytes:
    """Decompress one whole stream of bounded size. Raises `ValueError` or `zlib.error`."""
    stream = zlib.decompressobj()
    payload = stream.decompress(data, PAYLOAD_BYTES_MAX + 1)
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise ValueError(f"a frame expands to more than {PAYLOAD_BYTES_MAX >> 20} MiB")
    if not stream.eof or stream.unused_data:
        raise ValueError("a frame is not one whole compressed stream")
    return payload


def _read_frame(
    path: Path, file: BinaryIO, keyring: Keyring, context: bytes, is_compressed: bool
) -> tuple[bytes, str, Any]:
    offset = file.tell()
    header, data = _read_checked(path, file)
    try:
        payload = keyring.open(data, context)
        kind, content = msgpack.unpackb(_decompress(payload) if is_compressed else payload)
    except (ValueError, TypeError, zlib.error, DataDirectoryError) as error:
        raise _corruption_error(path, offset, str(error)) from error
    if not _has_valid_content(kind, content):
        raise _corruption_error(path, offset, f"invalid {kind!s:.20} frame")
    return header + data, str(kind), content


def _has_valid_content(kind: object, content: Any) -> bool:
    if kind == "blocks":
        return type(content) is list and all(
            type(pair) is list and list(map(type, pair)) == [int, bytes] and pair[0] >= 0
            for pair in content
        )
    if kind == "base":
        return type(content) is list and list(map(type, content)) == [int, bytes, bytes]
    return kind not in ("state", "rollups") or type(content) is bytes


def _check_trailer(path: Path, file: BinaryIO, content: Any, digest: bytes) -> None:
    if not isinstance(content, dict) or content.get("digest") != digest or file.read(1):
        raise _corruption_error(path, file.tell(), "digest mismatch")


def _corruption_error(path: Path, offset: int, problem: str) -> DataDirectoryError:
    return DataDirectoryError(f"{path}: damaged at offset {offset}: {problem}; use another backup")

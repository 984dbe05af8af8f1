"""The temporary file in which a follower collects the leader's snapshot."""

import asyncio
import hashlib
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from raftalloc.errors import DataDirectoryError
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.raft.membership import Peer
    from raftalloc.raft.transport.base import Message
    from raftalloc.runtime.ports import LogDisk, LogFile

SPOOL_FILE: Final = "incoming.tmp"
OUT_OF_ORDER_CHUNKS_MAX: Final = 8


def remove_stale_spool(disk: LogDisk, directory: str) -> None:
    """Remove a spool file left by an earlier process. Raises `OSError`."""
    if SPOOL_FILE in disk.list(directory):
        disk.remove(f"{directory}/{SPOOL_FILE}")


def _spool_context(offset: int) -> bytes:
    return b"spool %d" % offset


class SnapshotSpool:
    """A temporary file that collects the chunks of one snapshot.

    Chunks are written in order, off the event loop, and acknowledged only once written. Memory use
    is therefore bounded by the leader's window plus a few out-of-order chunks. The file is never
    synced, because a restart discards it. Each write is sealed separately, and the file is read
    back and hashed again in the same pieces, so that other disk work can run in between.
    """

    def __init__(
        self,
        disk: LogDisk,
        directory: str,
        message: Message,
        *,
        sender: Peer,
        on_written: Callable[[SnapshotSpool, OSError | None], None],
        keyring: Keyring = NO_ENCRYPTION,
    ) -> None:
        """Take the metadata from the first chunk. `on_written` is called after each write."""
        self.index: int = message["index"]
        self.term: int = message["index_term"]
        self.size: int = message["size"]
        self.digest: bytes = message["digest"]
        self.sender = sender
        """Sender of the latest chunk, which receives the acknowledgements."""
        self.written = 0
        """Length of the prefix written to the file, in bytes."""
        self._received = 0
        self._hash = hashlib.blake2b(digest_size=len(self.digest) or 1)
        self._out_of_order: dict[int, bytes] = {}
        self._pending: list[bytes] = []
        self._keyring = keyring
        self._piece_ends = [0]
        self._disk = disk
        self._path = f"{directory}/{SPOOL_FILE}"
        self._file: LogFile | None = None
        self._is_writing = self._is_discarded = False
        self._on_written = on_written

    def matches(self, message: Message) -> bool:
        """Return whether a chunk belongs to this snapshot, whichever leader sent it."""
        return bool(self.digest == message["digest"] and self.index == message["index"])

    @property
    def is_verified(self) -> bool:
        """Whether all bytes have arrived and match the digest."""
        return self._received == self.size and self._hash.digest() == self.digest

    def add_chunk(self, offset: int, data: bytes) -> bool:
        """Accept a chunk, buffering a few out of order. Return whether it will be written."""
        if offset > self._received:
            is_new = (
                offset not in self._out_of_order
                and len(self._out_of_order) < OUT_OF_ORDER_CHUNKS_MAX
            )
            if is_new:
                self._out_of_order[offset] = data
            return is_new
        if offset < self._received or not data:
            return False
        self._add(data)
        while self._received in self._out_of_order:
            self._add(self._out_of_order.pop(self._received))
        self._write()
        return True

    async def read_verified(self) -> bytes | None:
        """Read the complete file; return None on a digest mismatch. Raises `OSError`."""
        pieces: list[bytes] = []
        hasher = hashlib.blake2b(digest_size=len(self.digest) or 1)
        for start, end in pairwise(self._piece_ends):
            try:
                piece = self._keyring.open(await self._read(start, end), _spool_context(start))
            except DataDirectoryError:
                return None
            hasher.update(piece)
            pieces.append(piece)
        return b"".join(pieces) if hasher.digest() == self.digest else None

    def discard(self) -> None:
        """Discard the buffered chunks and delete the file."""
        if self._is_discarded:
            return
        self._is_discarded = True
        self._pending.clear()
        self._out_of_order.clear()
        self._disk.submit(self._remove, lambda _error: None)

    def _add(self, data: bytes) -> None:
        self._received += len(data)
        self._hash.update(data)
        self._pending.append(data)

    def _write(self) -> None:
        """Write all pending chunks together, unless a write is in progress."""
        if self._is_writing or not self._pending or self._is_discarded:
            return
        content = b"".join(self._pending)
        self._pending = []
        at = self._piece_ends[-1]
        self._is_writing = True

        def work() -> None:
            if self._file is None:
                self._file = self._disk.create(self._path, max(self.size, 1))
            stored = self._keyring.seal(content, _spool_context(at))
            self._file.write_at(at, stored)
            self._piece_ends.append(at + len(stored))

        def done(error: OSError | None) -> None:
            self._is_writing = False
            if self._is_discarded:
                return
            if error is None:
                self.written += len(content)
                self._write()
            self._on_written(self, error)

        self._disk.submit(work, done)

    async def _read(self, start: int, end: int) -> bytes:
        read: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        found: list[bytes] = []

        def work() -> None:
            assert self._file is not None, "the spool file must be written before it is read"
            found.append(self._file.read(start, end - start))

        def done(error: OSError | None) -> None:
            if read.done():
                return
            if error is None:
                read.set_result(found[0])
            else:
                read.set_exception(error)

        self._disk.submit(work, done)
        return await read

    def _remove(self) -> None:
        if self._file is not None:
            self._file.close()
            self._disk.remove(self._path)
            self._file = None

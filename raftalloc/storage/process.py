"""Run the event store in a child process, so that RocksDB cannot stall decisions.

    python -m raftalloc.storage.process DIRECTORY CLUSTER_ID [BALLAST_DIRECTORY]

The processes exchange msgpack frames over sockets, in order. A request is [id, method, arguments] and
a response is [id, error, result], where error is None or [exception name, message]. The child first
receives its keys (see `key_pipe`) and reports the result of opening the store as [0, error, None].
It exits when its stdin closes.

Appends are pipelined up to `PENDING_BYTES_MAX`. They are batched for `BATCH_DELAY_SECONDS`, because
waking the child costs more than writing a block.
"""

import asyncio
import os
import signal
import sys
from typing import TYPE_CHECKING, Any, Final, cast

import msgpack

from raftalloc.errors import DataDirectoryError, RaftallocError, ReplicaFailed
from raftalloc.runtime.system import SystemClock, SystemDisk, read_frame, write_frame
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring
from raftalloc.storage.ballast import Ballast
from raftalloc.storage.key_pipe import KeyedSpawner, receive_keyring
from raftalloc.storage.rocks import RocksStore, lower_compaction_priority

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.runtime.ports import ChildProcess, Clock, Disk, Spawner


PENDING_BYTES_MAX: Final = 16 << 20
"""Unacknowledged bytes above which `append` applies backpressure."""
PENDING_BLOCKS_MAX: Final = 4096
BATCH_DELAY_SECONDS: Final = 0.005
BATCH_BYTES_MAX: Final = 256 << 10
CHUNK_BYTES: Final = 1 << 20
"""Maximum snapshot bytes per frame."""
OPEN_SECONDS_MAX: Final = 10.0
"""Time to wait for an exiting store process to release the RocksDB lock."""
NICENESS: Final = 5
"""Makes the store yield to the replica. On a busy machine it still gets about a third of the
replica's CPU share, so appends and flushes are not starved.
"""
_OPEN_RETRY_SECONDS: Final = 0.1
_METHODS: Final = (
    "append_all",
    "read",
    "find",
    "bounds",
    "size",
    "prune",
    "write_chunk",
    "finish_save",
    "begin_load",
    "read_chunk",
    "snapshots",
    "snapshot_sizes",
    "remove_snapshot",
    "is_snapshot_intact",
    "scrub",
    "damaged_snapshots",
    "note",
    "set_note",
    "sync",
    "close",
)


async def open_process_store(
    spawn: Spawner,
    path: str,
    *,
    clock: Clock | None = None,
    keyring: Keyring = NO_ENCRYPTION,
    cluster_id: str = "",
    ballast: Ballast | None = None,
) -> ProcessStore:
    """Start the child and wait until it has opened the store at the absolute `path`.

    Raises `DataDirectoryError` if the store cannot be opened.
    """
    child = await KeyedSpawner(spawn, keyring).start_child(
        "raftalloc.storage.process", [path, cluster_id, *([ballast.directory] if ballast else [])]
    )
    try:
        _, error, _ = msgpack.unpackb(await child.receive())
    except EOFError as eof:
        await child.stop()
        raise DataDirectoryError(f"{path}: the store process exited during startup") from eof
    if error:
        await child.stop()
        raise _decode_error(error)
    return ProcessStore(child, clock or SystemClock())


class ProcessStore:
    """A `ports.EventStore` that forwards calls to the store process."""

    def __init__(self, child: ChildProcess, clock: Clock) -> None:
        self._child = child
        self._clock = clock
        self._last_id = 0
        self._calls: dict[int, asyncio.Future[Any]] = {}
        self._batch: list[tuple[int, bytes, list[str]]] = []
        self._batch_bytes = 0
        self._batch_started = asyncio.Event()
        self._send_lock = asyncio.Lock()
        self._inflight_batches: dict[int, tuple[int, int]] = {}
        self._pending_blocks = 0
        self._pending_bytes = 0
        self._batch_acked = asyncio.Event()
        self._failure: Exception | None = None
        self._closed = False
        self._reader = asyncio.create_task(self._read_responses(), name="event-store-responses")
        self._flusher = asyncio.create_task(self._flush_loop(), name="event-store-appends")

    @property
    def pid(self) -> int:
        """The PID of the store process."""
        return self._child.pid

    async def append(self, index: int, block: bytes, keys: Sequence[str]) -> None:
        """Queue a block for writing, waiting only if the child has fallen behind.

        Raises `ReplicaFailed` if an earlier append failed.
        """
        while self._is_backlogged and self._failure is None:
            self._batch_acked.clear()
            await self._batch_acked.wait()
        self._raise_if_failed()
        self._batch.append((index, block, list(keys)))
        self._batch_bytes += len(block)
        self._pending_blocks += 1
        self._pending_bytes += len(block)
        self._batch_started.set()
        if self._batch_bytes > BATCH_BYTES_MAX:
            async with self._send_lock:
                await self._flush()

    async def read(self, from_index: int, limit: int) -> list[tuple[int, bytes]]:
        return [(index, block) for index, block in await self._call("read", from_index, limit)]

    async def find(self, key: str, before_index: int, limit: int) -> list[tuple[int, bytes]]:
        blocks = await self._call("find", key, before_index, limit)
        return [(index, block) for index, block in blocks]

    async def bounds(self) -> tuple[int, int]:
        lowest, highest = await self._call("bounds")
        return lowest, highest

    async def size(self) -> int:
        return int(await self._call("size"))

    async def prune(self, below_index: int) -> int:
        return int(await self._call("prune", below_index))

    async def save_snapshot(self, index: int, state: bytes, manifest: bytes) -> tuple[str, int]:
        """Save a snapshot and return (path, size). Chunking lets other calls interleave."""
        transfer_id = self._next_id()
        for start in range(0, len(state), CHUNK_BYTES):
            await self._call("write_chunk", transfer_id, state[start : start + CHUNK_BYTES])
        path, size = await self._call("finish_save", index, transfer_id, manifest)
        return path, size

    async def load_snapshot(self) -> tuple[int, bytes, bytes] | None:
        """Fetch the newest valid snapshot in chunks."""
        transfer_id = self._next_id()
        snapshot = await self._call("begin_load", transfer_id)
        if snapshot is None:
            return None
        index, size, manifest = snapshot
        state = bytearray(size)
        for start in range(0, size, CHUNK_BYTES):
            state[start : start + CHUNK_BYTES] = await self._call("read_chunk", transfer_id, start)
        return index, cast("bytes", state), manifest  # Safe: the buffer is not modified again.

    async def snapshots(self) -> list[int]:
        return list(await self._call("snapshots"))

    async def snapshot_sizes(self) -> list[tuple[int, int]]:
        return [(index, size) for index, size in await self._call("snapshot_sizes")]

    async def remove_snapshot(self, index: int) -> None:
        await self._call("remove_snapshot", index)

    async def is_snapshot_intact(self, index: int) -> bool:
        return bool(await self._call("is_snapshot_intact", index))

    async def scrub(self, cursor: bytes) -> bytes:
        return bytes(await self._call("scrub", cursor))

    async def damaged_snapshots(self) -> list[int]:
        return list(await self._call("damaged_snapshots"))

    async def note(self) -> bytes:
        return bytes(await self._call("note"))

    async def set_note(
        self, note: bytes, blocks: Sequence[tuple[int, bytes, Sequence[str]]]
    ) -> None:
        await self._call(
            "set_note", note, [(index, block, list(keys)) for index, block, keys in blocks]
        )

    async def sync(self) -> None:
        await self._call("sync")

    async def close(self) -> None:
        """Sync and close the store, then stop the process. Idempotent."""
        if self._closed:
            return
        self._closed = True
        try:
            if self._failure is None:
                await self._call("close")
        finally:
            self._flusher.cancel()
            await asyncio.wait([self._flusher])
            await self._child.stop()
            await self._reader

    async def _call(self, method: str, *arguments: object) -> Any:
        self._raise_if_failed()
        call_id = self._next_id()
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        async with self._send_lock:
            await self._flush()
            self._calls[call_id] = future
            await self._send(call_id, method, arguments)
        return await future

    @property
    def _is_backlogged(self) -> bool:
        return self._pending_bytes > PENDING_BYTES_MAX or self._pending_blocks >= PENDING_BLOCKS_MAX

    async def _flush_loop(self) -> None:
        """Flush each batch `BATCH_DELAY_SECONDS` after its first append."""
        try:
            while True:
                await self._batch_started.wait()
                await self._clock.sleep(BATCH_DELAY_SECONDS)
                async with self._send_lock:
                    await self._flush()
        except ReplicaFailed:
            return  # `_fail` has already notified all waiters.

    async def _flush(self) -> None:
        """Send the batch as one frame. The caller must hold `_send_lock` to preserve order."""
        self._batch_started.clear()
        if not self._batch:
            return
        blocks = self._batch
        size = self._batch_bytes
        self._batch = []
        self._batch_bytes = 0
        call_id = self._next_id()
        self._inflight_batches[call_id] = (len(blocks), size)
        await self._send(call_id, "append_all", (blocks,))

    async def _send(self, call_id: int, method: str, arguments: Sequence[object]) -> None:
        try:
            await self._child.send(msgpack.packb((call_id, method, arguments)))
        except EOFError as eof:
            self._fail(ReplicaFailed(f"the store process {self.pid} exited"))
            raise ReplicaFailed(f"the store process {self.pid} exited") from eof

    def _next_id(self) -> int:
        self._last_id += 1
        return self._last_id

    async def _read_responses(self) -> None:
        while True:
            try:
                call_id, error, result = msgpack.unpackb(await self._child.receive())
            except EOFError:
                self._fail(ReplicaFailed(f"the store process {self.pid} exited"))
                return
            if call_id in self._inflight_batches:
                blocks, size = self._inflight_batches.pop(call_id)
                self._pending_blocks -= blocks
                self._pending_bytes -= size
                self._batch_acked.set()
                if error:
                    self._fail(_decode_error(error))
                continue
            future = self._calls.pop(call_id, None)  # `_fail` may have ended the call.
            if future is None or future.done():
                continue
            if error:
                future.set_exception(_decode_error(error))
            else:
                future.set_result(result)

    def _fail(self, error: Exception) -> None:
        """Mark the store as permanently failed and wake all waiters."""
        self._failure = self._failure or error
        self._batch_acked.set()
        calls = self._calls
        self._calls = {}
        for future in calls.values():
            if not future.done():
                future.set_exception(error)

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise ReplicaFailed(f"the event store has failed: {self._failure}") from self._failure


def _decode_error(error: Sequence[str]) -> Exception:
    name, text = error
    return DataDirectoryError(text) if name == "DataDirectoryError" else ReplicaFailed(text)


class _ChildStore(RocksStore):
    """The child's store, extended with chunked snapshot transfers keyed by a parent-chosen ID."""

    def __init__(
        self, disk: Disk, path: str, keyring: Keyring, cluster_id: str, ballast: Ballast | None
    ) -> None:
        super().__init__(disk, path, keyring=keyring, cluster_id=cluster_id, ballast=ballast)
        self._transfers: dict[int, bytearray] = {}

    async def write_chunk(self, transfer_id: int, chunk: bytes) -> None:
        """Append a chunk to an incoming snapshot."""
        self._transfers.setdefault(transfer_id, bytearray()).extend(chunk)

    async def finish_save(self, index: int, transfer_id: int, manifest: bytes) -> tuple[str, int]:
        """Save the received chunks as a snapshot."""
        state = cast("bytes", self._transfers.pop(transfer_id, b""))
        return await self.save_snapshot(index, state, manifest)

    async def begin_load(self, transfer_id: int) -> tuple[int, int, bytes] | None:
        """Stage the newest snapshot for transfer and return (index, state size, manifest)."""
        snapshot = await self.load_snapshot()
        if snapshot is None:
            return None
        index, state, manifest = snapshot
        if state:
            self._transfers[transfer_id] = bytearray(state)
        return index, len(state), manifest

    async def read_chunk(self, transfer_id: int, start: int) -> bytes:
        """Return the chunk at offset `start`, freeing the snapshot after its last chunk."""
        state = self._transfers[transfer_id]
        if start + CHUNK_BYTES >= len(state):
            del self._transfers[transfer_id]
        return bytes(state[start : start + CHUNK_BYTES])


def main() -> None:
    """Run the store process."""
    # Exit only on EOF, so that the parent can still write during its own shutdown.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.nice(NICENESS)  # Before RocksDB starts its threads, which inherit it.
    lower_compaction_priority()
    # Redirect stdout, so that library output cannot corrupt the frame stream.
    response_fd = os.dup(sys.stdout.fileno())
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    ballast = Ballast(sys.argv[3]) if sys.argv[3:] else None
    asyncio.run(_serve(sys.argv[1], sys.argv[2], ballast, sys.stdin.fileno(), response_fd))


async def _serve(
    path: str, cluster_id: str, ballast: Ballast | None, request_fd: int, response_fd: int
) -> None:
    """Serve requests sequentially. Blocking is safe because the loop has no other tasks."""
    keyring = receive_keyring(request_fd)
    try:
        store = await open_when_unlocked(
            lambda: _ChildStore(SystemDisk(), path, keyring, cluster_id, ballast)
        )
    except (DataDirectoryError, OSError) as error:
        write_frame(response_fd, msgpack.packb((0, ("DataDirectoryError", str(error)), None)))
        return
    write_frame(response_fd, msgpack.packb((0, None, None)))
    try:
        while (frame := read_frame(request_fd)) is not None:
            write_frame(response_fd, msgpack.packb(await _dispatch(store, *msgpack.unpackb(frame))))
    except ConnectionError:
        return  # The parent exited before reading the response.
    finally:
        # A store that has failed, as on a full disk, cannot sync. The Raft log still has its blocks.
        _, failure, _ = await _dispatch(store, 0, "close", ())
        if failure is not None:
            sys.stderr.write(f"{path}: cannot {failure[1]}\n")


async def open_when_unlocked[Store: RocksStore](open_store: Callable[[], Store]) -> Store:
    """Call `open_store`, retrying while an earlier store process is still exiting."""
    clock = SystemClock()
    deadline = clock.monotonic() + OPEN_SECONDS_MAX
    while True:
        try:
            return open_store()
        except DataDirectoryError as error:
            if "in use" not in str(error) or clock.monotonic() > deadline:
                raise
        await clock.sleep(_OPEN_RETRY_SECONDS)


async def _dispatch(
    store: _ChildStore, call_id: int, method: str, arguments: Sequence[Any]
) -> tuple[int, tuple[str, str] | None, object]:
    assert method in _METHODS, method
    try:
        return call_id, None, await getattr(store, method)(*arguments)
    except RaftallocError as error:
        return call_id, (type(error).__name__, str(error)), None
    except Exception as error:  # noqa: BLE001 - forwarded to the parent, which raises it
        return call_id, (type(error).__name__, f"{method}: {error}"), None


if __name__ == "__main__":
    main()

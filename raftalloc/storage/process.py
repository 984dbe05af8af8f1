"""Run the event store in a child process, so that RocksDB cannot stall decisions.

    python -m raftalloc.storage.process DIRECTORY

The processes exchange msgpack frames over pipes, in order. A request is [id, method, arguments] and
a response is [id, error, result], where error is None or [exception name, message]. The child first
reports the result of opening the store as [0, error, None], and exits when its stdin closes.

Appends are pipelined up to `PENDING_BYTES_MAX`. They are batched for `BATCH_DELAY_SECONDS`, because
waking the child costs more than writing a block.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from typing import TYPE_CHECKING, Any, Final, cast

import msgpack

from raftalloc.errors import DataDirectoryError, RaftallocError, ReplicaFailed
from raftalloc.storage.rocks import RocksStore
from raftalloc.system import SystemClock, SystemDisk, read_frame, write_frame

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.ports import Child, Clock, Disk, Spawn

BEHIND_BYTES_MAX: Final = 16 << 20
"""Unacknowledged bytes above which `append` applies backpressure."""
BEHIND_BLOCKS_MAX: Final = 4096
GATHER_SECONDS: Final = 0.005
GATHER_BYTES_MAX: Final = 256 << 10
PART_BYTES: Final = 1 << 20
"""Maximum snapshot bytes per frame."""
OPEN_SECONDS_MAX: Final = 10.0
"""Time to wait for an exiting store process to release the RocksDB lock."""
_OPEN_RETRY_SECONDS: Final = 0.1
_METHODS: Final = (
    "append_all",
    "read",
    "find",
    "bounds",
    "size",
    "prune",
    "take_part",
    "save_parts",
    "load_parts",
    "give_part",
    "snapshots",
    "note",
    "set_note",
    "sync",
    "close",
)


async def open_process_store(
    spawn: Spawn, path: str, *, clock: Clock | None = None
) -> ProcessStore:
    """Start the child and wait until it has opened the store at the absolute `path`.

    Raises `DataDirectoryError` if the store cannot be opened.
    """
    child = await spawn.child("raftalloc.storage.process", [path])
    try:
        _, error, _ = msgpack.unpackb(await child.receive())
    except EOFError as gone:
        await child.stop()
        raise DataDirectoryError(f"{path}: the store process exited during startup") from gone
    if error:
        await child.stop()
        raise _exception(error)
    return ProcessStore(child, clock or SystemClock())


class ProcessStore:
    """A `ports.EventStore` that forwards calls to the store process."""

    def __init__(self, child: Child, clock: Clock) -> None:
        self._child = child
        self._clock = clock
        self._numbers = 0
        self._calls: dict[int, asyncio.Future[Any]] = {}
        self._gathered: list[tuple[int, bytes, list[str]]] = []
        self._gathered_bytes = 0
        self._has_gathered = asyncio.Event()
        self._sending = asyncio.Lock()
        self._behind: dict[int, tuple[int, int]] = {}
        self._behind_blocks = 0
        self._behind_bytes = 0
        self._taken = asyncio.Event()
        self._failure: Exception | None = None
        self._closed = False
        self._reader = asyncio.create_task(self._read_answers(), name="event-store-responses")
        self._gatherer = asyncio.create_task(self._send_gathered(), name="event-store-appends")

    @property
    def pid(self) -> int:
        """The PID of the store process."""
        return self._child.pid

    async def append(self, index: int, block: bytes, keys: Sequence[str]) -> None:
        """Queue a block for writing, waiting only if the child has fallen behind.

        Raises `ReplicaFailed` if an earlier append failed.
        """
        while self._is_behind and self._failure is None:
            self._taken.clear()
            await self._taken.wait()
        self._raise_if_failed()
        self._gathered.append((index, block, list(keys)))
        self._gathered_bytes += len(block)
        self._behind_blocks += 1
        self._behind_bytes += len(block)
        self._has_gathered.set()
        if self._gathered_bytes > GATHER_BYTES_MAX:
            async with self._sending:
                await self._flush()

    async def read(self, from_index: int, limit: int) -> list[tuple[int, bytes]]:
        return [(index, block) for index, block in await self._ask("read", from_index, limit)]

    async def find(self, key: str, before_index: int, limit: int) -> list[tuple[int, bytes]]:
        found = await self._ask("find", key, before_index, limit)
        return [(index, block) for index, block in found]

    async def bounds(self) -> tuple[int, int]:
        lowest, highest = await self._ask("bounds")
        return lowest, highest

    async def size(self) -> int:
        return int(await self._ask("size"))

    async def prune(self, below_index: int) -> int:
        return int(await self._ask("prune", below_index))

    async def save_snapshot(self, index: int, state: bytes, manifest: bytes) -> tuple[str, int]:
        """Save a snapshot and return (path, size). Chunking lets other calls interleave."""
        number = self._next_number()
        for start in range(0, len(state), PART_BYTES):
            await self._ask("take_part", number, state[start : start + PART_BYTES])
        path, size = await self._ask("save_parts", index, number, manifest)
        return path, size

    async def load_snapshot(self) -> tuple[int, bytes, bytes] | None:
        """Fetch the newest valid snapshot in chunks."""
        number = self._next_number()
        found = await self._ask("load_parts", number)
        if found is None:
            return None
        index, size, manifest = found
        state = bytearray(size)
        for start in range(0, size, PART_BYTES):
            state[start : start + PART_BYTES] = await self._ask("give_part", number, start)
        return index, cast("bytes", state), manifest  # Safe: the buffer is not modified again.

    async def snapshots(self) -> list[int]:
        return list(await self._ask("snapshots"))

    async def note(self) -> bytes:
        return bytes(await self._ask("note"))

    async def set_note(
        self, note: bytes, blocks: Sequence[tuple[int, bytes, Sequence[str]]]
    ) -> None:
        await self._ask(
            "set_note", note, [(index, block, list(keys)) for index, block, keys in blocks]
        )

    async def sync(self) -> None:
        await self._ask("sync")

    async def close(self) -> None:
        """Sync and close the store, then stop the process. Idempotent."""
        if self._closed:
            return
        self._closed = True
        try:
            if self._failure is None:
                await self._ask("close")
        finally:
            self._gatherer.cancel()
            await asyncio.wait([self._gatherer])
            await self._child.stop()
            await self._reader

    async def _ask(self, method: str, *arguments: object) -> Any:
        self._raise_if_failed()
        number = self._next_number()
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        async with self._sending:
            await self._flush()
            self._calls[number] = future
            await self._send(number, method, arguments)
        return await future

    @property
    def _is_behind(self) -> bool:
        return self._behind_bytes > BEHIND_BYTES_MAX or self._behind_blocks >= BEHIND_BLOCKS_MAX

    async def _send_gathered(self) -> None:
        """Flush each batch `BATCH_DELAY_SECONDS` after its first append."""
        try:
            while True:
                await self._has_gathered.wait()
                await self._clock.sleep(GATHER_SECONDS)
                async with self._sending:
                    await self._flush()
        except ReplicaFailed:
            return  # `_fail` has already notified all waiters.

    async def _flush(self) -> None:
        """Send the batch as one frame. The caller must hold `_send_lock` to preserve order."""
        self._has_gathered.clear()
        if not self._gathered:
            return
        blocks, size = self._gathered, self._gathered_bytes
        self._gathered, self._gathered_bytes = [], 0
        number = self._next_number()
        self._behind[number] = (len(blocks), size)
        await self._send(number, "append_all", (blocks,))

    async def _send(self, number: int, method: str, arguments: Sequence[object]) -> None:
        try:
            await self._child.send(msgpack.packb((number, method, arguments)))
        except EOFError as gone:
            self._fail(ReplicaFailed(f"the store process {self.pid} exited"))
            raise ReplicaFailed(f"the store process {self.pid} exited") from gone

    def _next_number(self) -> int:
        self._numbers += 1
        return self._numbers

    async def _read_answers(self) -> None:
        while True:
            try:
                number, error, result = msgpack.unpackb(await self._child.receive())
            except EOFError:
                self._fail(ReplicaFailed(f"the store process {self.pid} exited"))
                return
            if number in self._behind:
                blocks, size = self._behind.pop(number)
                self._behind_blocks -= blocks
                self._behind_bytes -= size
                self._taken.set()
                if error:
                    self._fail(_exception(error))
                continue
            future = self._calls.pop(number)
            if future.done():
                continue
            if error:
                future.set_exception(_exception(error))
            else:
                future.set_result(result)

    def _fail(self, error: Exception) -> None:
        """Mark the store as permanently failed and wake all waiters."""
        self._failure = self._failure or error
        self._taken.set()
        calls, self._calls = self._calls, {}
        for future in calls.values():
            if not future.done():
                future.set_exception(error)

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise ReplicaFailed(f"the event store has failed: {self._failure}") from self._failure


def _exception(error: Sequence[str]) -> Exception:
    name, text = error
    return DataDirectoryError(text) if name == "DataDirectoryError" else ReplicaFailed(text)


class _Served(RocksStore):
    """The child's store, extended with chunked snapshot transfers keyed by a parent-chosen ID."""

    def __init__(self, disk: Disk, path: str) -> None:
        super().__init__(disk, path)
        self._states: dict[int, bytearray] = {}

    async def take_part(self, number: int, part: bytes) -> None:
        """Append a chunk to an incoming snapshot."""
        self._states.setdefault(number, bytearray()).extend(part)

    async def save_parts(self, index: int, number: int, manifest: bytes) -> tuple[str, int]:
        """Save the received chunks as a snapshot."""
        state = cast("bytes", self._states.pop(number, b""))
        return await self.save_snapshot(index, state, manifest)

    async def load_parts(self, number: int) -> tuple[int, int, bytes] | None:
        """Stage the newest snapshot for transfer and return (index, state size, manifest)."""
        found = await self.load_snapshot()
        if found is None:
            return None
        index, state, manifest = found
        if state:
            self._states[number] = bytearray(state)
        return index, len(state), manifest

    async def give_part(self, number: int, start: int) -> bytes:
        """Return the chunk at offset `start`, freeing the snapshot after its last chunk."""
        state = self._states[number]
        if start + PART_BYTES >= len(state):
            del self._states[number]
        return bytes(state[start : start + PART_BYTES])


def main() -> None:
    """Run the store process."""
    # Exit only on EOF, so that the parent can still write during its own shutdown.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    # Redirect stdout, so that library output cannot corrupt the frame stream.
    answers = os.dup(sys.stdout.fileno())
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    asyncio.run(_serve(sys.argv[1], sys.stdin.fileno(), answers))


async def _serve(path: str, asked: int, answers: int) -> None:
    """Serve requests sequentially. Blocking is safe because the loop has no other tasks."""
    try:
        store = await _open(path)
    except DataDirectoryError as error:
        write_frame(answers, msgpack.packb((0, ("DataDirectoryError", str(error)), None)))
        return
    write_frame(answers, msgpack.packb((0, None, None)))
    try:
        while (frame := read_frame(asked)) is not None:
            write_frame(answers, msgpack.packb(await _answer(store, *msgpack.unpackb(frame))))
    except BrokenPipeError:
        return  # The parent exited before reading the response.
    finally:
        await store.close()


async def _open(path: str) -> _Served:
    clock = SystemClock()
    deadline = clock.monotonic() + OPEN_SECONDS_MAX
    while True:
        try:
            return _Served(SystemDisk(), path)
        except DataDirectoryError as error:
            if "in use" not in str(error) or clock.monotonic() > deadline:
                raise
        await clock.sleep(_OPEN_RETRY_SECONDS)


async def _answer(
    store: _Served, number: int, method: str, arguments: Sequence[Any]
) -> tuple[int, tuple[str, str] | None, object]:
    assert method in _METHODS, method
    try:
        return number, None, await getattr(store, method)(*arguments)
    except RaftallocError as error:
        return number, (type(error).__name__, str(error)), None
    except Exception as error:  # noqa: BLE001 - forwarded to the parent, which raises it
        return number, (type(error).__name__, f"{method}: {error}"), None


if __name__ == "__main__":
    main()

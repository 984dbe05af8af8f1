"""Wrappers that record latency metrics for Raft, the log disk and the event store."""

from typing import TYPE_CHECKING

from raftalloc.errors import DataDirectoryError
from raftalloc.raft.syncobj import Replica
from raftalloc.server.wiring.stalls import SNAPSHOT_SECONDS_MAX, StallDetector
from raftalloc.service.fsm.scrubber import Scrubber

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from raftalloc.runtime.ports import CheckableStore, Clock, LogDisk
    from raftalloc.telemetry.metrics import Metrics


class InstrumentedReplica(Replica):
    """Records commit latency. Set `metrics` before starting the replica."""

    metrics: Metrics

    async def propose(self, entry: bytes) -> object:
        started = self.clock.monotonic()
        result = await super().propose(entry)
        self.metrics.record_commit(self.clock.monotonic() - started)
        return result


class InstrumentedLogDisk:
    """A `LogDisk` that records the latency of each write and its fdatasync."""

    def __init__(
        self, inner: LogDisk, clock: Clock, metrics: Metrics, stalls: StallDetector
    ) -> None:
        self._stalls = stalls
        self._inner = inner
        self._clock = clock
        self._metrics = metrics
        self.make_directory = inner.make_directory
        self.list = inner.list
        self.create = inner.create
        self.open = inner.open
        self.rename = inner.rename
        self.remove = inner.remove
        self.sync_directory = inner.sync_directory
        self.lock = inner.lock
        self.drain = inner.drain
        self.close = inner.close

    def submit(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        started = self._clock.monotonic()
        write = self._stalls.begin("Raft log")

        def finished(error: OSError | None) -> None:
            self._stalls.end(write)
            self._metrics.record_wal_sync(self._clock.monotonic() - started)
            done(error)

        self._inner.submit(work, finished)


class InstrumentedStore:
    """A `PrunableStore` that records the latency of appends, syncs and snapshots, and any damage."""

    def __init__(
        self, inner: CheckableStore, clock: Clock, metrics: Metrics, stalls: StallDetector
    ) -> None:
        self._stalls = stalls
        self.scrubber = Scrubber(inner, clock)
        self._inner = inner
        self._clock = clock
        self._metrics = metrics

    async def append(self, index: int, block: bytes, keys: Sequence[str]) -> None:
        started = self._clock.monotonic()
        write = self._stalls.begin("event store")
        try:
            await self._inner.append(index, block, keys)
        finally:
            self._stalls.end(write)
        self._metrics.record_store_operation("append", self._clock.monotonic() - started)

    async def read(self, from_index: int, limit: int) -> list[tuple[int, bytes]]:
        return await self._watch(self._inner.read(from_index, limit))

    async def find(self, key: str, before_index: int, limit: int) -> list[tuple[int, bytes]]:
        return await self._watch(self._inner.find(key, before_index, limit))

    async def bounds(self) -> tuple[int, int]:
        return await self._watch(self._inner.bounds())

    async def size(self) -> int:
        return await self._watch(self._inner.size())

    async def prune(self, below_index: int) -> int:
        return await self._watch(self._inner.prune(below_index))

    async def save_snapshot(self, index: int, state: bytes, manifest: bytes) -> tuple[str, int]:
        started = self._clock.monotonic()
        with self._stalls.watch("snapshots", SNAPSHOT_SECONDS_MAX):
            saved = await self._inner.save_snapshot(index, state, manifest)
        self._metrics.record_store_operation("snapshot", self._clock.monotonic() - started)
        if self.scrubber.snapshot_problem:
            await self.scrubber.check_snapshots()
        return saved

    async def load_snapshot(self) -> tuple[int, bytes, bytes] | None:
        return await self._inner.load_snapshot()

    async def snapshots(self) -> list[int]:
        return await self._inner.snapshots()

    async def snapshot_sizes(self) -> list[tuple[int, int]]:
        return await self._inner.snapshot_sizes()

    async def remove_snapshot(self, index: int) -> None:
        await self._inner.remove_snapshot(index)

    async def note(self) -> bytes:
        return await self._inner.note()

    async def set_note(
        self, note: bytes, blocks: Sequence[tuple[int, bytes, Sequence[str]]]
    ) -> None:
        await self._inner.set_note(note, blocks)

    async def sync(self) -> None:
        started = self._clock.monotonic()
        with self._stalls.watch("event store"):
            await self._inner.sync()
        self._metrics.record_store_operation("fsync", self._clock.monotonic() - started)

    async def close(self) -> None:
        await self.scrubber.close()
        await self._inner.close()

    async def _watch[Result](self, read: Awaitable[Result]) -> Result:
        try:
            return await read
        except DataDirectoryError as error:
            self.scrubber.report(error)
            raise

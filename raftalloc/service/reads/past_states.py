"""Serve queries on past states from a pool of query worker processes.

Each worker holds one past state (`rewind.py`) and runs what-if simulations on copies of it. This
module runs in the replica: it resolves the log index, streams blocks to a worker, and limits the
number of workers, waiting callers and the query time. The event loop only forwards bytes, and
workers cannot touch the live state.

Cancelling a caller does not cancel the work, so a retry reuses the worker's progress.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftalloc.errors import (
    Compacted,
    DataDirectoryError,
    InvalidRequest,
    Overloaded,
    ReplicaFailed,
    Unavailable,
)
from raftalloc.service.fsm.retention import first_since
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.ports import Child, Clock, EventReader, Spawn, Timer
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine

READERS_MAX: Final = 2
WAITING_MAX: Final = 16
"""Maximum callers waiting for a worker. Further calls raise `Overloaded`."""
PAGE_BLOCKS: Final = 128
SECONDS_MAX: Final = 60.0
"""Time limit per query, after which the worker is killed."""
IDLE_SECONDS: Final = 60.0
"""Stop a worker after this much idle time, since it holds a full state in memory."""
_CALLER_ERRORS: Final = ("Rejected", "InvalidRequest")
ANSWERED: Final = "answered"
"""Status of a successful (status, result) reply. A failure is (error name, details)."""

logger = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class At:
    """A log position: `index`, the last entry at or before `time_ms`, or now if both are 0."""

    index: int = 0
    time_ms: int = 0

    @property
    def is_now(self) -> bool:
        """Whether neither an index nor a time is set."""
        return not (self.index or self.time_ms)


@dataclass(frozen=True, slots=True)
class _Question:
    """A worker call. `until_index` is the end of a report's range, or -1 for other queries."""

    name: str
    arguments: tuple[object, ...]
    until_index: int = -1
    until_ms: int = 0


class ReaderError(Exception):
    """An error from a query worker, with the name and details needed to reconstruct it."""

    def __init__(self, name: str, detail: Any) -> None:
        super().__init__(name)
        self.name = name
        self.detail = detail


class PastStates:
    """The replica's pool of query workers."""

    def __init__(
        self,
        *,
        engine: Engine,
        store: EventReader,
        spawn: Spawn,
        clock: Clock,
        cluster_clock: ClusterClock,
        program: tuple[str, ...],
        seconds_max: float = SECONDS_MAX,
        idle_seconds: float = IDLE_SECONDS,
    ) -> None:
        """Create an empty pool. `program` is the worker's module followed by its arguments."""
        self._engine = engine
        self._store = store
        self._spawn = spawn
        self._clock = clock
        self._cluster_clock = cluster_clock
        self._program = program
        self._seconds_max = seconds_max
        self._idle_seconds = idle_seconds
        self._readers: list[_Reader] = []
        self._waiting = 0
        self._free = asyncio.Condition()
        self._working: set[asyncio.Task[Any]] = set()
        self._ending: set[asyncio.Task[None]] = set()
        self._closed = False

    async def ask(self, at: At, question: str, *arguments: object) -> bytes:
        """Run a worker method on the state at a log position and return the encoded result.

        Raises:
            InvalidRequest: The position is in the future.
            Compacted: The position is no longer retained.
            Overloaded: Too many callers are waiting.
            Unavailable: The worker timed out or exited.
            ReaderError: The worker returned an error.
        """
        index = await self._index_of(at)
        return await self._do(index, _Question(question, arguments))

    async def report(self, begin: At, until: At, until_ms: int, request: bytes) -> bytes:
        """Compute a report between two log positions. Raises the same errors as `query`."""
        last = await self._index_of(until)
        first = min(last, await self._index_of(begin))
        return await self._do(first, _Question("report", (request,), last, until_ms))

    async def _do(self, index: int, question: _Question) -> bytes:
        reader = await self._take(index)
        work = asyncio.create_task(self._work(reader, index, question))
        self._working.add(work)
        work.add_done_callback(self._done)
        return await asyncio.shield(work)

    async def close(self) -> None:
        """Stop all workers. Idempotent."""
        self._closed = True
        for reader in list(self._readers):
            self._end(reader)
        async with self._free:
            self._free.notify_all()
        while self._ending or self._working:
            await asyncio.wait([*self._ending, *self._working])

    def _done(self, work: asyncio.Task[Any]) -> None:
        """Log a failed query, since its caller may have been cancelled."""
        self._working.discard(work)
        if not work.cancelled() and work.exception() is not None:
            logger.debug("historical query failed", why=str(work.exception()))

    # Index resolution

    async def _index_of(self, at: At) -> int:
        """Resolve a position to an index and wait until its blocks are stored."""
        head = self._engine.index
        await self._engine.stored(head)
        if at.is_now:
            return head
        if at.time_ms:
            return await self._index_at(at.time_ms, head)
        if at.index > head:
            raise InvalidRequest(
                "at_index", f"{at.index} is beyond the end of the log", f"use an index up to {head}"
            )
        return at.index

    async def _index_at(self, time_ms: int, head: int) -> int:
        """Return the last index at or before `time_ms`."""
        now_ms = max(self._cluster_clock.now_ms(), self._engine.state.now_ms)
        if time_ms > now_ms:
            remedy = f"the cluster time is {now_ms}; use a what-if simulation to look ahead"
            raise InvalidRequest("at_time_ms", f"{time_ms} is in the future", remedy)
        return max(0, min(head, await first_since(self._store, time_ms + 1) - 1))

    async def _missing(self, index: int, block_index: int) -> Exception:
        """Build the error for a query at `index` when the block before `block_index` is missing."""
        lowest, _ = await self._store.bounds()
        if block_index > lowest:
            return DataDirectoryError(
                f"the event store is damaged: blocks are missing before index {block_index}"
            )
        snapshots = [each for each in await self._store.snapshots() if each >= block_index - 1]
        return Compacted(index, min(snapshots, default=self._engine.index))

    # Worker management

    async def _take(self, index: int) -> _Reader:
        """Acquire an idle worker, preferring one that is already at `index`."""
        if self._waiting >= WAITING_MAX:
            raise Overloaded(f"{self._waiting} historical queries are already waiting; try again")
        self._waiting += 1
        try:
            async with self._free:
                while True:
                    self._refuse_closed()
                    free = [reader for reader in self._readers if not reader.is_busy]
                    free.sort(
                        key=lambda reader: (reader.at != index, reader.at > index, -reader.at)
                    )
                    if free:
                        return free[0].taken()
                    if len(self._readers) < READERS_MAX:
                        self._readers.append(_Reader())
                        return self._readers[-1].taken()
                    await self._free.wait()
        finally:
            self._waiting -= 1

    async def _give_back(self, reader: _Reader) -> None:
        reader.is_busy = False
        if reader.child is None:
            if reader in self._readers:
                self._readers.remove(reader)
        else:
            reader.idle = self._clock.call_later(self._idle_seconds, lambda: self._end(reader))
        async with self._free:
            self._free.notify()

    async def _work(self, reader: _Reader, index: int, question: _Question) -> bytes:
        timer = self._clock.call_later(self._seconds_max, lambda: self._end(reader, slow=True))
        try:
            if reader.child is None:
                module, *words = self._program
                reader.child = await self._spawn.child(module, words)
            if reader.at != index:
                await self._rewind(reader, index)
            answer: bytes = await reader.call(question.name, *question.arguments)
            if question.until_index >= 0:
                await self._go_on(reader, index, question.until_index)
                answer = await reader.call("close_report", question.until_ms)
            return answer
        except ReaderError as error:
            if error.name not in _CALLER_ERRORS:
                error.add_note(f"in the query worker, during {question.name}: {error.detail[0]}")
                self._engine.guard.report("analytics", error)
            raise
        except EOFError as gone:
            self._end(reader)
            self._refuse_closed()
            if reader.is_slow:
                raise Unavailable(
                    f"the query took longer than {self._seconds_max:g} s; narrow it or query just after a snapshot"
                ) from gone
            raise Unavailable("the query worker exited; try again") from gone
        finally:
            timer.cancel()
            await self._give_back(reader)

    async def _rewind(self, reader: _Reader, index: int) -> None:
        """Bring the worker's state to `index`."""
        reader.at = -1
        reached = int(await reader.call("rewind", index))
        await self._go_on(reader, reached, index)

    async def _go_on(self, reader: _Reader, reached: int, index: int) -> None:
        """Send the worker the blocks after `reached`, up to `index`."""
        reader.at = -1
        while reached < index:
            page = await self._store.read(reached + 1, PAGE_BLOCKS)
            if not page:
                break
            block_index = await reader.call("fold", page, index)
            if block_index:
                raise await self._missing(index, block_index)
            reached = page[-1][0]
        reader.at = index

    def _end(self, reader: _Reader, *, slow: bool = False) -> None:
        """Kill the worker's process, failing any call in progress."""
        reader.is_slow = reader.is_slow or slow
        child, reader.child, reader.at = reader.child, None, -1
        if child is not None:
            if not reader.is_busy and reader in self._readers:
                self._readers.remove(reader)
            ending = asyncio.create_task(_stop(child))
            self._ending.add(ending)
            ending.add_done_callback(self._ending.discard)

    def _refuse_closed(self) -> None:
        if self._closed:
            raise ReplicaFailed("this replica is stopping")


class _Reader:
    """A handle to a query worker. `index` is the position of its state, or -1 if unknown."""

    def __init__(self) -> None:
        self.child: Child | None = None
        self.at = -1
        self.is_busy = False
        self.is_slow = False
        self.idle: Timer | None = None

    def taken(self) -> _Reader:
        """Mark the worker busy and cancel its idle timer."""
        if self.idle is not None:
            self.idle.cancel()
            self.idle = None
        self.is_busy = True
        return self

    async def call(self, method: str, *arguments: object) -> Any:
        """Call a worker method. Raises `EOFError` if the process has exited."""
        child = self.child
        if child is None:
            raise EOFError("the query worker was stopped")
        await child.send(msgpack.packb((method, arguments)))
        said, result = msgpack.unpackb(await child.receive())
        if said == ANSWERED:
            return result
        raise ReaderError(said, result)


async def _stop(child: Child) -> None:
    await child.kill()

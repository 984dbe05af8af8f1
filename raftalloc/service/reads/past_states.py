"""Serve queries on past states from a pool of query worker processes.

Each worker holds one past state (`rewind.py`) and runs what-if simulations on copies of it. This
module runs in the replica: it resolves the log index, streams blocks to a worker, and limits the
number of workers, waiting callers and the query time. The event loop only forwards bytes, and
workers cannot touch the live state.

Cancelling a caller does not cancel the work, and a long replay pauses before the time limit, so a
retry reuses the worker's progress.
"""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftalloc.base.shared_tasks import wait_for_shared
from raftalloc.errors import (
    Compacted,
    DataDirectoryError,
    InvalidRequest,
    Overloaded,
    ReplicaFailed,
    Unavailable,
)
from raftalloc.service.fsm.retention import first_index_since
from raftalloc.service.reads.history_extent import find_oldest_state, find_time_from
from raftalloc.service.reads.live_copy import LiveCopier
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.runtime.ports import ChildProcess, Clock, EventReader, Spawner, Timer
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine

WORKERS_MAX: Final = 2
WAITING_MAX: Final = 16
"""Maximum callers waiting for a worker. Further calls raise `Overloaded`."""
PAGE_BLOCKS: Final = 128
QUERY_SECONDS_MAX: Final = 60.0
"""Time limit per query, after which the worker is killed."""
REPLAY_SHARE: Final = 0.75
"""The part of the time limit after which a replay pauses."""
IDLE_SECONDS: Final = 60.0
"""Stop a worker after this much idle time, since it holds a full state in memory."""
_CALLER_ERRORS: Final = ("Rejected", "Forbidden", "InvalidRequest")
REPLY_OK: Final = "answered"
"""Status of a successful (status, result) reply. A failure is (error name, details)."""

logger = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class LogPosition:
    """A log position: `index`, the last entry at or before `time_ms`, or now if both are 0."""

    index: int = 0
    time_ms: int = 0

    @property
    def is_now(self) -> bool:
        """Whether neither an index nor a time is set."""
        return not (self.index or self.time_ms)


@dataclass(frozen=True, slots=True)
class _Query:
    """A worker call. A nonzero `time_ms` is the time that the state must not be later than."""

    name: str
    arguments: tuple[object, ...]
    accepts_later_state: bool
    time_ms: int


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
        spawn: Spawner,
        clock: Clock,
        cluster_clock: ClusterClock,
        program: tuple[str, ...],
        seconds_max: float = QUERY_SECONDS_MAX,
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
        self._copier = LiveCopier(engine)
        self._workers: list[_Worker] = []
        self._waiting = 0
        self._worker_available = asyncio.Condition()
        self._query_tasks: set[asyncio.Task[Any]] = set()
        self._stop_tasks: set[asyncio.Task[None]] = set()
        self._closed = False

    def has_reached(self, at: LogPosition) -> bool:
        """Return whether every entry up to a position has been applied. Call it inside the gate."""
        engine = self._engine
        return at.time_ms < engine.state.now_ms if at.time_ms else at.index <= engine.index

    async def query(self, at: LogPosition, method: str, *arguments: object) -> bytes:
        """Run a worker method on the state at a log position and return the encoded result.

        Raises:
            InvalidRequest: The position is in the future.
            Compacted: The position is no longer retained.
            Overloaded: Too many callers are waiting.
            Unavailable: The worker timed out or exited.
            ReaderError: The worker returned an error.
        """
        index = await self._resolve_index(at)
        return await self._dispatch(index, _Query(method, arguments, at.is_now, at.time_ms))

    async def _dispatch(self, index: int, query: _Query) -> bytes:
        worker = await self._acquire(index)
        task = asyncio.create_task(self._run_query(worker, index, query))
        self._query_tasks.add(task)
        task.add_done_callback(self._on_query_done)
        return await wait_for_shared(task)

    async def close(self) -> None:
        """Stop all workers. Idempotent."""
        self._closed = True
        self._copier.close()
        for worker in list(self._workers):
            self._stop_worker(worker)
        async with self._worker_available:
            self._worker_available.notify_all()
        while self._stop_tasks or self._query_tasks:
            await asyncio.wait([*self._stop_tasks, *self._query_tasks])

    def _on_query_done(self, task: asyncio.Task[Any]) -> None:
        """Log a failed query, since its caller may have been cancelled."""
        self._query_tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            logger.debug("historical query failed", why=str(task.exception()))

    # Index resolution

    async def _resolve_index(self, at: LogPosition) -> int:
        """Resolve a position to an index and wait until its blocks are stored."""
        head = self._engine.index
        await self._engine.wait_stored(head)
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
        if time_ms > now_ms and self._cluster_clock.is_cold:
            raise Unavailable("this replica has not reached that time yet; try again")
        if time_ms > now_ms:
            remedy = f"the cluster time is {now_ms}; use a what-if simulation to look ahead"
            raise InvalidRequest("at_time_ms", f"{time_ms} is in the future", remedy)
        return max(0, min(head, await first_index_since(self._store, time_ms + 1) - 1))

    async def _missing_block_error(self, index: int, block_index: int) -> Exception:
        """Build the error for a query at `index` when the block before `block_index` is missing."""
        lowest, _ = await self._store.bounds()
        if block_index > lowest:
            return DataDirectoryError(
                f"the event store is damaged: blocks are missing before index {block_index}"
            )
        start = await find_oldest_state(self._store, after=index)
        return await self._compacted(index, self._engine.index if start is None else start)

    async def _compacted(self, index: int, lowest_index: int) -> Compacted:
        kept_from_ms = await find_time_from(self._store, lowest_index)
        return Compacted(index, lowest_index, kept_from_ms=kept_from_ms)

    # Worker management

    async def _acquire(self, index: int) -> _Worker:
        """Acquire an idle worker, preferring one that is already at `index`."""
        if self._waiting >= WAITING_MAX:
            raise Overloaded(f"{self._waiting} historical queries are already waiting; try again")
        self._waiting += 1
        try:
            async with self._worker_available:
                while True:
                    self._check_open()
                    free = [worker for worker in self._workers if not worker.is_busy]
                    free.sort(
                        key=lambda worker: (
                            worker.index != index,
                            worker.index > index,
                            -worker.index,
                        )
                    )
                    if free:
                        return free[0].acquire()
                    if len(self._workers) < WORKERS_MAX:
                        self._workers.append(_Worker())
                        return self._workers[-1].acquire()
                    await self._worker_available.wait()
        finally:
            self._waiting -= 1

    async def _release(self, worker: _Worker) -> None:
        worker.is_busy = False
        if worker.child is None:
            if worker in self._workers:
                self._workers.remove(worker)
        else:
            worker.idle_timer = self._clock.call_later(
                self._idle_seconds, lambda: self._stop_worker(worker)
            )
        async with self._worker_available:
            self._worker_available.notify()

    async def _run_query(self, worker: _Worker, index: int, query: _Query) -> bytes:
        timer = self._clock.call_later(
            self._seconds_max, lambda: self._stop_worker(worker, timed_out=True)
        )
        worker.replay_deadline = self._clock.monotonic() + self._seconds_max * REPLAY_SHARE
        try:
            if worker.child is None:
                module, *arguments = self._program
                worker.child = await self._spawn.start_child(module, arguments)
                if self._closed or worker.timed_out:  # There was no process to kill at the time.
                    self._stop_worker(worker)
            if worker.index != index and query.accepts_later_state:
                await self._catch_up(worker, index)
            elif worker.index != index:
                await self._rewind(worker, index)
            # A time before the oldest block resolves to the base state, which may be later.
            if query.time_ms and await worker.call("time_ms") > query.time_ms:
                raise await self._compacted(max(0, worker.index - 1), worker.index)
            result: bytes = await worker.call(query.name, *query.arguments)
            return result
        except ReaderError as error:
            if error.name not in _CALLER_ERRORS:
                error.add_note(f"in the query worker, during {query.name}: {error.detail[0]}")
                self._engine.guard.report("analytics", error)
            raise
        except EOFError as eof:
            self._stop_worker(worker)
            self._check_open()
            if worker.timed_out:
                raise Unavailable(
                    f"the query took longer than {self._seconds_max:g} s; narrow it"
                ) from eof
            raise Unavailable("the query worker exited; try again") from eof
        finally:
            timer.cancel()
            await self._release(worker)

    async def _catch_up(self, worker: _Worker, index: int) -> None:
        """Bring the worker's state to `index` or later, by the cheaper of replaying and copying."""
        self._check_open()
        events = self._copier.events
        copy = await self._copier.copy_if_cheaper(worker.events)
        if copy is None:
            await self._rewind(worker, index)
            worker.events = events
            return
        worker.index = -1
        worker.events = None
        for part in copy.parts():
            await worker.call("receive", part)
        await worker.call("load", copy.chain)
        worker.index = copy.serialized.index
        worker.events = copy.events

    async def _rewind(self, worker: _Worker, index: int) -> None:
        """Bring the worker's state to `index`."""
        worker.index = -1
        worker.events = None
        reached = int(await worker.call("rewind", index))
        await self._advance(worker, reached, index)

    async def _advance(self, worker: _Worker, reached: int, index: int) -> None:
        """Send the worker the blocks after `reached`, up to `index`."""
        worker.index = -1
        while reached < index:
            page = await self._store.read(reached + 1, PAGE_BLOCKS)
            if not page:
                break
            block_index = await worker.call("fold", page, index)
            if block_index:
                raise await self._missing_block_error(index, block_index)
            reached = page[-1][0]
            if reached < index and self._clock.monotonic() > worker.replay_deadline:
                worker.index = reached
                raise Unavailable(
                    f"rebuilding the state at index {index} has reached index {reached}; "
                    "try again to continue"
                )
        worker.index = index

    def _stop_worker(self, worker: _Worker, *, timed_out: bool = False) -> None:
        """Kill the worker's process, failing any call in progress."""
        worker.timed_out = worker.timed_out or timed_out
        child = worker.child
        worker.child = None
        worker.index = -1
        if child is not None:
            if not worker.is_busy and worker in self._workers:
                self._workers.remove(worker)
            stop_task = asyncio.create_task(_stop(child))
            self._stop_tasks.add(stop_task)
            stop_task.add_done_callback(self._stop_tasks.discard)

    def _check_open(self) -> None:
        if self._closed:
            raise ReplicaFailed("this replica is stopping")


class _Worker:
    """A handle to a query worker. `index` is the position of its state, or -1 if unknown."""

    def __init__(self) -> None:
        self.child: ChildProcess | None = None
        self.index = -1
        self.events: int | None = None
        """`LiveCopier.events` when the state was current, or None if it never was."""
        self.is_busy = False
        self.timed_out = False
        self.replay_deadline = 0.0
        self.idle_timer: Timer | None = None

    def acquire(self) -> _Worker:
        """Mark the worker busy and cancel its idle timer."""
        if self.idle_timer is not None:
            self.idle_timer.cancel()
            self.idle_timer = None
        self.is_busy = True
        return self

    async def call(self, method: str, *arguments: object) -> Any:
        """Call a worker method. Raises `EOFError` if the process has exited."""
        child = self.child
        if child is None:
            raise EOFError("the query worker was stopped")
        await child.send(msgpack.packb((method, arguments)))
        status, result = msgpack.unpackb(await child.receive())
        if status == REPLY_OK:
            return result
        raise ReaderError(status, result)


async def _stop(child: ChildProcess) -> None:
    await child.kill()

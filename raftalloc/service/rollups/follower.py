"""Feed the event log to the rollup worker, and hold back retention until it has folded each block.

The event loop only forwards pages of blocks, and the next page waits for the worker, which runs at low priority.
On a busy machine it is also paced, so under a heavy load the rollups fall behind and catch up later.

If blocks are missing, the rollups come from another replica. Failing that, they continue from a snapshot, and
answers say from when they are complete.

A gap shows as a page that does not extend the fold's hash chain. Rollups that are not empty first
wait for event repair. Incomplete ones keep looking for a more complete copy.
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftalloc.analytics.rollups.seeding import inventory_events
from raftalloc.core.codec import entries
from raftalloc.core.model.events import EventRecord
from raftalloc.errors import RaftallocError, ReplicaFailed, Unavailable
from raftalloc.service.fsm.event_log import INDEX_MAX
from raftalloc.service.reads.past_states import ReaderError
from raftalloc.service.rollups.pacing import PAGE_BLOCKS, Pacer
from raftalloc.service.rollups.transfer import RollupTransfer
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import Clock, Peers, Timer
    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.fsm.retention import Retention
    from raftalloc.service.rollups.worker import RollupWorker

HOLD: Final = "rollups"
START_SECONDS: Final = 30.0
"""Delay before the worker starts by itself, so that a short-lived embedded replica needs none."""
START_INDEX: Final = 200
"""A shorter log is left to the first query, which folds it at once. A new, idle cluster needs no worker."""
START_EVENTS: Final = 50_000
"""A backlog that starts the worker sooner, so that the first query does not wait for all of it."""
POLL_SECONDS: Final = 2.0
REPAIR_POLL_SECONDS: Final = 0.5
IMPROVE_SECONDS: Final = 600.0
"""Interval at which incomplete rollups look for a more complete copy."""
FAILING_SECONDS_MAX: Final = 3600.0
"""Time without a success after which retention stops waiting, so that the log cannot fill the disk."""
logger = get_logger(__name__)


class RollupFollower:
    """Keeps a replica's rollups up to date."""

    def __init__(
        self,
        *,
        engine: Engine,
        worker: RollupWorker,
        retention: Retention,
        peers: Peers,
        clock: Clock,
        is_busy: Callable[[], bool],
    ) -> None:
        """Start following. Do this before Raft starts, since any entry may trigger retention."""
        self.worker = worker
        self.read_problem = ""
        """Damage that a query or a backup has met."""
        self._is_bridging = False
        """Whether the rollups have yet to get past the blocks that a snapshot install skipped."""
        self._engine = engine
        self._retention = retention
        self._peers = peers
        self._clock = clock
        self._transfer = RollupTransfer(worker=worker, peers=peers, clock=clock)
        self._pacer = Pacer(clock, lambda: not retention.held_entries[HOLD] and is_busy())
        self._wake = asyncio.Event()
        self._progress = asyncio.Event()
        self._timer: Timer | None = None
        self._events_to_start = START_EVENTS
        self._events_per_entry = 1.0
        self._failure: RaftallocError | None = None
        self._failing_since: float | None = None
        self._tasks = [asyncio.create_task(self._run(), name="rollups")]
        retention.hold(HOLD, self._lowest_needed)
        engine.observe("rollups", self._on_applied)
        engine.on_snapshot_install(self._on_snapshot_install)
        self._schedule()

    @property
    def lag(self) -> int:
        """The log indices that are not folded yet, or 0 while the worker has not been needed."""
        if not (self.worker.is_running or self._failure):
            return 0
        return max(0, self._engine.index - self.worker.position.folded_index)

    @property
    def lag_events(self) -> float:
        """An estimate of the work in `lag`, since an entry may hold thousands of events."""
        return self.lag * max(self._events_per_entry, 1)

    @property
    def is_copying(self) -> bool:
        """Whether the rollups are yet to be copied from a peer, because some events no longer exist."""
        return self._is_bridging and self._engine.gaps.lost_until > 0

    @property
    def problem(self) -> str:
        """The reason that the rollups cannot be updated or read, or ""."""
        return str(self._failure) if isinstance(self._failure, ReplicaFailed) else self.read_problem

    async def reach(self, index: int) -> None:
        """Wait until the rollups include an entry. Raises `Unavailable` or `ReplicaFailed`."""
        earlier = self._failure
        with self._pacer.suspended():
            while self.worker.position.folded_index < index:
                self._wake.set()
                await self._progress.wait()
                if self._failure is not None and self._failure is not earlier:
                    raise type(self._failure)(str(self._failure))

    async def close(self) -> None:
        """Stop following, and stop the worker. Idempotent."""
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        await self._transfer.close()
        await self.worker.close()
        self._failure = Unavailable("this replica is stopping")
        self._progress.set()

    def _on_snapshot_install(self) -> None:
        self._is_bridging = True
        self._wake.set()

    def _on_applied(self, applied: AppliedEntry) -> None:
        count = len(applied.events)
        self._pacer.record_events(count)
        # This is the mean of about the entries that are not folded yet.
        self._events_per_entry += (count - self._events_per_entry) / max(self.lag, 1)
        if self._events_to_start > 0:
            self._events_to_start -= count
            if self._events_to_start <= 0:
                self._wake.set()
        self._schedule()

    def _schedule(self) -> None:
        if self._timer is not None:
            return
        is_needed = self._engine.index >= START_INDEX or self._failing_since is not None
        if is_needed or self.worker.is_running:
            seconds = POLL_SECONDS if self.worker.is_running else START_SECONDS
            self._timer = self._clock.call_later(seconds, self._wake.set)

    def _lowest_needed(self) -> int:
        asyncio.get_running_loop().call_soon(self._wake_if_holding)
        since = self._failing_since
        if since is not None and self._clock.monotonic() - since > FAILING_SECONDS_MAX:
            return INDEX_MAX
        return self.worker.position.durable_index + 1

    def _wake_if_holding(self) -> None:
        if self._retention.held_entries[HOLD]:
            self._wake.set()

    async def _run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            try:
                await self._catch_up()
                self._failure = self._failing_since = None
            except Exception as error:  # noqa: BLE001 - an observer must not stop the replica
                self._record_failure(error)
            if self.worker.position.folded_index + 1 >= self._engine.gaps.floor or self._failure:
                self._is_bridging = False
            self._notify()

    def _record_failure(self, error: Exception) -> None:
        if self._failing_since is None:
            self._failing_since = self._clock.monotonic()
        self._schedule()
        if isinstance(error, Unavailable):
            self._failure = error
            logger.warning("the rollups were interrupted", why=str(error))
            return
        reason = error.detail[0] if isinstance(error, ReaderError) else str(error)
        self._failure = ReplicaFailed(f"the rollups cannot be updated: {reason}")
        error.add_note(f"in the rollup worker: {reason}")
        with suppress(type(error)):  # A strict guard stops the replica, and then raises it again.
            self._engine.guard.report("rollups", error)

    async def _catch_up(self) -> None:
        engine = self._engine
        worker = self.worker
        target = engine.index
        await engine.wait_stored(target)
        # This call also starts the worker.
        if await worker.call("lacks_inventory") and target >= worker.position.folded_index:
            await worker.call("adopt_inventory", await engine.gate.run(self._encode_inventory))
        while (after := worker.position.folded_index) < target:
            await (self._fold(after) if self._pacer.is_suspended else self._fold_paced(after))
        if self._retention.held_entries[HOLD]:
            await worker.call("checkpoint")
            await self._retention.prune(engine.now_ms)
        if worker.position.complete_from_ms and len(self._tasks) == 1:
            self._tasks.append(asyncio.create_task(self._improve(), name="rollup-repair"))

    async def _encode_inventory(self) -> bytes:
        events = inventory_events(self._engine.state)
        return entries.encode_events([EventRecord(event, 0) for event in events])

    async def _fold(self, after: int, blocks_max: int = PAGE_BLOCKS) -> int:
        """Fold the next page, and return its number of blocks."""
        page = await self._engine.history.read(after + 1, blocks_max)
        if not page or not await self.worker.call("fold", after, page):
            await self._bridge_gap()
        else:
            self._is_bridging = False
        self._notify()
        return len(page)

    async def _fold_paced(self, after: int) -> None:
        started = await self.worker.call("cpu_seconds")
        blocks = await self._fold(after, self._pacer.page_blocks)
        await self._pacer.pause(blocks, await self.worker.call("cpu_seconds") - started)

    async def _bridge_gap(self) -> None:
        """Get past blocks that this replica does not have, or wait until they have been repaired."""
        worker = self.worker
        is_repairing = self._engine.gaps.next_to_repair is not None
        after = worker.position.folded_index
        if (not is_repairing or not after) and await self._transfer.fetch(
            lambda offer: offer.folded_index > after
        ):
            return
        if is_repairing and self._peers.peer_ids:
            await self._clock.sleep(REPAIR_POLL_SECONDS)
            return
        page = await self._engine.history.read(after + 1, 1)
        if not page or not await worker.call("fold", after, page):
            await worker.call("seed", page[0][1] if page else b"")
            logger.warning(
                "the rollups continue from a snapshot, because earlier events are gone",
                after=after,
                index=worker.position.folded_index,
            )

    async def _improve(self) -> None:
        """Adopt a more complete copy, in case its replica was unreachable when it was needed."""
        await self._clock.sleep(START_SECONDS)
        while True:
            with suppress(ReaderError, RaftallocError):
                if self.worker.position.complete_from_ms and await self._transfer.fetch(
                    lambda offer: offer.complete_from_ms < self.worker.position.complete_from_ms
                ):
                    self._wake.set()
            await self._clock.sleep(IMPROVE_SECONDS)

    def _notify(self) -> None:
        self._progress.set()
        self._progress = asyncio.Event()

"""Apply committed log entries to the state machine and persist events and snapshots.

Entries already in the event store are replayed once, during recovery. When Raft redelivers them
they are not decided again, so new rules cannot rewrite history. The most recent ones are compared
with the stored copies to detect a mismatched event store and journal.

Entries are applied, and the state is read, through `gate`, which pauses long work for Raft.

`apply` only decides, so that callers get their replies first. Events are encoded, chained and
indexed a little later, or as soon as a reader needs them. The Raft log has made the entry durable.

`apply` never waits for I/O. Blocks and snapshots are queued, and one task writes them in order.
For backpressure, the proposer awaits `wait_for_capacity` and no entry is applied while
`has_capacity` is false, so slow followers also slow the leader.
"""

import asyncio
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from time import thread_time
from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.base.frozen import fast_init
from raftalloc.core import machine, work
from raftalloc.core.codec import entries
from raftalloc.core.encoding.results import EventColumns, OutcomeColumns, Outcomes, count_types
from raftalloc.core.model.cluster.recovery import SchedulingPaused
from raftalloc.core.model.commands import Renew, Resize
from raftalloc.core.model.events import EntrySkipped, EventRecord
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.query.allocation_columns import EMPTY_ALLOCATIONS, Grants
from raftalloc.core.state.root import NewerRules, State
from raftalloc.errors import DataDirectoryError, ReplicaFailed
from raftalloc.service.fsm.command_cost import CommandCost
from raftalloc.service.fsm.entry_cache import EntryCache
from raftalloc.service.fsm.event_log import ContiguousHistory, Gaps
from raftalloc.service.fsm.failures import EncodingFailed, EntryFailed
from raftalloc.service.fsm.gate import Gate
from raftalloc.service.fsm.indexing import build_index_keys
from raftalloc.service.fsm.recovery import Manifest, recover
from raftalloc.service.fsm.replay import ReplayCost, has_many_batches
from raftalloc.service.fsm.snapshotter import DEFAULT_PACING, Pacing, Snapshotter
from raftalloc.service.fsm.subscribers import Subscribers
from raftalloc.telemetry.logs import get_logger
from raftalloc.telemetry.observers import ObserverGuard

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.commands import Command, CommandEnvelope, Entry
    from raftalloc.core.model.events import Event
    from raftalloc.core.model.records import Outcome
    from raftalloc.runtime.ports import Clock, EventStore, RaftSnapshot, Timer
    from raftalloc.service.fsm.retention import Retention
    from raftalloc.service.fsm.snapshotter import SerializedState

logger = get_logger(__name__)

BACKLOG_BLOCKS_MAX: Final = 4096
BACKLOG_BYTES_MAX: Final = 64 << 20
ENCODE_DELAY_SECONDS: Final = 0.1
"""How long small entries wait to be encoded. Together they cost less, and wake the store once."""
ENCODE_SOON_SECONDS: Final = 0.002
ENCODE_SOON_EVENTS: Final = 1_000
"""With this many events unencoded, only the replies go first. That keeps the step short."""
ENCODE_POSTPONEMENTS_MAX: Final = 20
"""How many times urgent calls may postpone encoding, by `ENCODE_SOON_SECONDS` each."""
UNENCODED_EVENTS_MAX: Final = 20_000
NO_IDS: Final = range(0)
_EMPTY_COLUMN: Final = np.zeros(0, np.int64)
NO_GRANTS: Final = Grants(EMPTY_ALLOCATIONS, _EMPTY_COLUMN, _EMPTY_COLUMN)


@fast_init
@dataclass(frozen=True, slots=True)
class AppliedEntry:
    """The result of applying one log entry.

    `commands` and `outcomes` are parallel. `granted[i]` holds the allocations that outcome i
    granted, renewed or resized, as of this entry. It is filled only on the proposing replica.
    """

    index: int
    at_ms: int
    proposer: str
    commands: Sequence[CommandEnvelope]
    events: Sequence[EventRecord]
    outcomes: Sequence[Outcome]
    granted: Grants


@fast_init
@dataclass(frozen=True, slots=True)
class _PendingBlock:
    index: int
    data: bytes
    keys: list[str]


@dataclass(frozen=True, slots=True)
class _PendingSnapshot:
    index: int
    state: bytes
    manifest: bytes
    chain: bytes
    written: asyncio.Future[tuple[str, int]]


class Engine:
    """Owner of the state, its hash chain and event store writes. Use only from the event loop."""

    def __init__(
        self,
        *,
        store: EventStore,
        clock: Clock,
        replica_id: str,
        cluster_id: str,
        snapshot_entries: int,
        on_fatal: Callable[[BaseException], None],
        retention: Retention | None = None,
        backlog_blocks: int = BACKLOG_BLOCKS_MAX,
        pace: Pacing = DEFAULT_PACING,
        guard: ObserverGuard | None = None,
        gate: Gate | None = None,
    ) -> None:
        """Create an engine with an empty state.

        `on_fatal` receives unrecoverable errors and must stop the replica. Without `retention`,
        events are kept forever.
        """
        assert snapshot_entries > 0
        self.gate = gate or Gate()
        self._state = State.genesis()
        self._index_before_entry: int | None = None
        self._clock = clock
        self._chain = entries.CHAIN_START
        self._unencoded: deque[tuple[AppliedEntry, bytes]] = deque()
        self._unencoded_events = 0
        self._encode_timer: Timer | None = None
        self._encode_postponements = 0
        self._late_observers: list[Callable[[AppliedEntry], None]] = []
        self.stored_index = 0
        """Last index appended to the event store; not necessarily synced to disk."""
        self.snapshot_index = 0
        """Index of the newest snapshot, or 0 if there is none."""
        self.gaps = Gaps(store)
        self.history = ContiguousHistory(store, self.gaps)
        """Gap-free view of the event store, for reads."""
        self.installed_snapshot: RaftSnapshot | None = None
        """Metadata of the recovered snapshot, if it came from another replica."""
        self.expects_batches = False
        """Whether recent entries include many batches, so that catch-up probably will too."""
        self.on_durable: Callable[[int], None] = lambda _index: None
        """Called with the index of each durable, verified snapshot. Raft may compact up to it."""
        self.snapshot_fits: Callable[[], bool] = lambda: True
        """A snapshot that is due waits until the disk has room for it."""
        self.has_urgent_calls: Callable[[], bool] = lambda: False
        """Whether a call is in flight that encoding a large entry should not delay."""
        self.command_cost = CommandCost()
        self.entry_cache = EntryCache()
        self.guard = guard or ObserverGuard()
        self._store = store
        self._replica_id = replica_id
        self._cluster_id = cluster_id
        self._snapshot_entries = snapshot_entries
        self._snapshot_due_index = snapshot_entries
        self._on_fatal = on_fatal
        self._retention = retention
        self._backlog_blocks = backlog_blocks
        self._unconfirmed: dict[int, bytes] = {}
        self._queue: deque[_PendingBlock | _PendingSnapshot] = deque()
        self._queue_bytes = 0
        self._queued = asyncio.Event()
        self._progress = asyncio.Event()
        self._subscribers = Subscribers()
        self._install_subscribers: list[Callable[[], None]] = []
        self._drainer: asyncio.Task[None] | None = None
        self._failure: BaseException | None = None
        self._snapshotter = Snapshotter(clock, gate=self.gate, on_error=self.fail, pace=pace)
        self._pending_snapshots: list[asyncio.Future[tuple[str, int]]] = []
        self._replay_cost = ReplayCost()

    @property
    def state(self) -> State:
        """The replicated state. Use it under `gate`: elsewhere an entry may be half applied."""
        if self._index_before_entry is not None and self.gate.is_paused:
            raise RuntimeError(
                "the state was read outside the gate while an entry is being applied"
            )
        return self._state

    def token_principal(self, digest: str) -> str:
        """Return a token's principal, or "". This single lookup is safe outside the gate."""
        token = self._state.access.tokens.get(digest)
        return token.principal if token else ""

    @property
    def chain(self) -> bytes:
        """32-byte hash chain over every entry and event up to `index`. Use it under `gate`."""
        self.encode_applied()
        return self._chain

    def revoked_certificates(self) -> Container[str]:
        """Return their serial numbers. Safe outside the gate, since the table only grows."""
        return self._state.access.revoked

    def paused_entries(self) -> tuple[int, ...]:
        """Return the indexes of the entries that a pause replaced. Safe outside the gate."""
        return self._state.recovery.failed_indexes

    @property
    def now_ms(self) -> int:
        """Time of the latest entry, which may be unfinished. Safe outside the gate."""
        return self._state.now_ms

    @property
    def unconfirmed_step_ms(self) -> int:
        """The steps of cluster time that suspend retention. Safe outside the gate."""
        return self._state.operations.unconfirmed_step_ms

    @property
    def rules_version(self) -> int:
        """The rules version as of the latest entry, which may be unfinished. Safe outside the gate."""
        return self._state.rules_version

    @property
    def index(self) -> int:
        """Last applied index. Raft's index may be higher because it includes internal entries."""
        if self._index_before_entry is not None and self.gate.is_paused:
            return self._index_before_entry
        return self._state.index

    @property
    def backlog(self) -> int:
        """Number of blocks and snapshots waiting to be written."""
        return len(self._queue) + len(self._unencoded)

    @property
    def has_capacity(self) -> bool:
        """Whether the write backlog is within its limits."""
        return self.backlog <= self._backlog_blocks and self._queue_bytes <= BACKLOG_BYTES_MAX

    async def recover(self) -> None:
        """Load the newest valid snapshot and replay later blocks.

        Raises `DataDirectoryError` if the store is corrupt.
        """
        assert self._drainer is None, "recovered twice"
        recovered = await recover(self._store, self.gaps, self._cluster_id)
        self._state = recovered.state
        self._chain = recovered.chain
        self.installed_snapshot = recovered.installed_snapshot
        self.stored_index = recovered.state.index
        self.snapshot_index = recovered.snapshot_index
        self._snapshot_due_index = self._next_snapshot_index(recovered.snapshot_index)
        self._replay_cost = recovered.replay_cost
        self._unconfirmed = dict(recovered.entries)
        self.expects_batches = has_many_batches(entry for _, entry in reversed(recovered.entries))
        self._drainer = asyncio.create_task(self._drain(), name="event-store-drain")
        logger.info("recovered", index=self.index, snapshot_index=recovered.snapshot_index)

    def apply(self, index: int, data: bytes) -> AppliedEntry | None:
        """Apply a committed entry, or return None if it is already stored. Errors are fatal."""
        return self._advance(index, data, self._apply)

    def skip(self, index: int, data: bytes, pause: bool = False) -> AppliedEntry | None:
        """Skip a committed entry, recording the same `EntrySkipped` event on every replica.

        With `pause`, also enter recovery mode.
        """
        return self._advance(index, data, partial(self._skip, pause=pause))

    def _advance(
        self, index: int, data: bytes, handler: Callable[[int, bytes], AppliedEntry]
    ) -> AppliedEntry | None:
        if index <= self.state.index:
            self._confirm(index, data)
            return None
        self._check_all_confirmed(index)
        self._index_before_entry = self._state.index
        try:
            return handler(index, data)
        finally:
            self._index_before_entry = None

    def _apply(self, index: int, data: bytes) -> AppliedEntry:
        try:
            entry = self.entry_cache.decode(data)
        except ValueError as error:
            raise ReplicaFailed(
                f"log entry {index} cannot be read by this version ({error}); "
                "if another replica runs a newer version, upgrade this one"
            ) from error
        started = thread_time()
        try:
            applied = machine.apply(self._state, entry, index)
        except NewerRules as error:
            raise ReplicaFailed(
                f"log entry {index}: {error}; install the version that the other replicas run"
            ) from error
        except Exception as error:
            raise EntryFailed(index, error) from error
        self.command_cost.add(len(entry.envelopes), thread_time() - started)
        self._replay_cost.add(applied)
        applied_entry = AppliedEntry(
            index=index,
            at_ms=entry.at_ms,
            proposer=entry.proposer,
            commands=entry.envelopes,
            events=applied.events,
            outcomes=applied.outcomes,
            granted=self._collect_grants(entry, applied.outcomes),
        )
        return self._publish(applied_entry, data)

    def _skip(self, index: int, data: bytes, *, pause: bool) -> AppliedEntry:
        now_ms = self.state.now_ms
        digest = blake2b(data, digest_size=16).hexdigest()
        event_records = [EventRecord(EntrySkipped(digest), machine.SETTLED)]
        if pause:
            event_records.append(EventRecord(SchedulingPaused(index), machine.SETTLED))
        machine.fold(self.state, event_records, index=index, at_ms=now_ms)
        logger.warning("skipped log entry", index=index, digest=digest, recovery_mode=pause)
        return self._publish(
            AppliedEntry(index, now_ms, "", (), event_records, (), NO_GRANTS), data
        )

    def _publish(self, applied: AppliedEntry, data: bytes) -> AppliedEntry:
        """Schedule the entry's block and any snapshot that is due, and call the subscribers."""
        self._unencoded.append((applied, data))
        self._unencoded_events += len(applied.events)
        if self._unencoded_events > UNENCODED_EVENTS_MAX:
            self.encode_applied()
        elif self._unencoded_events >= ENCODE_SOON_EVENTS or not self.has_capacity:
            self._encode_after(ENCODE_SOON_SECONDS)
        elif self._encode_timer is None:
            self._encode_after(ENCODE_DELAY_SECONDS)
        replay_too_slow = not self._pending_snapshots and self._replay_cost.needs_snapshot(
            self._state.live_count()
        )
        if (applied.index >= self._snapshot_due_index or replay_too_slow) and self.snapshot_fits():
            self._queue_snapshot()
        for subscriber in self._subscribers.select(_event_types(applied.events)):
            subscriber(applied)
        return applied

    def encode_applied(self) -> None:
        """Queue the blocks of all applied entries and call the late observers. Use under `gate`."""
        if self.gate.is_paused:
            return  # The paused step may be this one.
        if self._encode_timer is not None:
            self._encode_timer.cancel()
            self._encode_timer = None
        self._encode_postponements = 0
        try:
            while self._unencoded:
                applied, data = self._unencoded[0]
                self._queue_block(applied, data)
                self._unencoded.popleft()
                self._unencoded_events -= len(applied.events)
                for observer in self._late_observers:
                    observer(applied)
        except Exception as error:  # noqa: BLE001 - fatal, whichever reader asked for the blocks
            self._unencoded.clear()
            self.fail(EncodingFailed(applied.index, error))
            self._raise_if_failed()

    async def _encode_now(self) -> None:
        self.encode_applied()

    def _encode_after(self, seconds: float) -> None:
        if self._encode_timer is not None:
            self._encode_timer.cancel()
        self._encode_timer = self._clock.call_later(seconds, self._encode_in_gate)

    def _encode_in_gate(self) -> None:
        def encode() -> None:
            with suppress(ReplicaFailed):  # Already reported.
                self.encode_applied()

        if (
            self._unencoded_events >= ENCODE_SOON_EVENTS
            and self._encode_postponements < ENCODE_POSTPONEMENTS_MAX
            and self.has_capacity
            and self.has_urgent_calls()
        ):
            self._encode_postponements += 1
            self._encode_after(ENCODE_SOON_SECONDS)
        elif self._unencoded:
            self.gate.call(encode)

    def observe_later(self, callback: Callable[[AppliedEntry], None]) -> None:
        """Call `callback` when each entry is encoded. The state may have advanced by then."""
        self._late_observers.append(callback)

    def observe(
        self, name: str, callback: Callable[[AppliedEntry], None], *event_types: type[Event]
    ) -> Callable[[], None]:
        """Subscribe an observer. Its errors go to `guard` under `name`, and it stays subscribed."""
        return self.subscribe(self.guard.wrap(name, callback), *event_types)

    def subscribe(
        self, callback: Callable[[AppliedEntry], None], *event_types: type[Event]
    ) -> Callable[[], None]:
        """Call `callback` synchronously after each entry, and return a function that unsubscribes.

        With `event_types`, it is called only for entries that have such an event.
        An exception stops the replica. Use `observe` unless correctness depends on the callback, as it does for
        timers and divergence checks.
        """
        return self._subscribers.add(callback, frozenset(event_types))

    def on_snapshot_install(self, callback: Callable[[], None]) -> None:
        """Register a callback for when a peer's snapshot replaces the state, bypassing entries."""
        self._install_subscribers.append(callback)

    def set_log_start(self, first_index: int) -> None:
        """Stop expecting Raft to redeliver entries below `first_index`."""
        self._unconfirmed = {
            index: data for index, data in self._unconfirmed.items() if index >= first_index
        }

    def install_state(self, state: State, chain: bytes) -> None:
        """Replace the state with a peer's snapshot.

        The snapshot and its history gap must already be durable, and no blocks may be queued.
        """
        assert self._failure is not None or not (
            self._unencoded or any(isinstance(item, _PendingBlock) for item in self._queue)
        ), "unwritten blocks are still queued"
        self._state = state
        self._chain = chain
        self.stored_index = self.snapshot_index = state.index
        self._snapshot_due_index, self._replay_cost = (
            self._next_snapshot_index(state.index),
            ReplayCost(),
        )
        self._unconfirmed.clear()
        logger.info("installed snapshot from another replica", index=state.index)
        for subscriber in self._install_subscribers:
            subscriber()

    async def wait_stored(self, index: int) -> None:
        """Wait until every block up to `index` is stored. Raises `ReplicaFailed`."""
        if self.stored_index < index:
            await self.gate.run(self._encode_now)
        while self.stored_index < index:
            await self._wait_for_progress()

    async def wait_for_capacity(self) -> None:
        """Wait until the write backlog is within its limits. Raises `ReplicaFailed`."""
        if self.has_capacity:
            return
        await self.gate.run(self._encode_now)
        while not self.has_capacity:
            await self._wait_for_progress()

    async def snapshot(self) -> tuple[int, str, int]:
        """Write a snapshot of the current state and return (index, path, size in bytes)."""
        return await self.gate.run(self._snapshot)

    async def _snapshot(self) -> tuple[int, str, int]:
        index = self.index
        path, size = await self._queue_snapshot()
        return index, path, size

    def serialize_state(self, callback: Callable[[SerializedState], None]) -> None:
        """Serialize the current state and pass it to `callback`, immediately or later."""
        self._snapshotter.serialize(self.state, callback)

    def digests(self) -> tuple[int, str, str]:
        """Return a consistent (index, hex chain digest, hex content digest). Costs O(state)."""
        return self.index, self.chain.hex(), entries.content_digest(self.state)

    async def close(self) -> None:
        """Flush queued writes and stop, leaving the store open. Idempotent."""
        await self.gate.run(self._close)

    async def _close(self) -> None:
        drainer = self._drainer
        self._drainer = None
        if drainer is None:
            return
        with suppress(ReplicaFailed):
            self.encode_applied()
        self._snapshotter.finish()
        while self._queue and self._failure is None:
            await self._wait_for_progress()
        drainer.cancel()
        await asyncio.wait([drainer])

    def _confirm(self, index: int, data: bytes) -> None:
        """Check that a redelivered entry matches the stored copy."""
        stored_entry = self._unconfirmed.pop(index, None)
        if stored_entry is not None and stored_entry != data:
            raise DataDirectoryError(
                f"index {index}: the journal and the event store hold different entries; "
                "one of them does not belong to this replica"
            )

    def _check_all_confirmed(self, index: int) -> None:
        """Check that Raft redelivered all recent stored entries before this new one."""
        if self._unconfirmed:
            missing = min(self._unconfirmed)
            raise DataDirectoryError(
                f"index {missing} is in the event store, but Raft advanced to {index} without it: "
                "the journal has lost entries"
            )

    def _queue_block(self, applied: AppliedEntry, data: bytes) -> None:
        """Extend the hash chain and queue the entry's block."""
        index = applied.index
        events = entries.encode_events(applied.events)
        keys = build_index_keys(applied.events)
        work.spend(len(applied.events) + len(events) // 200)  # Hashing, and the late observers.
        self._chain = entries.next_chain(self._chain, index, data, events)
        block = entries.encode_block(entries.Block(index, applied.at_ms, data, events, self._chain))
        self._queue.append(_PendingBlock(index, block, keys))
        self._queue_bytes += len(block)
        self._queued.set()

    def _next_snapshot_index(self, index: int) -> int:
        """Return the next snapshot index, aligned across replicas like content checkpoints."""
        return (index // self._snapshot_entries + 1) * self._snapshot_entries

    def _queue_snapshot(self) -> asyncio.Future[tuple[str, int]]:
        """Serialize the current state and queue it for writing after all earlier blocks."""
        self._raise_if_failed()
        self._snapshot_due_index, self._replay_cost = (
            self._next_snapshot_index(self.index),
            ReplayCost(),
        )
        chain = self.chain
        written: asyncio.Future[tuple[str, int]] = asyncio.get_running_loop().create_future()
        self._pending_snapshots.append(written)

        def queue(serialized: SerializedState) -> None:
            manifest = Manifest.create(
                cluster_id=self._cluster_id,
                index=serialized.index,
                chain=chain,
                state_digest=serialized.digest,
            )
            self._queue.append(
                _PendingSnapshot(
                    serialized.index, serialized.state, manifest.encode(), chain, written
                )
            )
            self._queued.set()

        self.serialize_state(queue)
        return written

    def _collect_grants(self, entry: Entry, outcomes: Sequence[Outcome]) -> Grants:
        """Collect allocations for the response. Only the proposing replica has waiting callers."""
        if entry.proposer != self._replica_id:
            return NO_GRANTS
        return Grants.capture(self._state, affected_ids_by_outcome(entry.envelopes, outcomes))

    async def _drain(self) -> None:
        """Write queued blocks and snapshots to the store in order."""
        try:
            while True:
                while self._queue:
                    await self._store_next(self._queue[0])
                    self._queue.popleft()
                    self._notify_progress()
                self._queued.clear()
                await self._queued.wait()
        except Exception as error:  # noqa: BLE001 - any task error is fatal to the replica
            self.fail(error)

    async def _store_next(self, item: _PendingBlock | _PendingSnapshot) -> None:
        if isinstance(item, _PendingBlock):
            await self._store.append(item.index, item.data, item.keys)
            self.stored_index = item.index
            self._queue_bytes -= len(item.data)
            return
        written = await self._store.save_snapshot(item.index, item.state, item.manifest)
        await self._verify_snapshot(item)
        self.snapshot_index = max(self.snapshot_index, item.index)
        self.on_durable(item.index)
        self._pending_snapshots.remove(item.written)
        if not item.written.done():
            item.written.set_result(written)
        if self._retention is not None:
            await self._retention.prune(self.now_ms)
        logger.info("snapshot written", index=item.index, path=written[0], bytes=written[1])

    async def _verify_snapshot(self, item: _PendingSnapshot) -> None:
        """Verify that the snapshot and its last block are stored before the log is compacted."""
        blocks = await self._store.read(item.index, 1)
        has_block = bool(blocks) and blocks[0][0] == item.index
        has_snapshot = item.index in await self._store.snapshots()
        # The last block of a peer's snapshot may not have been fetched yet.
        if has_block and entries.decode_block(blocks[0][1]).chain != item.chain:
            raise DataDirectoryError(
                f"the stored block at index {item.index} does not match the snapshot"
            )
        if not has_snapshot or (not has_block and item.index >= self.gaps.floor and item.index > 0):
            raise DataDirectoryError(
                f"the snapshot at index {item.index} was not stored completely"
            )

    def _notify_progress(self) -> None:
        self._progress.set()
        self._progress.clear()

    async def _wait_for_progress(self) -> None:
        self._raise_if_failed()
        await self._progress.wait()
        self._raise_if_failed()

    def fail(self, error: BaseException) -> None:
        """Stop the replica after a fatal error in a service task. Later calls are ignored."""
        if self._failure is not None:
            return
        self._failure = error
        logger.error("stopping replica after a fatal error", error=str(error), exc_info=error)
        self._snapshotter.abort()
        for written in self._pending_snapshots:
            if not written.done():
                written.set_exception(ReplicaFailed(f"the replica has stopped: {error}"))
                written.exception()  # Mark it retrieved: there may be no waiter.
        self._notify_progress()
        self._on_fatal(error)

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise ReplicaFailed(f"the replica has stopped: {self._failure}") from self._failure


def _event_types(events: Sequence[EventRecord]) -> frozenset[type[Event]]:
    if isinstance(events, EventColumns):
        return frozenset(count_types(events))
    return frozenset([type(record.event) for record in events])


def affected_ids(command: Command, outcome: Outcome) -> range:
    """Return the ids of the allocations an outcome refers to, whether active or ended."""
    if outcome.status == GRANTED:
        return range(outcome.subject, outcome.subject + outcome.count)
    if outcome.status == DONE and isinstance(command, Renew | Resize):
        return range(outcome.subject, outcome.subject + 1)
    return NO_IDS


def affected_ids_by_outcome(
    commands: Sequence[CommandEnvelope], outcomes: Sequence[Outcome]
) -> list[Column | Sequence[range]]:
    """Return `affected_ids` for every outcome, without materializing columnar outcomes."""
    ids: list[Column | Sequence[range]] = []
    row = 0
    for part in outcomes.parts if isinstance(outcomes, Outcomes) else (outcomes,):
        if isinstance(part, OutcomeColumns):
            ids.append(part.allocation_ids)
            row += len(part.status)
        else:
            ids.append(
                [
                    affected_ids(commands[row + offset].command, outcome)
                    for offset, outcome in enumerate(part)
                ]
            )
            row += len(part)
    return ids

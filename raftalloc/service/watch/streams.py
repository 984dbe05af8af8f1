"""Stream stored and then live events, in order and exactly once.

A stream reads from the store until it is near the head of the log. It then subscribes, notes the
current head, reads the store up to exactly that index, and continues with the live events buffered
meanwhile. The handover leaves no gaps or duplicates.
"""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.core.model.cluster.restores import JUMP_MIN
from raftalloc.errors import (
    Compacted,
    InvalidRequest,
    NoLeader,
    Overloaded,
    ReplicaFailed,
    Unavailable,
)
from raftalloc.service.fsm.event_log import is_first_block
from raftalloc.service.fsm.restores import find_restore_over
from raftalloc.service.watch.subscriptions import (
    BufferedMatches,
    FilterChange,
    StreamBuffer,
    StreamFilters,
    SubscriptionIndex,
    filter_events,
)

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable

    from raftalloc.runtime.ports import Clock, EventReader, Timer
    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.watch.subscriptions import EventFilter, FilterMatch, LoggedEvent

PAGE_ENTRIES: Final = 64
SUBSCRIBE_LAG_MAX: Final = 256
"""A stream subscribes to live events once it is within this many indices of the head."""
AHEAD_ENTRIES_MAX: Final = 100_000
"""How far past the head a stream may start. A client may know entries that this replica lacks."""
UNTHROTTLED_WATCHERS: Final = 64
MESSAGES_PER_SECOND_MAX: Final = 250
THROTTLE_SECONDS_MAX: Final = 1.0
LEADERLESS_SECONDS_MAX: Final = 0.5
"""Without a leader for longer, the replica may be cut off, and its silence would mislead watchers."""
LEADER_CHECK_SECONDS: Final = 0.2
SNAPSHOT_INSTALLED: Final = (
    "this replica caught up from a snapshot; resume on another replica after the last index"
)
DELIVERY_FAILED: Final = "event delivery failed; resume the watch after the last index"
STOPPING: Final = "this replica is stopping"


@dataclass(frozen=True, slots=True)
class WatchBatch:
    """A stream message that completes delivery through `index`. An empty one is a keepalive.

    `filters` counts the filters activated on the stream so far, including dropped ones.
    """

    matches: tuple[FilterMatch, ...]
    index: int
    filters: int = 1

    @property
    def events(self) -> tuple[LoggedEvent, ...]:
        """All events in the batch. Intended for streams with a single filter."""
        return tuple(event for _, events in self.matches for event in events)

    def events_with_filters(self) -> list[tuple[LoggedEvent, list[int]]]:
        """Return each event once, in order, with the numbers of the filters it matches."""
        matches: dict[tuple[int, int], tuple[LoggedEvent, list[int]]] = {}
        for number, events in self.matches:
            for event in events:
                matches.setdefault((event.index, event.sequence), (event, []))[1].append(number)
        return [matches[position] for position in sorted(matches)]


@dataclass(frozen=True, slots=True)
class EventPage:
    """A page of events. Resume at `next_index`, which is `head_index + 1` on the last page.

    `chain` and `at_ms` belong to the page's last entry, and are empty if it has none.
    """

    events: tuple[LoggedEvent, ...]
    next_index: int
    head_index: int
    lowest_index: int
    chain: bytes = b""
    at_ms: int = 0


@dataclass(frozen=True, slots=True)
class BlockPage:
    """A page of (index, block) pairs. `has_full_history` means that no blocks were pruned."""

    blocks: tuple[tuple[int, bytes], ...]
    next_index: int
    head_index: int
    lowest_index: int
    has_full_history: bool


class WatchHub:
    """Serves this replica's event streams and paginated event reads."""

    def __init__(
        self,
        *,
        engine: Engine,
        store: EventReader,
        clock: Clock,
        watchers_max: int = 1024,
        buffer_entries: int = 4096,
        keepalive_seconds: float = 5.0,
        leaderless_seconds: Callable[[], float] = lambda: 0.0,
        redirect: Callable[[], Unavailable | None] = lambda: None,
    ) -> None:
        """Subscribe to the engine. A watcher may fall up to `buffer_entries` entries behind.

        On a follower, `redirect` returns the error that sends a client to the leader.
        """
        self._engine = engine
        self._store = store
        self._clock = clock
        self._watchers_max = watchers_max
        self._buffer_entries = buffer_entries
        self._keepalive_seconds = keepalive_seconds
        self._leaderless_seconds = leaderless_seconds
        self._redirect = redirect
        self._leader_check: Timer | None = None
        self._streams: set[StreamBuffer] = set()
        self._subscriptions = SubscriptionIndex()
        self._closed = False
        self._snapshot_installs = 0
        self._unsubscribe = engine.observe("watch", self._deliver)
        engine.on_snapshot_install(self._on_snapshot_install)

    @property
    def watchers(self) -> int:
        """Number of open streams."""
        return len(self._streams)

    def watch(self, from_index: int, event_filter: EventFilter) -> AsyncGenerator[WatchBatch]:
        """Stream events starting at `from_index`, or only new events if it is 0.

        Close the generator when done, for example with `aclosing`.

        Raises:
            Compacted: The next index to deliver has been pruned, at the start or during catch-up.
            InvalidRequest: `from_index` is far beyond the end of the leader's log.
            NoLeader: The replica has no leader, so it may be missing events.
            Overloaded: There are too many watchers, or this one reads too slowly.
            ReplicaFailed: The replica is stopping.
        """
        return self.watch_many(from_index, FilterChange([event_filter]), None)

    async def watch_many(
        self, from_index: int, initial: FilterChange, changes: AsyncIterator[FilterChange] | None
    ) -> AsyncGenerator[WatchBatch]:
        """Stream events like `watch`, for several filters.

        Filters in `initial` apply from `from_index`; those in `changes` apply from their arrival.
        """
        self._check_open()
        installs = self._snapshot_installs
        if error := self._no_leader_error():
            raise error
        self._check_not_far_ahead(from_index)
        if len(self._streams) >= self._watchers_max:
            raise Overloaded(
                f"the limit of {len(self._streams)} watchers has been reached; "
                "close one, or raise limits.watchers"
            )
        buffer = StreamBuffer(self._clock, self._buffer_entries)
        filters = StreamFilters(buffer, initial)
        self._streams.add(buffer)
        if self._leader_check is None:
            self._check_leader()
        update_task: asyncio.Task[None] | None = None
        sent_at = self._clock.monotonic()
        try:
            position = from_index or self._engine.index + 1
            await self._check_retained(position)
            await self._check_not_lost(position)
            while position + SUBSCRIBE_LAG_MAX < self._engine.stored_index:
                end = self._engine.stored_index
                matches, position = await self._read_stored_page(
                    position, end, filters.index, installs
                )
                if matches or self._is_keepalive_due(sent_at):
                    yield WatchBatch(matches, position - 1, filters.count)
                    sent_at = self._clock.monotonic()
            self._check_open()
            catch_up_index = filters.index
            filters.attach(self._subscriptions)
            head = self._engine.index
            await self._engine.wait_stored(head)
            while position <= head:
                matches, position = await self._read_stored_page(
                    position, head, catch_up_index, installs
                )
                if matches:
                    yield WatchBatch(matches, position - 1, filters.count)
            batch = WatchBatch((), max(head, position - 1), filters.count)
            yield batch
            if changes is not None:
                update_task = self._engine.gate.spawn(
                    filters.apply_changes, changes, lambda: self._engine.index
                )
            sent_at = self._clock.monotonic()
            while True:
                acknowledged = batch.filters
                batch = await self._next_live_batch(buffer, position, acknowledged)
                if batch.matches or batch.filters > acknowledged or self._is_keepalive_due(sent_at):
                    yield batch
                    sent_at = self._clock.monotonic()
                    await buffer.pause(throttle_seconds(len(self._streams)))
        finally:
            if update_task is not None:
                update_task.cancel()
            self._streams.remove(buffer)
            if not self._streams and self._leader_check is not None:
                self._leader_check.cancel()
                self._leader_check = None
            filters.detach()
            buffer.close()

    async def read(
        self, from_index: int, limit: int, event_filter: EventFilter, events_max: int = 0
    ) -> EventPage:
        """Return the matching events of up to `limit` entries. See `read_blocks`.

        If `events_max` is set, the page ends with the entry that reaches that many events.
        """
        page = await self.read_blocks(from_index, limit)
        if not page.blocks:
            return EventPage((), page.next_index, page.head_index, page.lowest_index)
        events: list[LoggedEvent] = []
        for _, data in page.blocks:
            block = entries.decode_block(data)
            events += _filter_block(block, event_filter)
            if 0 < events_max <= len(events):
                break
        next_index = page.next_index if block.index == page.blocks[-1][0] else block.index + 1
        return EventPage(
            tuple(events), next_index, page.head_index, page.lowest_index, block.chain, block.at_ms
        )

    async def read_blocks(self, from_index: int, limit: int) -> BlockPage:
        """Return up to `limit` raw blocks from `from_index` (0: oldest). Raises `Compacted`."""
        installs = self._snapshot_installs
        await self._check_retained(from_index or 1 << 62)
        await self._check_not_lost(from_index)
        head = self._engine.index
        await self._engine.wait_stored(head)
        lowest = await self._store.read(0, 1)
        lowest_index = lowest[0][0] if lowest else 0
        blocks = await self._store.read(from_index or lowest_index, limit)
        self._check_no_install(installs)
        blocks = [(index, data) for index, data in blocks if index <= head]
        last = blocks[-1][0] if blocks else head
        # A short page need not be the last, because pages also have a byte limit.
        more = bool(blocks) and last < head
        has_full_history = is_first_block(lowest[0][1]) if lowest else not head
        return BlockPage(
            tuple(blocks), last + 1 if more else head + 1, head, lowest_index, has_full_history
        )

    def close(self) -> None:
        """End every stream with `ReplicaFailed`. Idempotent."""
        if not self._closed:
            self._closed = True
            self._unsubscribe()
            for buffer in self._streams:
                buffer.end(ReplicaFailed(STOPPING))

    def _check_leader(self) -> None:
        """End the streams if there is no leader. Repeats while any stream is open."""
        self._leader_check = self._clock.call_later(LEADER_CHECK_SECONDS, self._check_leader)
        if error := self._no_leader_error():
            for buffer in self._streams:
                buffer.end(error)

    def _no_leader_error(self) -> NoLeader | None:
        seconds = self._leaderless_seconds()
        if seconds <= LEADERLESS_SECONDS_MAX:
            return None
        return NoLeader(
            "this replica has no leader; resume on another replica after the last index",
            leaderless_for=seconds,
        )

    def _deliver(self, applied: AppliedEntry) -> None:
        try:
            self._subscriptions.publish(applied)
        except Exception:
            # Any stream may have missed events. Clients reconnect and read them from the store.
            for buffer in self._streams:
                buffer.abort(applied.index, Unavailable(DELIVERY_FAILED))
            raise

    async def _next_live_batch(
        self, buffer: StreamBuffer, position: int, filters: int
    ) -> WatchBatch:
        """Wait for live events from `position` on, returning an empty batch on timeout."""
        buffered = await buffer.receive(self._keepalive_seconds) or BufferedMatches(
            self._engine.index
        )
        matches = tuple(match for match in buffered.matches if match[1][0].index >= position)
        return WatchBatch(matches, max(buffered.index, position - 1), buffered.filters or filters)

    def _is_keepalive_due(self, sent_at: float) -> bool:
        return self._clock.monotonic() - sent_at >= self._keepalive_seconds

    def _check_open(self) -> None:
        if self._closed:
            raise ReplicaFailed(STOPPING)

    def _check_not_far_ahead(self, from_index: int) -> None:
        """Reject an index from another cluster, whose stream would silently skip every event."""
        head = self._engine.index
        if from_index <= head + AHEAD_ENTRIES_MAX:
            return
        # A follower cannot tell, because it may itself be far behind.
        raise self._redirect() or InvalidRequest(
            "from_index",
            f"{from_index} is far beyond the last log index, {head}",
            "use an index of this cluster, or 0 for new events",
        )

    def _check_no_install(self, installs: int) -> None:
        """Fail if a snapshot was installed during the read, which may then span a gap."""
        if installs != self._snapshot_installs:
            raise Unavailable(SNAPSHOT_INSTALLED)

    def _on_snapshot_install(self) -> None:
        """End all streams, since they have missed the entries that the snapshot covers."""
        self._snapshot_installs += 1
        for buffer in self._streams:
            buffer.end(Unavailable(SNAPSHOT_INSTALLED))

    async def _read_stored_page(
        self, position: int, end: int, subscriptions: SubscriptionIndex, installs: int
    ) -> tuple[tuple[FilterMatch, ...], int]:
        """Return the matches in the next stored page, up to `end`, and the next index to read."""
        blocks = await self._store.read(position, PAGE_ENTRIES)
        self._check_no_install(installs)
        if blocks and blocks[0][0] > position:
            # Either this index has no block, or pruning has overtaken the stream.
            await self._check_retained(position)
        blocks = [(index, data) for index, data in blocks if index <= end]
        if not blocks:
            return (), end + 1
        matches: list[FilterMatch] = []
        for _, data in blocks:
            block = entries.decode_block(data)
            events = entries.decode_events_lazily(block.events)
            by_subscription = subscriptions.find_matches(block.index, block.at_ms, events)
            matches += (
                (subscription.number, matched) for subscription, matched in by_subscription.items()
            )
        return tuple(matches), blocks[-1][0] + 1

    async def _check_not_lost(self, index: int) -> None:
        """Raise `Compacted` if a restore lost the entry before `index`, which the caller has seen."""
        could_be_lost = 1 < index < self._engine.index - JUMP_MIN // 2
        restore = await find_restore_over(self._store, index - 1) if could_be_lost else 0
        if restore > index:
            raise Compacted(index, restore, restored=True)

    async def _check_retained(self, index: int) -> None:
        """Raise `Compacted` if `index` was pruned. The hash chain shows if older blocks existed."""
        lowest = await self._store.read(0, 1)
        if not lowest:
            head = self._engine.index
            if head and index <= head == self._engine.stored_index:
                raise Compacted(index, head + 1)
            return
        if index >= lowest[0][0]:
            return
        if not is_first_block(lowest[0][1]):
            raise Compacted(index, lowest[0][0])


def throttle_seconds(watchers: int) -> float:
    """Return how long a stream pauses after a message, for fairness between watchers.

    A message costs more than an event within it. A few watchers are not throttled; many share
    `MESSAGES_PER_SECOND_MAX`. An idle stream still gets its next event immediately.
    """
    return min(
        THROTTLE_SECONDS_MAX, max(0, watchers - UNTHROTTLED_WATCHERS) / MESSAGES_PER_SECOND_MAX
    )


def _filter_block(block: entries.Block, event_filter: EventFilter) -> Iterable[LoggedEvent]:
    return filter_events(
        block.index, block.at_ms, entries.decode_events_lazily(block.events), event_filter
    )

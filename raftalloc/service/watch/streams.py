"""Stream stored and then live events, in order and exactly once.

A stream reads from the store until it is near the head of the log. It then subscribes, notes the
current head, reads the store up to exactly that index, and continues with the live events buffered
meanwhile. The handover leaves no gaps or duplicates.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.errors import Compacted, Overloaded, ReplicaFailed, Unavailable
from raftalloc.service.watch.subscriptions import Audience, Backlog, Change, Filters, Heard, pick

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Iterable

    from raftalloc.ports import Clock, EventReader
    from raftalloc.service.fsm.engine import Decided, Engine
    from raftalloc.service.watch.subscriptions import EventFilter, Part, Seen

PAGE_ENTRIES: Final = 64
CLOSE_INDICES: Final = 256
"""A stream subscribes to live events once it is within this many indices of the head."""
FEW: Final = 64
MESSAGES_MAX: Final = 250
REST_SECONDS_MAX: Final = 1.0
JUMPED: Final = "this replica caught up from a snapshot; resume on another replica after the last index received"
DELIVERY_FAILED: Final = "event delivery failed; resume the watch after the last index received"
STOPPING: Final = "this replica is stopping"


@dataclass(frozen=True, slots=True)
class Seens:
    """A stream message that completes delivery through `index`. An empty one is a keepalive.

    `filters` counts the filters activated on the stream so far, including dropped ones.
    """

    parts: tuple[Part, ...]
    index: int
    filters: int = 1

    @property
    def events(self) -> tuple[Seen, ...]:
        """All events in the batch. Intended for streams with a single filter."""
        return tuple(seen for _, events in self.parts for seen in events)

    def passed(self) -> list[tuple[Seen, list[int]]]:
        """Return each event once, in order, with the numbers of the filters it matches."""
        found: dict[tuple[int, int], tuple[Seen, list[int]]] = {}
        for number, events in self.parts:
            for seen in events:
                found.setdefault((seen.index, seen.sequence), (seen, []))[1].append(number)
        return [found[place] for place in sorted(found)]


@dataclass(frozen=True, slots=True)
class Page:
    """A page of events. Resume at `next_index`, which is `head_index + 1` on the last page."""

    events: tuple[Seen, ...]
    next_index: int
    head_index: int
    lowest_index: int


@dataclass(frozen=True, slots=True)
class BlockPage:
    """A page of (index, block) pairs. `has_full_history` means that no blocks were pruned."""

    blocks: tuple[tuple[int, bytes], ...]
    next_index: int
    head_index: int
    lowest_index: int
    from_the_first: bool


class Watches:
    """Serves this replica's event streams and paginated event reads."""

    def __init__(
        self,
        *,
        engine: Engine,
        store: EventReader,
        clock: Clock,
        watchers_max: int = 1024,
        buffer_entries: int = 4096,
        life_seconds: float = 5.0,
    ) -> None:
        """Subscribe to the engine. A watcher may fall up to `buffer_entries` entries behind."""
        self._engine = engine
        self._store = store
        self._clock = clock
        self._watchers_max = watchers_max
        self._buffer_entries = buffer_entries
        self._life_seconds = life_seconds
        self._streams: set[Backlog] = set()
        self._audience = Audience()
        self._closed = False
        self._jumps = 0
        self._unsubscribe = engine.observe("watch", self._deliver)
        engine.on_jump(self._jumped)

    @property
    def watchers(self) -> int:
        """Number of open streams."""
        return len(self._streams)

    def watch(self, from_index: int, wanted: EventFilter) -> AsyncGenerator[Seens, None]:
        """Stream events starting at `from_index`, or only new events if it is 0.

        Close the generator when done, for example with `aclosing`.

        Raises:
            Compacted: `from_index` has been pruned; raised before any event is delivered.
            Overloaded: There are too many watchers, or this one reads too slowly.
            ReplicaFailed: The replica is stopping.
        """
        return self.watch_many(from_index, Change([wanted]), None)

    async def watch_many(
        self, from_index: int, first: Change, changes: AsyncIterator[Change] | None
    ) -> AsyncGenerator[Seens, None]:
        """Stream events like `watch`, for several filters.

        Filters in `initial` apply from `from_index`; those in `changes` apply from their arrival.
        """
        self._refuse_closed()
        jumps = self._jumps
        if len(self._streams) >= self._watchers_max:
            raise Overloaded(
                f"the limit of {len(self._streams)} watchers has been reached; close one and try again"
            )
        backlog = Backlog(self._clock, self._buffer_entries)
        filters = Filters(backlog, first)
        self._streams.add(backlog)
        following: asyncio.Task[None] | None = None
        given_at = self._clock.monotonic()
        try:
            position = from_index or self._engine.index + 1
            await self._refuse_compacted(position)
            while position + CLOSE_INDICES < self._engine.stored_index:
                end = self._engine.stored_index
                found, position = await self._stored_page(position, end, filters.audience)
                self._refuse_jumped(jumps)
                if found or self._is_quiet(given_at):
                    yield Seens(found, position - 1, filters.count)
                    given_at = self._clock.monotonic()
            self._refuse_closed()
            stored = filters.audience
            filters.join(self._audience)
            head = self._engine.index
            await self._engine.stored(head)
            while position <= head:
                found, position = await self._stored_page(position, head, stored)
                self._refuse_jumped(jumps)
                if found:
                    yield Seens(found, position - 1, filters.count)
            seens = Seens((), max(head, position - 1), filters.count)
            yield seens
            if changes is not None:
                following = asyncio.create_task(filters.follow(changes, lambda: self._engine.index))
            given_at = self._clock.monotonic()
            while True:
                told = seens.filters
                seens = await self._heard(backlog, position, told)
                if seens.parts or seens.filters > told or self._is_quiet(given_at):
                    yield seens
                    given_at = self._clock.monotonic()
                    await backlog.rest(rest_seconds(len(self._streams)))
        finally:
            if following is not None:
                following.cancel()
            self._streams.remove(backlog)
            filters.leave()
            backlog.close()

    async def read(self, from_index: int, limit: int, wanted: EventFilter) -> Page:
        """Return the matching events of up to `limit` entries. See `read_blocks`."""
        page = await self.blocks(from_index, limit)
        events = tuple(seen for _, data in page.blocks for seen in _of_block(data, wanted))
        return Page(events, page.next_index, page.head_index, page.lowest_index)

    async def blocks(self, from_index: int, limit: int) -> BlockPage:
        """Return up to `limit` raw blocks from `from_index` (0: oldest). Raises `Compacted`."""
        jumps = self._jumps
        await self._refuse_compacted(from_index or 1 << 62)
        head = self._engine.index
        await self._engine.stored(head)
        lowest = await self._store.read(0, 1)
        lowest_index = lowest[0][0] if lowest else 0
        blocks = await self._store.read(from_index or lowest_index, limit)
        self._refuse_jumped(jumps)
        blocks = [(index, data) for index, data in blocks if index <= head]
        last = blocks[-1][0] if blocks else head
        # A short page need not be the last, because pages also have a byte limit.
        more = bool(blocks) and last < head
        is_whole = is_first(lowest[0][1]) if lowest else not head
        return BlockPage(
            tuple(blocks), last + 1 if more else head + 1, head, lowest_index, is_whole
        )

    def close(self) -> None:
        """End every stream with `ReplicaFailed`. Idempotent."""
        if not self._closed:
            self._closed = True
            self._unsubscribe()
            for backlog in self._streams:
                backlog.end(ReplicaFailed(STOPPING))

    def _deliver(self, decided: Decided) -> None:
        try:
            self._audience.tell(decided)
        except Exception:
            # Any stream may have missed events. Clients reconnect and read them from the store.
            for backlog in self._streams:
                backlog.abort(decided.index, Unavailable(DELIVERY_FAILED))
            raise

    async def _heard(self, backlog: Backlog, position: int, filters: int) -> Seens:
        """Wait for live events from `position` on, returning an empty batch on timeout."""
        heard = await backlog.listen(self._life_seconds) or Heard(self._engine.index)
        parts = tuple(part for part in heard.parts if part[1][0].index >= position)
        return Seens(parts, max(heard.index, position - 1), heard.filters or filters)

    def _is_quiet(self, given_at: float) -> bool:
        return self._clock.monotonic() - given_at >= self._life_seconds

    def _refuse_closed(self) -> None:
        if self._closed:
            raise ReplicaFailed(STOPPING)

    def _refuse_jumped(self, jumps: int) -> None:
        """Fail if a snapshot was installed during the read, which may then span a gap."""
        if jumps != self._jumps:
            raise Unavailable(JUMPED)

    def _jumped(self) -> None:
        """End all streams, since they have missed the entries that the snapshot covers."""
        self._jumps += 1
        for backlog in self._streams:
            backlog.end(Unavailable(JUMPED))

    async def _stored_page(
        self, position: int, end: int, audience: Audience
    ) -> tuple[tuple[Part, ...], int]:
        """Return the matches in the next stored page, up to `end`, and the next index to read."""
        blocks = await self._store.read(position, PAGE_ENTRIES)
        blocks = [(index, data) for index, data in blocks if index <= end]
        if not blocks:
            return (), end + 1
        found: list[Part] = []
        for _, data in blocks:
            block = entries.decode_block(data)
            events = entries.decode_events(block.events)
            heard = audience.find(block.index, block.at_ms, events)
            found += ((listener.number, some) for listener, some in heard.items())
        return tuple(found), blocks[-1][0] + 1

    async def _refuse_compacted(self, index: int) -> None:
        """Raise `Compacted` if `index` was pruned. The hash chain shows if older blocks existed."""
        lowest = await self._store.read(0, 1)
        if not lowest:
            head = self._engine.index
            if head and index <= head == self._engine.stored_index:
                raise Compacted(index, head + 1)
            return
        if index >= lowest[0][0]:
            return
        if not is_first(lowest[0][1]):
            raise Compacted(index, lowest[0][0])


def rest_seconds(watchers: int) -> float:
    """Return how long a stream pauses after a message, for fairness between watchers.

    A message costs more than an event within it. A few watchers are not throttled; many share
    `MESSAGES_PER_SECOND_MAX`. An idle stream still gets its next event immediately.
    """
    return min(REST_SECONDS_MAX, max(0, watchers - FEW) / MESSAGES_MAX)


def is_first(data: bytes) -> bool:
    """Return whether a block is the first in the hash chain."""
    block = entries.decode_block(data)
    return block.chain == entries.next_chain(
        entries.CHAIN_START, block.index, block.entry, block.events
    )


def _of_block(data: bytes, wanted: EventFilter) -> Iterable[Seen]:
    block = entries.decode_block(data)
    return pick(block.index, block.at_ms, entries.decode_events(block.events), wanted)

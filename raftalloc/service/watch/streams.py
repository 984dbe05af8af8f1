"""The event log as a stream: first what is stored, then what happens, each event once and in order.

A stream reads the store until it is close to the head; then it begins to listen, remembers the head of that moment,
reads up to exactly there, and goes on with what it heard since. So there is neither a gap nor a double.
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
"""This near to the head a stream begins to listen."""
FEW: Final = 64
MESSAGES_MAX: Final = 250
REST_SECONDS_MAX: Final = 1.0
JUMPED: Final = (
    "this replica was far behind and took its state from another; go on there from the last index"
)
DELIVERY_FAILED: Final = "event delivery failed; resume the watch after the last index received"
STOPPING: Final = "this replica is stopping"


@dataclass(frozen=True, slots=True)
class Seens:
    """Some events; every one up to and including `index` has been given. Without events: a sign of life.

    `filters`: so many of the stream's filters, of all that there ever were, are heard.
    """

    parts: tuple[Part, ...]
    index: int
    filters: int = 1

    @property
    def events(self) -> tuple[Seen, ...]:
        """All of them, where the stream has one filter."""
        return tuple(seen for _, events in self.parts for seen in events)

    def passed(self) -> list[tuple[Seen, list[int]]]:
        """Each once and in order, with the numbers of the filters that it passes."""
        found: dict[tuple[int, int], tuple[Seen, list[int]]] = {}
        for number, events in self.parts:
            for seen in events:
                found.setdefault((seen.index, seen.sequence), (seen, []))[1].append(number)
        return [found[place] for place in sorted(found)]


@dataclass(frozen=True, slots=True)
class Page:
    """A page of events. next_index: where to go on; head_index + 1 at the end."""

    events: tuple[Seen, ...]
    next_index: int
    head_index: int
    lowest_index: int


@dataclass(frozen=True, slots=True)
class BlockPage:
    """A page of blocks, (index, bytes). from_the_first: the lowest of the store is the first there ever was."""

    blocks: tuple[tuple[int, bytes], ...]
    next_index: int
    head_index: int
    lowest_index: int
    from_the_first: bool


class Watches:
    """Every stream and page of events that this replica gives out."""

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
        """`buffer_entries`: how far a reader may fall behind. `life_seconds`: between signs of life."""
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
        """Streams that are open."""
        return len(self._streams)

    def watch(self, from_index: int, wanted: EventFilter) -> AsyncGenerator[Seens, None]:
        """Events from `from_index` on (0: from now on), and then as they happen.

        Raises Compacted at once where the index has left the store, Overloaded when there are too many watchers or this
        one reads too slowly, ReplicaFailed when the replica stops. Close it (`aclosing`) when done.
        """
        return self.watch_many(from_index, Change([wanted]), None)

    async def watch_many(
        self, from_index: int, first: Change, changes: AsyncIterator[Change] | None
    ) -> AsyncGenerator[Seens, None]:
        """The same for several filters: the `first` from that index on, those that come by `changes` from then on."""
        self._refuse_closed()
        jumps = self._jumps
        if len(self._streams) >= self._watchers_max:
            raise Overloaded(
                f"{len(self._streams)} watchers are open, no more are allowed; end one"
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
        """Events of up to `limit` entries from `from_index` on (0: from the lowest). Raises Compacted."""
        page = await self.blocks(from_index, limit)
        events = tuple(seen for _, data in page.blocks for seen in _of_block(data, wanted))
        return Page(events, page.next_index, page.head_index, page.lowest_index)

    async def blocks(self, from_index: int, limit: int) -> BlockPage:
        """Up to `limit` blocks from `from_index` on (0: from the lowest), as they are stored. Raises Compacted."""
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
        # With fewer blocks than asked for there may still be more: a page also ends by its bytes.
        more = bool(blocks) and last < head
        is_whole = is_first(lowest[0][1]) if lowest else not head
        return BlockPage(
            tuple(blocks), last + 1 if more else head + 1, head, lowest_index, is_whole
        )

    def close(self) -> None:
        """End every stream with ReplicaFailed. May be called twice."""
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
        """What was heard from `position` on; without events: nothing that is wanted, for a while."""
        heard = await backlog.listen(self._life_seconds) or Heard(self._engine.index)
        parts = tuple(part for part in heard.parts if part[1][0].index >= position)
        return Seens(parts, max(heard.index, position - 1), heard.filters or filters)

    def _is_quiet(self, given_at: float) -> bool:
        """Whether a sign of life is due."""
        return self._clock.monotonic() - given_at >= self._life_seconds

    def _refuse_closed(self) -> None:
        if self._closed:
            raise ReplicaFailed(STOPPING)

    def _refuse_jumped(self, jumps: int) -> None:
        """What was read since may be without its middle."""
        if jumps != self._jumps:
            raise Unavailable(JUMPED)

    def _jumped(self) -> None:
        """The state was replaced: entries that were never decided here are missing from every stream."""
        self._jumps += 1
        for backlog in self._streams:
            backlog.end(Unavailable(JUMPED))

    async def _stored_page(
        self, position: int, end: int, audience: Audience
    ) -> tuple[tuple[Part, ...], int]:
        """What this audience wants of the next stored blocks up to index `end`, and where to go on."""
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
        """Below the lowest block there may be nothing because nothing ever was: the chain tells."""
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
    """For how long a stream that was given something is given nothing more, so that others get their turn.

    A message costs more than an event in it. So few streams hear of everything at once, and many get MESSAGES_MAX
    a second together: whoever was not spoken to lately still hears at once.
    """
    return min(REST_SECONDS_MAX, max(0, watchers - FEW) / MESSAGES_MAX)


def is_first(data: bytes) -> bool:
    """Whether nothing was ever before this block."""
    block = entries.decode_block(data)
    return block.chain == entries.next_chain(
        entries.CHAIN_START, block.index, block.entry, block.events
    )


def _of_block(data: bytes, wanted: EventFilter) -> Iterable[Seen]:
    block = entries.decode_block(data)
    return pick(block.index, block.at_ms, entries.decode_events(block.events), wanted)

"""Fetch the event blocks that a snapshot install skipped, in the background.

A replica with a gap requests pages of blocks from the leader first, then from the other peers in
turn. Only one chunk of `CHUNK_BYTES` is in flight at a time, to limit the effect on other traffic.
A block is stored only if it extends the hash chain. If no peer can supply the next block, that
range is marked lost and repair continues after it.

Messages:

- `blocks_wanted`: the index range (`after`, `until`] and a byte `offset` into the page.
- `blocks`: `after`, `offset`, the page `size`, a chunk of `data`, and `is_all`, which means that
  the page starts at the requested block or the sender cannot supply earlier ones.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftalloc.core.codec import entries
from raftalloc.service.fsm.event_log import Gap
from raftalloc.service.fsm.indexing import keys_of
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.ports import Clock, Peers, Timer
    from raftalloc.service.fsm.engine import Engine

logger = get_logger(__name__)

PIECE_BYTES: Final = 192 << 10
PAGE_BYTES: Final = 192 << 10
"""Soft page limit: a page ends with the block that reaches this size."""
PAGE_BYTES_MAX: Final = 256 << 20
PAGE_BLOCKS: Final = 512
ANSWER_SECONDS: Final = 2.0
PAUSE_SECONDS: Final = 0.5
"""Delay after a fetch that made no progress."""


class Backfill:
    """Repairs this replica's history gaps and serves blocks to peers."""

    def __init__(
        self, *, engine: Engine, peers: Peers, clock: Clock, piece_bytes: int = PIECE_BYTES
    ) -> None:
        self._piece_bytes = piece_bytes
        self._engine = engine
        self._peers = peers
        self._clock = clock
        self._turn = 0
        self._lacking: set[str] = set()
        self._asked: tuple[str, int, int] | None = None
        self._answer: asyncio.Future[dict[str, Any]] | None = None
        self._giving: dict[str, asyncio.Task[None]] = {}
        self._task: asyncio.Task[None] | None = None
        peers.on_message("blocks_wanted", self._on_wanted)
        peers.on_message("blocks", self._on_blocks)

    def start(self) -> None:
        """Start repairing. The engine must have recovered."""
        self._task = asyncio.create_task(self._run(), name="backfill")

    async def close(self) -> None:
        """Stop repairing and serving. Idempotent."""
        task, self._task = self._task, None
        tasks = [each for each in (task, *self._giving.values()) if each is not None]
        for each in tasks:
            each.cancel()
        if tasks:
            await asyncio.wait(tasks)

    # Serving blocks

    def _on_wanted(self, replica_id: str, message: dict[str, Any]) -> None:
        """Serve one request at a time per peer, dropping any that overlap."""
        if self._task is None or replica_id in self._giving:
            return
        after, until, offset = message["after"], message["until"], message["offset"]
        task = asyncio.create_task(self._give(replica_id, after, until, offset))
        self._giving[replica_id] = task
        task.add_done_callback(lambda ended: self._gave(replica_id, ended))

    def _gave(self, replica_id: str, ended: asyncio.Task[None]) -> None:
        del self._giving[replica_id]
        error = None if ended.cancelled() else ended.exception()
        if error is not None:
            self._engine.fail(error)

    async def _give(self, replica_id: str, after: int, until: int, offset: int) -> None:
        page = await self._page(after, until)
        self._peers.tell(
            replica_id,
            {
                "type": "blocks",
                "after": after,
                "offset": offset,
                "size": len(page),
                "data": page[offset : offset + self._piece_bytes],
                "is_all": self._is_all(after, until),
            },
        )

    def _is_all(self, after: int, until: int) -> bool:
        """Return whether asking this replica again cannot yield more blocks.

        A replica with the same gap could only fill it from a third, which the requester also asks.
        """
        gaps = self._engine.gaps
        return self._engine.stored_index >= until and (gaps.wanted is None or gaps.lacks(after))

    async def _page(self, after: int, until: int) -> bytes:
        """Encode a page as [[index, block], ...]. Repeated calls return the same page."""
        blocks: list[tuple[int, bytes]] = []
        size = 0
        for index, data in await self._engine.history.read(after + 1, PAGE_BLOCKS):
            if index > until:
                break
            blocks.append((index, data))
            size += len(data)
            if size >= PAGE_BYTES:
                break
        packed: bytes = msgpack.packb(blocks)
        return packed

    # Fetching blocks

    async def _run(self) -> None:
        gaps = self._engine.gaps
        try:
            while True:
                gap = gaps.wanted
                if gap is None or not gaps.may_fill:
                    gaps.changed.clear()
                    self._lacking.clear()
                    await gaps.changed.wait()
                elif not self._peers.others or not await self._fetch(gap):
                    await self._clock.sleep(PAUSE_SECONDS)
        except Exception as error:  # noqa: BLE001 - any task error is fatal to the replica
            self._engine.fail(error)

    async def _fetch(self, gap: Gap) -> bool:
        """Fetch the gap's next page from one peer and return whether it made progress."""
        peer = self._next_peer()
        page = bytearray()
        while True:
            answer = await self._ask(peer, gap, len(page))
            if answer is None or answer["size"] > PAGE_BYTES_MAX:
                self._turn += 1
                return False
            page += answer["data"]
            if len(page) >= answer["size"] or not answer["data"]:
                break
        self._turn += 1
        try:
            blocks = [(index, data) for index, data in msgpack.unpackb(page)]
        except (ValueError, TypeError):
            return False
        if await self._take(gap, blocks):
            self._turn -= 1
            self._lacking.clear()
            return True
        if answer["is_all"]:
            self._lacking.add(peer)
        return self._lacking >= set(self._peers.others) and await self._skip(gap, blocks)

    def _next_peer(self) -> str:
        """Choose the leader first, then rotate through the peers."""
        others, leader = self._peers.others, self._peers.leader_id
        if self._turn == 0 and leader in others:
            return leader
        return others[self._turn % len(others)]

    async def _take(self, gap: Gap, blocks: list[tuple[int, bytes]]) -> bool:
        """Store the blocks that extend the hash chain and return whether there were any."""
        chain, above = gap.above_chain, gap.above
        kept: list[tuple[int, bytes, list[str]]] = []
        for index, data in blocks:
            found = _continued(chain, index, data) if index <= gap.below else None
            if found is None:
                break
            chain, above = found.chain, index
            kept.append((index, data, keys_of(entries.decode_events(found.events))))
        if not kept:
            return False
        rest = () if above >= gap.below else (Gap(above, chain, gap.below, gap.below_chain),)
        if above >= gap.below and chain != gap.below_chain:
            logger.error("fetched events do not match the snapshot's hash chain", index=above)
            return False
        await self._engine.gaps.fill(gap, rest, kept)
        if not rest:
            logger.info("repaired gap in event history", lowest_index=self._engine.gaps.floor)
        return True

    async def _skip(self, gap: Gap, blocks: list[tuple[int, bytes]]) -> bool:
        """Mark unavailable blocks as lost and resume from the first surviving block's hash."""
        index, chain = gap.below, gap.below_chain  # If no block survives, the whole gap is lost.
        if blocks:
            try:
                index, chain = blocks[0][0], entries.decode_block(blocks[0][1]).chain
            except (ValueError, TypeError):
                return False
            if not gap.above < index < gap.below:
                return False
        lost = Gap(gap.above, gap.above_chain, index, chain, is_lost=True)
        rest = () if index == gap.below else (Gap(index, chain, gap.below, gap.below_chain),)
        await self._engine.gaps.fill(gap, (lost, *rest), ())
        logger.warning(
            "missing events are not available on any replica", after=gap.above, up_to=index
        )
        self._lacking.clear()
        return True

    async def _ask(self, peer: str, gap: Gap, offset: int) -> dict[str, Any] | None:
        """Request one chunk, returning None on timeout."""
        after, until = gap.above, gap.below
        answer: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        self._asked, self._answer = (peer, after, offset), answer
        wanted = {"type": "blocks_wanted", "after": after, "until": until, "offset": offset}
        self._peers.tell(peer, wanted)
        timer: Timer = self._clock.call_later(ANSWER_SECONDS, lambda: _give_up(answer))
        try:
            return await answer
        except TimeoutError:
            return None
        finally:
            timer.cancel()
            self._asked = self._answer = None

    def _on_blocks(self, replica_id: str, message: dict[str, Any]) -> None:
        is_asked = self._asked == (replica_id, message["after"], message["offset"])
        if is_asked and self._answer is not None and not self._answer.done():
            self._answer.set_result(message)


def _give_up(answer: asyncio.Future[dict[str, Any]]) -> None:
    if not answer.done():
        answer.set_exception(TimeoutError("block request timed out"))


def _continued(chain: bytes, index: object, data: object) -> entries.Block | None:
    """Decode a block, returning None unless it is valid and extends `chain`."""
    if not isinstance(index, int) or not isinstance(data, bytes):
        return None
    try:
        block = entries.decode_block(data)
        expected = entries.next_chain(chain, index, block.entry, block.events)
    except ValueError:
        return None
    return block if block.index == index and block.chain == expected else None

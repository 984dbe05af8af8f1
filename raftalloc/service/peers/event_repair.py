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

import asyncio
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftalloc.core.codec import entries
from raftalloc.service.fsm.event_log import Gap
from raftalloc.service.fsm.indexing import build_index_keys
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.runtime.ports import Clock, Peers, Timer
    from raftalloc.service.fsm.engine import Engine

logger = get_logger(__name__)

CHUNK_BYTES: Final = 192 << 10
PAGE_BYTES: Final = 192 << 10
"""Soft page limit: a page ends with the block that reaches this size."""
PAGE_BYTES_MAX: Final = 256 << 20
PAGE_BLOCKS: Final = 512
RESPONSE_TIMEOUT_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 0.5
"""Delay after a fetch that made no progress."""


class EventRepair:
    """Repairs this replica's history gaps and serves blocks to peers."""

    def __init__(
        self, *, engine: Engine, peers: Peers, clock: Clock, chunk_bytes: int = CHUNK_BYTES
    ) -> None:
        self._chunk_bytes = chunk_bytes
        self._engine = engine
        self._peers = peers
        self._clock = clock
        self._peer_cursor = 0
        self._gap: Gap | None = None
        # Peers that lack the next block of `_gap`, each with its `_resume_point`.
        self._exhausted_peers: dict[str, tuple[int, bytes] | None] = {}
        self._pending_request: tuple[str, int, int] | None = None
        self._response: asyncio.Future[dict[str, Any]] | None = None
        self._send_tasks: dict[str, asyncio.Task[None]] = {}
        self._task: asyncio.Task[None] | None = None
        peers.on_message("blocks_wanted", self._on_request)
        peers.on_message("blocks", self._on_blocks)

    def start(self) -> None:
        """Start repairing. The engine must have recovered."""
        self._task = asyncio.create_task(self._run(), name="backfill")

    async def close(self) -> None:
        """Stop repairing and serving. Idempotent."""
        task = self._task
        self._task = None
        tasks = [running for running in (task, *self._send_tasks.values()) if running is not None]
        for running in tasks:
            running.cancel()
        if tasks:
            await asyncio.wait(tasks)

    # Serving blocks

    def _on_request(self, replica_id: str, message: dict[str, Any]) -> None:
        """Serve one request at a time per peer, dropping any that overlap."""
        if self._task is None or replica_id in self._send_tasks:
            return
        after = message["after"]
        until = message["until"]
        offset = message["offset"]
        task = asyncio.create_task(self._send_chunk(replica_id, after, until, offset))
        self._send_tasks[replica_id] = task
        task.add_done_callback(lambda finished: self._on_sent(replica_id, finished))

    def _on_sent(self, replica_id: str, finished: asyncio.Task[None]) -> None:
        del self._send_tasks[replica_id]
        error = None if finished.cancelled() else finished.exception()
        if error is not None:
            self._engine.fail(error)

    async def _send_chunk(self, replica_id: str, after: int, until: int, offset: int) -> None:
        page = await self._encode_page(after, until)
        self._peers.send_message(
            replica_id,
            {
                "type": "blocks",
                "after": after,
                "offset": offset,
                "size": len(page),
                "data": page[offset : offset + self._chunk_bytes],
                "is_all": self._is_definitive(after, until),
            },
        )

    def _is_definitive(self, after: int, until: int) -> bool:
        """Return whether asking this replica again cannot yield more blocks.

        A replica with the same gap could only fill it from a third, which the requester also asks.
        """
        gaps = self._engine.gaps
        return self._engine.stored_index >= until and (
            gaps.next_to_repair is None or gaps.is_missing_after(after)
        )

    async def _encode_page(self, after: int, until: int) -> bytes:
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
                gap = gaps.next_to_repair
                if gap is None or not gaps.can_repair:
                    gaps.changed.clear()
                    self._exhausted_peers.clear()
                    await gaps.changed.wait()
                elif not self._peers.peer_ids or not await self._fetch(gap):
                    await self._clock.sleep(RETRY_SECONDS)
        except Exception as error:  # noqa: BLE001 - any task error is fatal to the replica
            self._engine.fail(error)

    async def _fetch(self, gap: Gap) -> bool:
        """Fetch the gap's next page from one peer and return whether it made progress."""
        if gap != self._gap:
            self._gap = gap
            self._exhausted_peers.clear()
        peer = self._next_peer()
        page = bytearray()
        while True:
            response = await self._request_chunk(peer, gap, len(page))
            if response is None or response["size"] > PAGE_BYTES_MAX:
                self._peer_cursor += 1
                return False
            page += response["data"]
            if len(page) >= response["size"] or not response["data"]:
                break
        self._peer_cursor += 1
        try:
            blocks = [(index, data) for index, data in msgpack.unpackb(page)]
        except ValueError, TypeError:
            return False
        if await self._store_blocks(gap, blocks):
            self._peer_cursor -= 1
            return True
        if response["is_all"]:
            self._exhausted_peers[peer] = _resume_point(gap, blocks)
        all_exhausted = self._exhausted_peers.keys() >= set(self._peers.peer_ids)
        return all_exhausted and await self._mark_lost(gap)

    def _next_peer(self) -> str:
        """Choose the leader first, then rotate through the peers."""
        others = self._peers.peer_ids
        leader = self._peers.leader_id
        if self._peer_cursor == 0 and leader in others:
            return leader
        return others[self._peer_cursor % len(others)]

    async def _store_blocks(self, gap: Gap, blocks: list[tuple[int, bytes]]) -> bool:
        """Store the blocks that extend the hash chain and return whether there were any."""
        chain = gap.after_chain
        last_index = gap.after
        verified: list[tuple[int, bytes, list[str]]] = []
        for index, data in blocks:
            block = _verify_block(chain, index, data) if index <= gap.until else None
            if block is None:
                break
            chain = block.chain
            last_index = index
            verified.append((index, data, build_index_keys(entries.decode_events(block.events))))
        if not verified:
            return False
        remaining = (
            () if last_index >= gap.until else (Gap(last_index, chain, gap.until, gap.until_chain),)
        )
        if last_index >= gap.until and chain != gap.until_chain:
            logger.error("fetched events do not match the snapshot's hash chain", index=last_index)
            return False
        await self._engine.gaps.fill(gap, remaining, verified)
        if not remaining:
            logger.info("repaired gap in event history", lowest_index=self._engine.gaps.floor)
        return True

    async def _mark_lost(self, gap: Gap) -> bool:
        """Mark unavailable blocks as lost and resume from the oldest block that any peer has."""
        points = [point for point in self._exhausted_peers.values() if point is not None]
        if not points:
            return False
        index, chain = min(points)
        lost = Gap(gap.after, gap.after_chain, index, chain, is_lost=True)
        remaining = () if index == gap.until else (Gap(index, chain, gap.until, gap.until_chain),)
        await self._engine.gaps.fill(gap, (lost, *remaining), ())
        logger.warning(
            "missing events are not available on any replica", after=gap.after, up_to=index
        )
        return True

    async def _request_chunk(self, peer: str, gap: Gap, offset: int) -> dict[str, Any] | None:
        """Request one chunk, returning None on timeout."""
        after = gap.after
        until = gap.until
        response: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        self._pending_request = (peer, after, offset)
        self._response = response
        request = {"type": "blocks_wanted", "after": after, "until": until, "offset": offset}
        self._peers.send_message(peer, request)
        timer: Timer = self._clock.call_later(RESPONSE_TIMEOUT_SECONDS, lambda: _time_out(response))
        try:
            return await response
        except TimeoutError:
            return None
        finally:
            timer.cancel()
            self._pending_request = self._response = None

    def _on_blocks(self, replica_id: str, message: dict[str, Any]) -> None:
        is_expected = self._pending_request == (replica_id, message["after"], message["offset"])
        if is_expected and self._response is not None and not self._response.done():
            self._response.set_result(message)


def _resume_point(gap: Gap, blocks: list[tuple[int, bytes]]) -> tuple[int, bytes] | None:
    """Return the index and hash after which a peer can fill the gap, or None for a bad page."""
    if not blocks or blocks[0][0] == gap.until:
        return gap.until, gap.until_chain
    index, data = blocks[0]
    try:
        return (index, entries.decode_block(data).chain) if gap.after < index < gap.until else None
    except ValueError, TypeError:
        return None


def _time_out(response: asyncio.Future[dict[str, Any]]) -> None:
    if not response.done():
        response.set_exception(TimeoutError("block request timed out"))


def _verify_block(chain: bytes, index: object, data: object) -> entries.Block | None:
    """Decode a block, returning None unless it is valid and extends `chain`."""
    if not isinstance(index, int) or not isinstance(data, bytes):
        return None
    try:
        block = entries.decode_block(data)
        expected = entries.next_chain(chain, index, block.entry, block.events)
    except ValueError:
        return None
    return block if block.index == index and block.chain == expected else None

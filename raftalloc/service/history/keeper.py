"""Supply the snapshots that history needs and the engine did not write, in the background.

- Retention asks for a base where it wants to cut the events. A query worker rebuilds that state.
- Blocks that event repair has fetched have no snapshots. They are copied from the peers.

Nothing here affects allocation, so a failure is logged and tried again.
"""

import asyncio
import mmap
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, cast

import msgpack

from raftalloc.errors import Compacted, DataDirectoryError, RaftallocError, Unavailable
from raftalloc.service.fsm.event_log import extends_chain
from raftalloc.service.fsm.recovery import Manifest
from raftalloc.service.history.transfer import PastStateTransfer, choose_missing
from raftalloc.service.reads.history_extent import (
    HistoryExtent,
    find_history_start,
    find_oldest_state,
)
from raftalloc.service.reads.past_states import LogPosition, ReaderError
from raftalloc.service.reads.rewind import SnapshotPart
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.runtime.ports import Clock, EventStore, Peers
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.fsm.retention import Retention
    from raftalloc.service.reads.past_states import PastStates

POLL_SECONDS: Final = 30.0
RETRY_SECONDS: Final = 1.0
COPY_ATTEMPTS_MAX: Final = 5
"""Attempts to copy from a peer, which may be down or of an earlier release."""

logger = get_logger(__name__)


class HistoryKeeper:
    """Keeps a replica's past states complete, and measures their extent.

    Attributes:
        extent: The result of the last `measure`, which is at most `POLL_SECONDS` old.
        lacks_past_states: Whether the states that a snapshot install skipped are yet to be copied.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        store: EventStore,
        retention: Retention,
        past_states: PastStates,
        peers: Peers,
        clock: Clock,
        cluster_id: str,
    ) -> None:
        """Attach to `retention`. Do this before Raft starts, since any entry may trigger a pass."""
        self.extent = HistoryExtent()
        self.lacks_past_states = False
        self._engine = engine
        self._store = store
        self._retention = retention
        self._past_states = past_states
        self._peers = peers
        self._clock = clock
        self._cluster_id = cluster_id
        self._transfer = PastStateTransfer(
            store=engine.history, past_states=past_states, peers=peers, clock=clock
        )
        self._wanted_base = 0
        self._is_replay_broken = False
        self._copy_attempts: dict[str, int] = {}
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        retention.request_base = self._request_base
        retention.lost_until = lambda: engine.gaps.lost_until
        engine.on_snapshot_install(self._on_snapshot_install)

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="history-keeper")

    async def close(self) -> None:
        """Stop working and serving. Idempotent."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._transfer.close()

    async def measure(self) -> HistoryExtent:
        """Update and return `extent`. A damaged store, which the scrubber reports, has none."""
        try:
            from_index, from_ms = await find_history_start(self._engine.history)
            is_shortened = await self._retention.is_shortened_by_size(self._engine.now_ms)
            self.extent = HistoryExtent(from_index, from_ms, is_shortened)
        except DataDirectoryError, ValueError:
            self.extent = HistoryExtent()
        return self.extent

    def _request_base(self, index: int) -> bool:
        if self._is_replay_broken:
            self._is_replay_broken = False  # This pass deletes the blocks that were the cause.
            return False
        self._wanted_base = index
        self._wake.set()
        return True

    def _on_snapshot_install(self) -> None:
        self._copy_attempts.clear()
        self.lacks_past_states = True
        self._wake.set()

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            try:
                await self.measure()
                await self._build_base()
                await self._copy_from_peers()
            except (RaftallocError, OSError) as error:
                logger.warning("cannot update the past states", why=str(error))
            is_unfinished = self._wanted_base or self._is_repairing or self._peers_to_ask()
            delay = RETRY_SECONDS if is_unfinished else POLL_SECONDS
            timer = self._clock.call_later(delay, self._wake.set)
            try:
                await self._wake.wait()
            finally:
                timer.cancel()

    @property
    def _is_repairing(self) -> bool:
        """Whether a gap still hides older blocks from the query workers."""
        return self._engine.gaps.next_to_repair is not None

    async def _build_base(self) -> None:
        """Write the snapshot that retention has asked for, and let it prune."""
        index = self._wanted_base
        if not index or self._is_repairing:
            return
        read_part = partial(self._past_states.query, LogPosition(index), "snapshot_part")
        try:
            await self._save(await _download(read_part))
        except (Compacted, DataDirectoryError, ReaderError) as error:
            logger.warning("cannot rebuild the oldest state to keep", index=index, why=str(error))
            # `Compacted` may only mean that retention has moved past the index.
            self._is_replay_broken = index >= (await self._store.bounds())[0]
        self._wanted_base = 0
        await self._retention.prune(self._engine.now_ms)

    def _peers_to_ask(self) -> list[str]:
        return [
            peer
            for peer in self._peers.peer_ids
            if self._copy_attempts.get(peer, 0) < COPY_ATTEMPTS_MAX
        ]

    async def _copy_from_peers(self) -> None:
        """Copy from each peer once after a start or a snapshot install, when repair has finished."""
        for peer in self._peers_to_ask():
            if self._is_repairing:
                self.lacks_past_states = True
                return
            attempts = self._copy_attempts.get(peer, 0)
            # Set first, because a snapshot install may clear the attempts during the copy.
            self._copy_attempts[peer] = COPY_ATTEMPTS_MAX
            try:
                await self._copy_from(peer)
                self.lacks_past_states = peer not in self._copy_attempts
            except (Unavailable, DataDirectoryError, ValueError, TypeError) as error:
                logger.debug("cannot copy past states", replica=peer, why=str(error))
                self._copy_attempts[peer] = attempts + 1
        if not self._peers_to_ask():
            self.lacks_past_states = False

    async def _copy_from(self, peer: str) -> None:
        history = self._engine.history
        own = await history.snapshots()
        if not own:
            return
        if await find_oldest_state(history) == 0:
            own.append(0)
        offered = await self._transfer.list_snapshots(peer)
        # Of the states before the oldest block, only the last can be its base.
        lowest, _ = await history.bounds()
        usable = [index for index in offered if index >= lowest]
        earlier = [index for index in offered if index < lowest]
        if earlier and min(own) >= lowest:
            usable.append(max(earlier))
        for index in choose_missing(own, usable):
            whole = await _download(partial(self._transfer.read_part, peer, index))
            if whole.log_index == index and await self._connect(whole):
                await self._save(whole)

    async def _connect(self, whole: SnapshotPart) -> bool:
        """Return whether this replica's blocks continue a peer's state, fetching any it can verify."""
        if await self._engine.gaps.reopen(whole.log_index, whole.chain):
            while self._is_repairing:
                await self._clock.sleep(RETRY_SECONDS)
        following = await self._engine.history.read(whole.log_index + 1, 1)
        return any(extends_chain(whole.chain, data) for _, data in following)

    async def _save(self, whole: SnapshotPart) -> None:
        manifest = Manifest.create(
            cluster_id=self._cluster_id,
            index=whole.log_index,
            chain=whole.chain,
            state_digest=whole.state_digest,
        )
        await self._store.save_snapshot(whole.log_index, whole.data, manifest.encode())


async def _download(read_part: Callable[[int], Awaitable[bytes]]) -> SnapshotPart:
    """Join the encoded parts that `read_part(offset)` returns. Raises `DataDirectoryError`."""
    first = part = SnapshotPart(*msgpack.unpackb(await read_part(0)))
    # Unlike a bytearray, a mapping is not zeroed up front, which would stall the event loop.
    state = memoryview(mmap.mmap(-1, first.total_bytes, mmap.MAP_PRIVATE))
    digest, size = blake2b(digest_size=32), 0
    while True:
        state[size : size + len(part.data)] = part.data
        digest.update(part.data)
        size += len(part.data)
        if size >= first.total_bytes or not part.data:
            break
        part = SnapshotPart(*msgpack.unpackb(await read_part(size)))
    if digest.hexdigest() != first.state_digest:
        raise DataDirectoryError(f"the state at index {first.log_index} does not match its digest")
    return first._replace(data=cast("bytes", state))

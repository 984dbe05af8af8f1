"""Read-only access to a recorded log, in a data directory or a running cluster."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

from raftalloc.api.v1 import admin_pb2, events_pb2
from raftalloc.core.codec import entries
from raftalloc.core.state.root import State
from raftalloc.errors import Compacted, InvalidRequest
from raftalloc.runtime.system import SystemDisk
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring
from raftalloc.service.fsm.retention import first_index_since
from raftalloc.service.reads.rewind import MissingBlocks, StateCursor
from raftalloc.storage.directory import DirectoryIdentity, read_identity, select_key
from raftalloc.storage.rocks import RocksStore
from raftalloc.storage.snapshots import SnapshotStore

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.client.client import Client

PAGE_BLOCKS: Final = 256
INDEX_MAX: Final = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class StartingPoint:
    """A starting state and the chain hash at its index."""

    state: State
    chain: bytes


class LogSource(Protocol):
    """Provides a past state and the blocks that follow it."""

    async def start(self, index: int, time_ms: int) -> StartingPoint:
        """Return the state at `index` or as of `time_ms`; the oldest state if both are 0."""

    def blocks(self, after_index: int) -> AsyncIterator[entries.Block]:
        """Yield every block after an index, in order."""

    async def close(self) -> None:
        """Release the source's resources."""


class DirectorySource:
    """Reads a replica's data directory, preferably that of a stopped replica or a copy."""

    def __init__(self, path: str, keyring: Keyring = NO_ENCRYPTION) -> None:
        """Open the event store. Raise InvalidRequest if absent, DataDirectoryError if corrupt."""
        disk = SystemDisk()
        events = f"{path}/events"
        if not disk.list(f"{events}/db"):
            raise InvalidRequest(
                "directory", f"{path} contains no event store", "use a replica's data directory"
            )
        identity = read_identity(disk, path) or DirectoryIdentity("", "")
        keyring = select_key(path, identity, keyring)
        self._snapshots = SnapshotStore(disk, f"{events}/snapshots", keyring)
        self._store = RocksStore(
            disk, events, read_only=True, keyring=keyring, cluster_id=identity.cluster_id
        )

    async def end_ms(self) -> int:
        """Return the last entry's time, which serves as "now" for relative times."""
        _, head = await self._store.bounds()
        last = await self._store.read(head, 1)
        return entries.decode_block(last[0][1]).at_ms if last else 0

    async def start(self, index: int, time_ms: int) -> StartingPoint:
        """Rebuild the starting state from a snapshot and the blocks after it."""
        _, head = await self._store.bounds()
        if index > head:
            raise InvalidRequest(
                "since", f"{index} is beyond the last index, {head}", "use an earlier index"
            )
        if time_ms:
            index = max(0, await first_index_since(self._store, time_ms + 1) - 1)
        elif not index:
            index = (
                0 if await self._has_first_block() else min(self._snapshots.indices(), default=0)
            )
        rewound = StateCursor(self._snapshots)
        reached = rewound.rewind(index)
        try:
            while reached < index:
                page = await self._store.read(reached + 1, PAGE_BLOCKS)
                if not page:
                    break
                rewound.fold(page, index)
                reached = page[-1][0]
            if not index and not await self._has_first_block():
                raise MissingBlocks(0)
            if 0 < time_ms < rewound.state.now_ms:  # The time is before the oldest state.
                raise MissingBlocks(index)
        except MissingBlocks as missing:
            lowest = min(self._snapshots.indices(), default=head)
            raise Compacted(index, lowest) from missing
        return StartingPoint(rewound.state, rewound.chain)

    async def blocks(self, after_index: int) -> AsyncIterator[entries.Block]:
        """Yield the blocks after an index, reading one page at a time."""
        position = after_index + 1
        while page := await self._store.read(position, PAGE_BLOCKS):
            for _, data in page:
                yield entries.decode_block(data)
            position = page[-1][0] + 1

    async def close(self) -> None:
        """Close the event store."""
        await self._store.close()

    async def _has_first_block(self) -> bool:
        """Return whether the store still holds the log's first block."""
        lowest = await self._store.read(0, 1)
        if not lowest:
            return True
        block = entries.decode_block(lowest[0][1])
        first = entries.next_chain(entries.CHAIN_START, block.index, block.entry, block.events)
        return block.chain == first


class ClusterSource:
    """Reads the log that a replica of a running cluster has stored."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def start(self, index: int, time_ms: int) -> StartingPoint:
        """Return the genesis state, or download a past state that a replica rebuilds."""
        if index or time_ms:
            return await self._download_state(index, time_ms)
        page = await self._client.events.read_blocks(events_pb2.ReadBlocksRequest(page_size=1))
        if page.from_the_first:
            return StartingPoint(State.genesis(), entries.CHAIN_START)
        try:
            return await self._download_state(max(1, page.lowest_index - 1), 0)
        except Compacted as compacted:
            # No snapshot precedes the oldest events, so start at the oldest snapshot.
            return await self._download_state(compacted.lowest_index, 0)

    async def _download_state(self, index: int, time_ms: int) -> StartingPoint:
        request = admin_pb2.ReadStateRequest(at_index=index, at_time_ms=time_ms)
        parts: list[bytes] = []
        while True:
            response = await self._client.admin.read_state(request)
            parts.append(response.part)
            request = admin_pb2.ReadStateRequest(
                at_index=response.index, offset=request.offset + len(response.part)
            )
            if request.offset >= response.total_bytes:
                break
        if not response.index:
            return StartingPoint(State.genesis(), entries.CHAIN_START)
        return StartingPoint(
            entries.decode_state(b"".join(parts)), bytes.fromhex(response.chain_digest)
        )

    async def blocks(self, after_index: int) -> AsyncIterator[entries.Block]:
        """Yield blocks up to the head index reported with the first page."""
        position = after_index + 1
        head = INDEX_MAX
        while position <= head:
            request = events_pb2.ReadBlocksRequest(from_index=position, page_size=PAGE_BLOCKS)
            page = await self._client.events.read_blocks(request)
            head = min(head, page.head_index)
            for stored in page.blocks:
                if stored.index <= head:
                    yield entries.decode_block(stored.block)
            position = page.next_index

    async def close(self) -> None:
        """Do nothing: the caller owns the client."""

"""Copies the event log into the history, and compares each replica's stored log with the copy."""

import asyncio
import contextlib
import itertools
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import events_pb2
from raftalloc.core.codec import entries
from raftalloc.errors import Compacted
from tools.chaos.calls import EXPECTED

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.cli.local_cluster import LocalCluster
    from tools.chaos.history import History

FOLLOW_SECONDS: Final = 2.0
_PAGE_SECONDS: Final = 10.0
_READ_BLOCKS: Final = "/raftalloc.api.v1.Events/ReadBlocks"


class LogCopy:
    """A copy without gaps: each block must extend the hash chain. `index` is that of the last block."""

    def __init__(self, cluster: LocalCluster, history: History) -> None:
        """Start with an empty copy."""
        self.index = 0
        self._chain = entries.CHAIN_START
        self._cluster = cluster
        self._history = history

    async def follow(self) -> None:
        """Copy blocks before retention deletes them, until cancelled."""
        for replica in itertools.cycle(self._cluster.replica_ids):
            await self.extend(replica)
            await asyncio.sleep(FOLLOW_SECONDS)

    async def extend(self, replica: str) -> None:
        """Copy new blocks from one replica, up to its first gap or failure."""
        with contextlib.suppress(*EXPECTED, Compacted):
            async for data in self._read(replica, self.index + 1):
                block = entries.decode_block(data)
                chain = entries.next_chain(self._chain, block.index, block.entry, block.events)
                if chain != block.chain:
                    return
                self._history.add("blocks", block.index, data)
                self.index, self._chain = block.index, chain

    async def compare(self, replica: str, *, is_pruned: bool) -> str:
        """Describe the first difference between a replica's log and the copy, or return an empty string."""
        previous = None if is_pruned else 0
        async for data in self._read(replica, 0):
            index = entries.decode_block(data).index
            if index > self.index:
                break
            after = index - 1 if previous is None else previous
            expected_index, expected = self._history.query(
                "SELECT * FROM blocks WHERE log_index > ? LIMIT 1", after
            ).fetchone()
            if data != expected:
                return f"block {expected_index} {'differs' if index == expected_index else 'is missing'}"
            previous = index
        return "" if previous == self.index else f"the log ends at {previous}, not {self.index}"

    async def _read(self, replica: str, index: int) -> AsyncIterator[bytes]:
        while True:
            request = events_pb2.ReadBlocksRequest(from_index=index, page_size=500)
            page, _ = await self._cluster.transport(replica).unary(
                _READ_BLOCKS, request, events_pb2.ReadBlocksResponse, timeout=_PAGE_SECONDS
            )
            for block in page.blocks:
                yield block.block
            if page.next_index > page.head_index or page.next_index <= index:
                return
            index = page.next_index

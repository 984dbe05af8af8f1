"""List the live allocations in columns, and build messages only for the nodes that a caller reads."""

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.batching.columns import allocation_decoder, expand_column

if TYPE_CHECKING:
    from raftalloc.client.batching.columns import AllocationDecoder
    from raftalloc.client.client import Client

PAGE_ROWS: Final = 5_000
"""Keeps a page below the client's message limit, even if every row has the most labels."""


class LiveAllocations:
    """The live allocations at one log index.

    Attributes:
        agent_types: The agent types that hold any.
        migrating: Those that have a replacement.
    """

    def __init__(self) -> None:
        self.agent_types: set[str] = set()
        self.migrating: list[types_pb2.Allocation] = []
        self._rows: dict[str, list[tuple[AllocationDecoder, int]]] = defaultdict(list)

    def add_page(self, columns: allocator_pb2.AllocationColumns) -> None:
        decode = allocation_decoder(columns)
        texts = ("", *columns.texts)
        node_ids = [texts[each] for each in expand_column(columns, "node_id")]
        agent_types = [texts[each] for each in expand_column(columns, "agent_type")]
        for other in columns.others:
            node_ids[other.row] = other.allocation.node_id
            agent_types[other.row] = other.allocation.agent_type
            if other.allocation.replacement_id:
                self.migrating.append(other.allocation)
        self.agent_types.update(agent_types)
        for row, node_id in enumerate(node_ids):
            self._rows[node_id].append((decode, row))

    def on_node(self, node_id: str) -> list[types_pb2.Allocation]:
        """Build the allocations that run on a node."""
        return list(filter(None, (decode(row) for decode, row in self._rows[node_id])))


async def list_live(client: Client, index: int) -> LiveAllocations:
    """Read the allocations that were live at a log index."""
    live = LiveAllocations()
    request = allocator_pb2.ListRequest(
        at_index=index, state=types_pb2.Allocation.STATE_LIVE, in_columns=True, page_size=PAGE_ROWS
    )
    while True:
        response = await client.allocator.list(request)
        live.add_page(response.columns)
        if not response.next_page_after:
            return live
        request.page_after = response.next_page_after

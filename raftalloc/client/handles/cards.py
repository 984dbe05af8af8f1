"""Look up the physical cards of granted GPUs. An allocation itself has only device numbers."""

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from raftalloc.api.gpu_cards import GpuCard, list_cards
from raftalloc.api.v1 import fleet_pb2
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from raftalloc.api.v1 import types_pb2
    from raftalloc.client.client import Client

Cards = tuple[GpuCard, ...] | RaftallocError
"""A node's cards by device number, or the error that prevented reading them."""

_READS_MAX: Final = 8

_log = logging.getLogger(__name__)


class CardReader:
    """Reads nodes. Concurrent grants share a read, but none is kept: a node can offer other cards later."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._reads: dict[str, asyncio.Task[Cards]] = {}
        self._slots = asyncio.Semaphore(_READS_MAX)

    async def read(self, allocation: types_pb2.Allocation) -> Cards:
        """Return the cards of an allocation's node, and warn if it was given a busy one."""
        node_id = allocation.node_id
        if node_id not in self._reads:
            self._reads[node_id] = asyncio.create_task(self._read_node(node_id))
        cards = await asyncio.shield(self._reads[node_id])
        if isinstance(cards, RaftallocError):
            return cards
        granted = [card for number, card in enumerate(cards) if number in allocation.devices]
        if busy := [card.index for card in granted if card.busy]:
            _log.warning(
                "allocation %d has GPU %s of node %s, which a process without an allocation is using",
                allocation.id,
                ",".join(busy),
                node_id,
            )
        return cards

    async def _read_node(self, node_id: str) -> Cards:
        try:
            async with self._slots:
                request = fleet_pb2.ListNodesRequest(node_id=node_id)
                response = await self._client.fleet.list_nodes(request)
        except RaftallocError as error:
            return error
        finally:
            del self._reads[node_id]
        return list_cards(response.nodes[0]) if response.nodes else ()

"""Name the physical cards in a listing. Allocations have only device numbers."""

from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

from raftalloc.api.gpu_cards import list_cards
from raftalloc.api.v1 import fleet_pb2
from raftalloc.errors import Forbidden, Rejected

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.api.v1 import types_pb2
    from raftalloc.client.client import Client

CardNames = dict[tuple[str, int], str]
"""The number that nvidia-smi shows, by node ID and device number."""

_SINGLE_READS_MAX: Final = 16
"""For more nodes, page through the fleet until all are found."""
_PAST_READS_MAX: Final = 4
"""The same for a past state, whose reads count against a principal's limit on calls."""


async def read_card_names(
    client: Client, allocations: Iterable[types_pb2.Allocation], *, at_index: int, at_time_ms: int
) -> CardNames:
    """Read the cards of the allocations' nodes, except those that are gone or hidden from the caller."""
    missing = {allocation.node_id for allocation in allocations if allocation.devices}
    names: CardNames = {}
    reads_max = _PAST_READS_MAX if at_index or at_time_ms else _SINGLE_READS_MAX
    for node_id in sorted(missing) if len(missing) <= reads_max else ("",):
        request = fleet_pb2.ListNodesRequest(
            node_id=node_id, at_index=at_index, at_time_ms=at_time_ms
        )
        with suppress(Forbidden, Rejected):
            async with aclosing(client.fleet.list_all_nodes(request)) as nodes:
                async for node in nodes:
                    for device, card in enumerate(list_cards(node)):
                        names[node.node_id, device] = card.index
                    missing.discard(node.node_id)
                    if not missing:
                        break
    return names


def format_cards(allocation: types_pb2.Allocation, names: CardNames) -> str:
    """Format an allocation's cards, such as `2,3`. An unknown one is `?`."""
    return (
        ",".join(names.get((allocation.node_id, each), "?") for each in allocation.devices) or "-"
    )

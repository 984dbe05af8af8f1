"""Name the physical cards in a listing. Allocations have only device numbers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.gpu_cards import list_cards

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.api.v1 import fleet_pb2, types_pb2

CardNames = dict[tuple[str, int], str]
"""The number that nvidia-smi shows, by node ID and device number."""


def name_cards(nodes: Iterable[fleet_pb2.Node]) -> CardNames:
    """Return the names of all the cards of some nodes."""
    return {
        (node.node_id, device): card.index
        for node in nodes
        for device, card in enumerate(list_cards(node))
    }


def format_cards(allocation: types_pb2.Allocation, names: CardNames) -> str:
    """Format an allocation's cards, such as `2,3`. An unknown one is `?`."""
    return (
        ",".join(names.get((allocation.node_id, each), "?") for each in allocation.devices) or "-"
    )

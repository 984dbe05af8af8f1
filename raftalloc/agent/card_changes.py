"""Say which cards a machine's registration has added or removed, and why."""

import os
from typing import TYPE_CHECKING

from raftalloc.api.gpu_cards import list_cards

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.api.v1.fleet_pb2 import RegisterNodeResponse


def describe_card_changes(response: RegisterNodeResponse) -> Iterator[str]:
    node_id = response.node.node_id
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    value = "not set" if visible is None else repr(visible)
    reason = f"it offers the driver's cards that CUDA_VISIBLE_DEVICES allows, which is {value} here"
    if removed := response.removed_cards:
        yield f"node {node_id} no longer offers GPU {', '.join(removed)}: {reason}"
    if added := response.added_cards:
        kept = (card for card in list_cards(response.node) if card.index not in added)
        # CUDA accepts no number for a MIG instance.
        names = ",".join(card.index if card.index.isdecimal() else card.uuid for card in kept)
        remedy = f"to keep them back, register again with CUDA_VISIBLE_DEVICES={names}"
        yield f"node {node_id} now offers GPU {', '.join(added)}: {reason}; {remedy}"

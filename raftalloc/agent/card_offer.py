"""Keep the cards of a node from `up --register`, which has no agent, in line with the driver."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftalloc.agent.devices import gpu_attributes, select_usable
from raftalloc.agent.machine import Machine
from raftalloc.agent.registration import build_report, find_node
from raftalloc.api.machine_identity import card_uuids
from raftalloc.api.v1 import fleet_pb2

if TYPE_CHECKING:
    from raftalloc.agent.devices import Gpu
    from raftalloc.client.client import Client


@dataclass(slots=True)
class CardOffer:
    """A registered node.

    Attributes:
        visible: `CUDA_VISIBLE_DEVICES` at the registration. The cards that it hid stay withheld.
    """

    node_id: str
    visible: str | None
    _accepted: set[str] | None = field(default=None, init=False)

    async def update(self, client: Client, gpus: list[Gpu]) -> None:
        """Offer the driver's cards if they differ from the node's. Its other values stay."""
        usable = select_usable(gpus, self.visible)
        uuids = {gpu.uuid for gpu in usable}
        node = await find_node(client, self.node_id)
        if node is None or not (node.static and node.HasField("discovered")):
            return
        old = node.discovered
        # The cluster ignores the report once an agent has made one, so it is not repeated.
        if uuids in (card_uuids(old.attributes), self._accepted):
            return
        others = {key: each for key, each in old.attributes.items() if not key.startswith("gpu.")}
        models = tuple(gpu.model for gpu in usable)
        machine = Machine(self.node_id, old.capacity, models, others | gpu_attributes(usable))
        request = build_report(machine, fleet_pb2.NodeMerge.SOURCE_PROGRAM)
        request.static = True
        response = await client.fleet.register_node(request)
        # A note names a card that stays only while it is allocated.
        self._accepted = None if response.notes else uuids

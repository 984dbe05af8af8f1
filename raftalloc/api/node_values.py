"""Convert between node messages and the layers of `core.model.fleet.node_layers`."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import fleet_pb2
from raftalloc.core.model.commands import MergeNode
from raftalloc.core.model.fleet import node_layers
from raftalloc.core.model.fleet.node_layers import to_pairs
from raftalloc.core.model.quantities import GPU

if TYPE_CHECKING:
    from collections.abc import Mapping

SOURCES: Final = {
    fleet_pb2.NodeMerge.SOURCE_OPERATOR: node_layers.OPERATOR,
    fleet_pb2.NodeMerge.SOURCE_PROGRAM: node_layers.PROGRAM,
    fleet_pb2.NodeMerge.SOURCE_AGENT: node_layers.AGENT,
    fleet_pb2.NodeMerge.SOURCE_KUBERNETES: node_layers.KUBERNETES,
}


def to_layer(
    message: fleet_pb2.Node | fleet_pb2.NodeValues | fleet_pb2.RegisterNodeRequest,
) -> dict[str, str]:
    """Return a message's capacity, devices, attributes and taints."""
    return node_layers.flatten(
        [each if isinstance(each, str) else each.model for each in message.devices],
        capacity=message.capacity.items(),
        attributes=message.attributes.items(),
        taints=message.taints.items(),
        soft_taints=message.soft_taints.items(),
    )


def from_layer(values: Mapping[str, str]) -> fleet_pb2.NodeValues:
    node = node_layers.build_node("", values, provider=False)
    return fleet_pb2.NodeValues(
        capacity={kind: amount for kind, amount in node.capacity if kind != GPU},
        devices=node.devices,
        attributes=dict(node.attributes),
        taints=dict(node.taints),
        soft_taints=dict(node.soft_taints),
    )


def to_merge_command(request: fleet_pb2.RegisterNodeRequest) -> MergeNode:
    """Convert a request that has `merge`, without validating it."""
    merge = request.merge
    values = to_layer(request)
    if request.static or merge.heartbeat:
        values[node_layers.STATIC] = "true" if request.static else "false"
    return MergeNode(
        node_id=request.node_id,
        provider=request.provider,
        source=SOURCES[merge.source],
        values=to_pairs(values),
        discovered=to_pairs(to_layer(merge.discovered)),
        previous=to_pairs(to_layer(merge.previous)),
        replaced=tuple(merge.replaced),
        unset=tuple(merge.unset),
    )

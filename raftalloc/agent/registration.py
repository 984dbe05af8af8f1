"""Register a node without erasing the values that others have set."""

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from raftalloc.agent.card_changes import describe_card_changes
from raftalloc.agent.machine import discover
from raftalloc.agent.threads import in_daemon_thread
from raftalloc.api.machine_identity import is_same_machine
from raftalloc.api.node_values import to_merge_command
from raftalloc.api.v1 import access_pb2, fleet_pb2
from raftalloc.core.model import rejections
from raftalloc.core.model.cluster.access import VIEW
from raftalloc.core.model.fleet import node_layers
from raftalloc.core.model.quantities import GPU
from raftalloc.errors import Forbidden, InvalidRequest, Rejected

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.agent.machine import Machine
    from raftalloc.client.client import Client

_log = logging.getLogger(__name__)


def build_report(
    machine: Machine,
    source: fleet_pb2.NodeMerge.Source.ValueType,
    node_id: str = "",
    attributes: Mapping[str, str] | None = None,
    capacity: Mapping[str, int] | None = None,
) -> fleet_pb2.RegisterNodeRequest:
    """Build a discovery report. The optional arguments override discovered values."""
    discovered = fleet_pb2.NodeValues(
        capacity=machine.capacity, devices=machine.devices, attributes=machine.attributes
    )
    return fleet_pb2.RegisterNodeRequest(
        node_id=node_id or machine.name,
        capacity=capacity,
        attributes=attributes,
        merge=fleet_pb2.NodeMerge(source=source, discovered=discovered),
    )


async def register_this_machine(client: Client) -> str:
    """Register this machine as a node that sends no heartbeats, and return its ID."""
    request = build_report(await in_daemon_thread(discover), fleet_pb2.NodeMerge.SOURCE_PROGRAM)
    request.static = True
    response = await client.fleet.register_node(request)
    for note in (*describe_card_changes(response), *response.notes, *response.budget_warnings):
        _log.warning("%s", note)
    return response.node.node_id


async def report_as_program(
    client: Client, request: fleet_pb2.RegisterNodeRequest
) -> fleet_pb2.RegisterNodeResponse:
    """Send a program's report. If it may not, return its machine's node without a heartbeat timeout."""
    try:
        return await client.fleet.register_node(request)
    except Forbidden:
        with suppress(Forbidden):
            async for node in client.fleet.list_all_nodes():
                if is_same_machine(request.merge.discovered.attributes, node.attributes):
                    return fleet_pb2.RegisterNodeResponse(node=node)
        raise


async def may_view(client: Client) -> bool:
    """Return whether the caller may read nodes. A node's own role may not, and trying would record a denial."""
    return (await client.access.can_i(access_pb2.CanIRequest(permission=VIEW))).allowed


async def find_node(client: Client, node_id: str) -> fleet_pb2.Node | None:
    try:
        response = await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(node_id=node_id))
    except Rejected as error:
        if error.code != rejections.UNKNOWN_NODE:
            raise
        return None
    return response.nodes[0] if response.nodes else None


def merge_locally(request: fleet_pb2.RegisterNodeRequest) -> fleet_pb2.RegisterNodeRequest:
    """Return the plain registration that `request` amounts to for a new node."""
    node = node_layers.merge(None, to_merge_command(request))
    if isinstance(node, rejections.Rejection):
        raise InvalidRequest(node.field, rejections.describe(node), rejections.suggest_remedy(node))
    return fleet_pb2.RegisterNodeRequest(
        node_id=node.node_id,
        provider=node.provider,
        capacity={kind: amount for kind, amount in node.capacity if kind != GPU},
        devices=node.devices,
        attributes=dict(node.attributes),
        static=node.static,
        taints=dict(node.taints),
        soft_taints=dict(node.soft_taints),
    )

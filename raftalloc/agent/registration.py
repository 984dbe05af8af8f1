"""Register a node without erasing the values that others have set."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.agent.machine import discover
from raftalloc.api.machine_identity import HOSTNAME, is_same_machine
from raftalloc.api.node_values import to_layer, to_merge_command
from raftalloc.api.v1 import access_pb2, fleet_pb2
from raftalloc.core.model import rejections
from raftalloc.core.model.cluster.access import VIEW
from raftalloc.core.model.fleet import node_layers
from raftalloc.core.model.quantities import GPU
from raftalloc.core.model.rules import RULES_6
from raftalloc.errors import Forbidden, InvalidRequest, Rejected

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.agent.machine import Machine
    from raftalloc.client.client import Client

_MERGE_FIELD: Final = f"field {fleet_pb2.RegisterNodeRequest.MERGE_FIELD_NUMBER}"
"""The field of the error with which a server before 0.3.0 rejects `merge`."""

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
    request = build_report(discover(), fleet_pb2.NodeMerge.SOURCE_PROGRAM)
    request.static = True
    response = await merge_node(client, request)
    for note in response.notes:
        _log.warning("%s", note)
    return response.node.node_id


async def report_as_program(
    client: Client, request: fleet_pb2.RegisterNodeRequest
) -> fleet_pb2.RegisterNodeResponse:
    """Send a program's report. If it may not, return its machine's node without a heartbeat timeout."""
    if await may_view(client):
        request = await _repeat_registered_report(client, request)
    try:
        return await merge_node(client, request)
    except Forbidden:
        with suppress(Forbidden):
            async for node in client.fleet.list_all_nodes():
                if is_same_machine(request.merge.discovered.attributes, node.attributes):
                    return fleet_pb2.RegisterNodeResponse(node=node)
        raise


async def _repeat_registered_report(
    client: Client, request: fleet_pb2.RegisterNodeRequest
) -> fleet_pb2.RegisterNodeRequest:
    """Protect a static or busy node on a server before 0.6.0, where the latest report wins."""
    machine = request.merge.discovered.attributes
    node = await find_node(client, request.node_id)
    if node is None and machine.get(HOSTNAME, request.node_id) != request.node_id:
        node = await find_node(client, machine[HOSTNAME])
    if node is None or not is_same_machine(machine, node.discovered.attributes):
        return request
    is_at_risk = node.static or node.used.get(GPU) or node.node_id != request.node_id
    if not is_at_risk or (await client.admin.status()).rules_version >= RULES_6:
        return request
    merge = fleet_pb2.NodeMerge(source=request.merge.source, discovered=node.discovered)
    return fleet_pb2.RegisterNodeRequest(
        node_id=node.node_id, attributes=request.attributes, merge=merge
    )


async def merge_node(
    client: Client, request: fleet_pb2.RegisterNodeRequest
) -> fleet_pb2.RegisterNodeResponse:
    """Send a request that has `merge`. For an older server, read the node and merge it here."""
    try:
        return await client.fleet.register_node(request)
    except InvalidRequest as error:
        if error.field != _MERGE_FIELD:
            raise
    if request.merge.unset:
        raise InvalidRequest("unset", "needs raftalloc 0.3.0", "upgrade the cluster")
    try:
        existing = await find_node(client, request.node_id)
    except Forbidden:  # A node's own role may not read.
        existing = None
    return await client.fleet.register_node(merge_locally(request, existing))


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


def merge_locally(
    request: fleet_pb2.RegisterNodeRequest, existing: fleet_pb2.Node | None = None
) -> fleet_pb2.RegisterNodeRequest:
    """Return the plain registration that results from merging `request` into `existing`."""
    before = None
    if existing is not None:
        before = node_layers.build_node("", to_layer(existing), provider=existing.provider)
        before = replace(before, static=existing.static)
    node = node_layers.merge(before, to_merge_command(request))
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

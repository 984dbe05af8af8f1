"""What `node register` says of a node, and what it leaves as it is."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import fleet_pb2
from raftalloc.cli import arguments
from raftalloc.core.model.quantities import GPU, scale_of
from raftalloc.errors import InvalidRequest, Rejected

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftalloc.client.client import Client

NONE: Final = ["none"]
"""What takes GPUs, attributes or taints away."""
_TABLES: Final = ("attributes", "taints", "soft_taints")


def capacity_of(words: Sequence[str], devices: Sequence[str]) -> dict[str, int]:
    """`cpu=16 memory=64` -> canonical units. GPUs are told by their models. Raises InvalidRequest."""
    found = arguments.resources(words, field="capacity", zero=True) if words else {}
    gpus = found.get(GPU)
    if gpus is not None and not (devices and gpus == len(devices) * scale_of(GPU)):
        count = max(1, gpus // scale_of(GPU))
        remedy = f"leave gpu= out and name their model: --gpu A100:{count}"
        raise InvalidRequest("gpu", "a node has GPUs of some model", remedy)
    return found


async def register(
    client: Client, request: fleet_pb2.RegisterNodeRequest, named: Collection[str]
) -> fleet_pb2.RegisterNodeResponse:
    """Register a node; of one that is known, what is not among `named` (fields of the request) stays as it is."""
    known = await _known(client, request.node_id)
    if known is not None and request.provider and not known.provider:
        raise InvalidRequest("node_id", f"{known.node_id} is a node", "name the provider otherwise")
    if known is not None:
        _keep(request, known, named)
    elif not (request.capacity or request.devices):
        problem, remedy = "a new node has nothing", "say what it has: cpu=16 memory=64"
        raise InvalidRequest("KIND=AMOUNT", problem, remedy)
    try:
        return await client.fleet.register_node(request)
    except Rejected as error:
        if error.code != "WRONG_SCOPE" or known is not None:
            raise
        remedy = f"{'leave out' if request.provider else 'add'} --provider: {error.remedy}"
        raise Rejected(error.code, error.message, field=error.field, remedy=remedy) from error


async def _known(client: Client, node_id: str) -> fleet_pb2.Node | None:
    try:
        listed = await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(node_id=node_id))
    except Rejected as error:
        if error.code != "UNKNOWN_NODE":
            raise
        return None
    return listed.nodes[0]


def _keep(
    request: fleet_pb2.RegisterNodeRequest, known: fleet_pb2.Node, named: Collection[str]
) -> None:
    request.provider = request.provider or known.provider
    for kind, amount in known.capacity.items():
        if kind != GPU and kind not in request.capacity:
            request.capacity[kind] = amount
    if "devices" not in named:
        request.devices.extend(device.model for device in known.devices)
    for name in _TABLES:
        if name not in named:
            getattr(request, name).update(getattr(known, name))
    if "static" not in named:
        request.static = known.static

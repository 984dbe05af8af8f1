"""Register a replay's nodes, and remove its nodes, requests and allocations afterwards.

The cluster may be shared. An existing node is reused unchanged if it matches, and otherwise the
replay does not start. Other clients' allocations are never ended: a replay node that hosts one is
left in place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.client.batching.columns import pack, unpack
from raftalloc.core.model import rejections
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected
from raftalloc.replay.live.connection import Connection, Progress, each
from raftalloc.replay.traces.fleet import NodeSpec

WAITING: Final = allocator_pb2.ListRequest(state=types_pb2.Allocation.STATE_WAITING)
LIVE: Final = allocator_pb2.ListRequest(state=types_pb2.Allocation.STATE_LIVE)
NAMED_MAX: Final = 3
"""Maximum node ids listed in an error."""
RELEASES_MAX: Final = 250
"""Releases per call. Each one makes the scheduler reconsider pending requests."""
_OVER: Final = (
    rejections.ALREADY_ENDED,
    rejections.LEASE_EXPIRED,
    rejections.NOT_WAITING,
    rejections.UNKNOWN_ALLOCATION,
    rejections.UNKNOWN_NODE,
)
"""Rejections meaning that the object to clean up is already gone or never existed."""

Asked = Callable[[int], bool]
"""Returns whether a request id belongs to the replay."""


class Belongings:
    """The replay's objects in the cluster. `nodes` holds those it may have registered."""

    def __init__(self, connection: Connection, fleet: Sequence[NodeSpec]) -> None:
        self.nodes: dict[str, None] = {}
        self.foreign_nodes = 0
        self._connection = connection
        self._fleet = fleet

    async def bring(self, progress: Progress, stop: asyncio.Event) -> None:
        """Register missing nodes. On a name conflict, raise InvalidRequest before any change."""
        known = {node.node_id: node async for node in self._connection.fleet.list_all_nodes()}
        check_names(self._fleet, known)
        self.foreign_nodes = len(known.keys() - {spec.node_id for spec in self._fleet})
        missing = [spec for spec in self._fleet if spec.node_id not in known]
        await each(missing, self._register, progress, "registering nodes", stop)

    async def take_back(self, asked: Asked, progress: Progress) -> None:
        """Cancel the replay's requests, release its allocations and remove its unused nodes.

        Nodes are cordoned first, so that other clients' pending requests do not start on them.
        """
        await each(self.nodes, self._cordon, progress, "cordoning nodes")
        waiting = await self._ours(WAITING, asked)
        await each(waiting, self._cancel, progress, "cancelling pending requests")
        live = await self._ours(LIVE, asked)
        blocks = [live[first : first + RELEASES_MAX] for first in range(0, len(live), RELEASES_MAX)]
        await each(blocks, self._release, progress, "releasing allocations")
        await each(list(self.nodes), self._remove, progress, "removing nodes")

    async def _ours(
        self, request: allocator_pb2.ListRequest, asked: Asked
    ) -> list[types_pb2.Allocation]:
        everything = self._connection.allocator.list_all(request)
        return [one async for one in everything if asked(one.request_id)]

    async def _register(self, spec: NodeSpec) -> None:
        self.nodes[spec.node_id] = None  # Record it first, because the response may be lost.
        request = fleet_pb2.RegisterNodeRequest(
            node_id=spec.node_id, capacity=dict(spec.capacity), devices=spec.devices, static=True
        )
        await self._connection.fleet.register_node(request)

    async def _cordon(self, node_id: str) -> None:
        request = fleet_pb2.CordonRequest(node_id=node_id)
        await _unless(_OVER, self._connection.fleet.cordon(request))

    async def _cancel(self, one: types_pb2.Allocation) -> None:
        request = allocator_pb2.CancelRequest(request_id=one.request_id, agent_id=one.agent_id)
        await _unless(_OVER, self._connection.allocator.cancel(request))

    async def _release(self, block: Sequence[types_pb2.Allocation]) -> None:
        packed = pack(
            [
                allocator_pb2.ReleaseRequest(
                    allocation_id=one.id, fencing_token=one.fencing_token, agent_id=one.agent_id
                )
                for one in block
            ]
        )
        for answer in unpack(packed, await self._connection.allocator.apply(packed), "the cluster"):
            if isinstance(answer, RaftallocError):
                _pass_over(answer, _OVER)

    async def _remove(self, node_id: str) -> None:
        """Remove a node without force, so that the cluster keeps it if it is in use."""
        request = fleet_pb2.RemoveNodeRequest(node_id=node_id)
        removal = self._connection.fleet.remove_node(request)
        if await _unless((*_OVER, rejections.NODE_IN_USE), removal) != rejections.NODE_IN_USE:
            del self.nodes[node_id]


async def _unless(codes: Sequence[str], call: Awaitable[object]) -> str:
    """Await a call, tolerating the rejections in `codes`. Return the code seen, or ""."""
    try:
        await call
    except Rejected as error:
        return _pass_over(error, codes)
    return ""


def _pass_over(error: RaftallocError, codes: Sequence[str]) -> str:
    """Return the rejection's code if it is in `codes`; otherwise raise `error`."""
    if isinstance(error, Rejected) and error.code in codes:
        return error.code
    raise error


def check_names(fleet: Sequence[NodeSpec], known: dict[str, fleet_pb2.Node]) -> None:
    """Raise InvalidRequest if a node of the same name has different capacity or devices."""
    others = [
        spec.node_id
        for spec in fleet
        if spec.node_id in known and not _is_as(known[spec.node_id], spec)
    ]
    if not others:
        return
    more = f" and {len(others) - NAMED_MAX} more" if len(others) > NAMED_MAX else ""
    raise InvalidRequest(
        "nodes",
        f"the cluster already has {', '.join(others[:NAMED_MAX])}{more} "
        "with different capacity or devices",
        "use a node file with unused names, or replay against another cluster",
    )


def _is_as(node: fleet_pb2.Node, spec: NodeSpec) -> bool:
    """Return whether an existing node has the spec's capacity and devices."""
    capacity = {kind: amount for kind, amount in node.capacity.items() if amount}
    models = sorted(device.model for device in node.devices)
    return not node.provider and capacity == dict(spec.capacity) and models == sorted(spec.devices)

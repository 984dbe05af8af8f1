"""What a replay brings into a running group, and takes back at its end: nodes, waiting requests, grants.

The group is others' too. A node that it has already is used as it is, or the replay does not begin; and nothing of
others is ended: a node of ours that they have come to use stays.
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
"""Nodes that a refusal names."""
RELEASES_MAX: Final = 250
"""Of one call. Each makes room, which is offered to all that waits."""
_OVER: Final = (
    rejections.ALREADY_ENDED,
    rejections.LEASE_EXPIRED,
    rejections.NOT_WAITING,
    rejections.UNKNOWN_ALLOCATION,
    rejections.UNKNOWN_NODE,
)
"""What is to be taken back has gone in the meantime, or never came to be."""

Asked = Callable[[int], bool]
"""Whether the request of this id is the replay's."""


class Belongings:
    """`bring` the fleet, `take_back` at the end. nodes: those of ours that the group has, or may have."""

    def __init__(self, connection: Connection, fleet: Sequence[NodeSpec]) -> None:
        """Changes nothing yet."""
        self.nodes: dict[str, None] = {}
        self.foreign_nodes = 0
        self._connection = connection
        self._fleet = fleet

    async def bring(self, progress: Progress, stop: asyncio.Event) -> None:
        """Register what the group does not have. Raises InvalidRequest, before that, where it has another of a name."""
        known = {node.node_id: node async for node in self._connection.fleet.list_all_nodes()}
        check_names(self._fleet, known)
        self.foreign_nodes = len(known.keys() - {spec.node_id for spec in self._fleet})
        missing = [spec for spec in self._fleet if spec.node_id not in known]
        await each(missing, self._register, progress, "registering nodes", stop)

    async def take_back(self, asked: Asked, progress: Progress) -> None:
        """Our requests and grants, wherever they are, and then the nodes that nobody else uses.

        Nodes are cordoned first: else others that wait would start on what is given back there.
        """
        await each(self.nodes, self._cordon, progress, "cordoning nodes")
        waiting = await self._ours(WAITING, asked)
        await each(waiting, self._cancel, progress, "cancelling what waits")
        live = await self._ours(LIVE, asked)
        blocks = [live[first : first + RELEASES_MAX] for first in range(0, len(live), RELEASES_MAX)]
        await each(blocks, self._release, progress, "releasing grants")
        await each(list(self.nodes), self._remove, progress, "removing nodes")

    async def _ours(
        self, request: allocator_pb2.ListRequest, asked: Asked
    ) -> list[types_pb2.Allocation]:
        everything = self._connection.allocator.list_all(request)
        return [one async for one in everything if asked(one.request_id)]

    async def _register(self, spec: NodeSpec) -> None:
        self.nodes[spec.node_id] = None  # before the call: its answer may be lost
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
        for answer in unpack(packed, await self._connection.allocator.apply(packed), "the group"):
            if isinstance(answer, RaftallocError):
                _pass_over(answer, _OVER)

    async def _remove(self, node_id: str) -> None:
        """Without force: the group itself says whether others are there."""
        request = fleet_pb2.RemoveNodeRequest(node_id=node_id)
        removal = self._connection.fleet.remove_node(request)
        if await _unless((*_OVER, rejections.NODE_IN_USE), removal) != rejections.NODE_IN_USE:
            del self.nodes[node_id]


async def _unless(codes: Sequence[str], call: Awaitable[object]) -> str:
    """Make the call; answers which of these refusals it met, if any. Raises the others."""
    try:
        await call
    except Rejected as error:
        return _pass_over(error, codes)
    return ""


def _pass_over(error: RaftallocError, codes: Sequence[str]) -> str:
    """The code of the refusal, where it is one of these. Raises any other error."""
    if isinstance(error, Rejected) and error.code in codes:
        return error.code
    raise error


def check_names(fleet: Sequence[NodeSpec], known: dict[str, fleet_pb2.Node]) -> None:
    """Raises InvalidRequest where the group has nodes of these names with another capacity or other devices."""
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
        f"the group has {', '.join(others[:NAMED_MAX])}{more} with another capacity or other devices",
        "give the nodes of the replay names of their own in a file, or replay against another group",
    )


def _is_as(node: fleet_pb2.Node, spec: NodeSpec) -> bool:
    """Whether a node of the group has what the replay's would have."""
    capacity = {kind: amount for kind, amount in node.capacity.items() if amount}
    models = sorted(device.model for device in node.devices)
    return not node.provider and capacity == dict(spec.capacity) and models == sorted(spec.devices)

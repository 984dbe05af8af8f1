"""Register a replay's nodes, and remove its nodes, requests and allocations afterwards.

The cluster may be shared. An existing node is reused unchanged if it matches, and otherwise the
replay does not start. Other clients' allocations are never ended: a replay node that hosts one is
left in place.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.client.batching.columns import pack, unpack
from raftalloc.core.model import rejections
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected
from raftalloc.replay.live.connection import Connection, Progress, run_concurrently
from raftalloc.replay.traces.fleet import NodeSpec

WAITING: Final = allocator_pb2.ListRequest(state=types_pb2.Allocation.STATE_WAITING)
LIVE: Final = allocator_pb2.ListRequest(state=types_pb2.Allocation.STATE_LIVE)
LISTED_NODES_MAX: Final = 3
"""Maximum node ids listed in an error."""
RELEASES_MAX: Final = 250
"""Releases per call. Each one makes the scheduler reconsider pending requests."""
_ALREADY_GONE: Final = (
    rejections.ALREADY_ENDED,
    rejections.LEASE_EXPIRED,
    rejections.NOT_WAITING,
    rejections.UNKNOWN_ALLOCATION,
    rejections.UNKNOWN_NODE,
)
"""Rejections meaning that the object to clean up is already gone or never existed."""

OwnsRequest = Callable[[int], bool]
"""Returns whether a request id belongs to the replay."""


class ReplayResources:
    """The replay's objects in the cluster. `nodes` holds those it may have registered."""

    def __init__(self, connection: Connection, fleet: Sequence[NodeSpec]) -> None:
        self.nodes: dict[str, None] = {}
        self.foreign_nodes = 0
        self._connection = connection
        self._fleet = fleet

    async def register_nodes(self, progress: Progress, stop: asyncio.Event) -> None:
        """Register missing nodes. On a name conflict, raise InvalidRequest before any change."""
        known = {node.node_id: node async for node in self._connection.fleet.list_all_nodes()}
        check_node_conflicts(self._fleet, known)
        self.foreign_nodes = len(known.keys() - {spec.node_id for spec in self._fleet})
        missing = [spec for spec in self._fleet if spec.node_id not in known]
        await run_concurrently(missing, self._register, progress, "registering nodes", stop)

    async def clean_up(self, owns_request: OwnsRequest, progress: Progress) -> None:
        """Cancel the replay's requests, release its allocations and remove its unused nodes.

        Nodes are cordoned first, so that other clients' pending requests do not start on them.
        """
        await run_concurrently(self.nodes, self._cordon, progress, "cordoning nodes")
        pending = await self._list_owned(WAITING, owns_request)
        await run_concurrently(pending, self._cancel, progress, "cancelling pending requests")
        live = await self._list_owned(LIVE, owns_request)
        batches = [
            live[first : first + RELEASES_MAX] for first in range(0, len(live), RELEASES_MAX)
        ]
        await run_concurrently(batches, self._release, progress, "releasing allocations")
        await run_concurrently(list(self.nodes), self._remove, progress, "removing nodes")

    async def _list_owned(
        self, request: allocator_pb2.ListRequest, owns_request: OwnsRequest
    ) -> list[types_pb2.Allocation]:
        allocations = self._connection.allocator.list_all(request)
        return [
            allocation async for allocation in allocations if owns_request(allocation.request_id)
        ]

    async def _register(self, spec: NodeSpec) -> None:
        self.nodes[spec.node_id] = None  # Record it first, because the response may be lost.
        request = fleet_pb2.RegisterNodeRequest(
            node_id=spec.node_id, capacity=dict(spec.capacity), devices=spec.devices, static=True
        )
        await self._connection.fleet.register_node(request)

    async def _cordon(self, node_id: str) -> None:
        request = fleet_pb2.CordonRequest(node_id=node_id)
        await _call_ignoring(_ALREADY_GONE, self._connection.fleet.cordon(request))

    async def _cancel(self, allocation: types_pb2.Allocation) -> None:
        request = allocator_pb2.CancelRequest(
            request_id=allocation.request_id, agent_id=allocation.agent_id
        )
        await _call_ignoring(_ALREADY_GONE, self._connection.allocator.cancel(request))

    async def _release(self, batch: Sequence[types_pb2.Allocation]) -> None:
        packed = pack(
            [
                allocator_pb2.ReleaseRequest(
                    allocation_id=allocation.id,
                    fencing_token=allocation.fencing_token,
                    agent_id=allocation.agent_id,
                )
                for allocation in batch
            ]
        )
        for result in unpack(packed, await self._connection.allocator.apply(packed), "the cluster"):
            if isinstance(result, RaftallocError):
                _raise_unless(result, _ALREADY_GONE)

    async def _remove(self, node_id: str) -> None:
        """Remove a node without force, so that the cluster keeps it if it is in use."""
        request = fleet_pb2.RemoveNodeRequest(node_id=node_id)
        removal = self._connection.fleet.remove_node(request)
        if (
            await _call_ignoring((*_ALREADY_GONE, rejections.NODE_IN_USE), removal)
            != rejections.NODE_IN_USE
        ):
            del self.nodes[node_id]


async def _call_ignoring(codes: Sequence[str], call: Awaitable[object]) -> str:
    """Await a call, tolerating the rejections in `codes`. Return the code seen, or ""."""
    try:
        await call
    except Rejected as error:
        return _raise_unless(error, codes)
    return ""


def _raise_unless(error: RaftallocError, codes: Sequence[str]) -> str:
    """Return the rejection's code if it is in `codes`; otherwise raise `error`."""
    if isinstance(error, Rejected) and error.code in codes:
        return error.code
    raise error


def check_node_conflicts(fleet: Sequence[NodeSpec], known: dict[str, fleet_pb2.Node]) -> None:
    """Raise InvalidRequest if a node of the same name has different capacity or devices."""
    conflicts = [
        spec.node_id
        for spec in fleet
        if spec.node_id in known and not _matches_spec(known[spec.node_id], spec)
    ]
    if not conflicts:
        return
    more = (
        f" and {len(conflicts) - LISTED_NODES_MAX} more"
        if len(conflicts) > LISTED_NODES_MAX
        else ""
    )
    raise InvalidRequest(
        "nodes",
        f"the cluster already has {', '.join(conflicts[:LISTED_NODES_MAX])}{more} "
        "with different capacity or devices",
        "use a node file with unused names, or replay against another cluster",
    )


def _matches_spec(node: fleet_pb2.Node, spec: NodeSpec) -> bool:
    """Return whether an existing node has the spec's capacity and devices."""
    capacity = {kind: amount for kind, amount in node.capacity.items() if amount}
    models = sorted(device.model for device in node.devices)
    return not node.provider and capacity == dict(spec.capacity) and models == sorted(spec.devices)

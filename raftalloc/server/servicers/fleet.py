"""The Fleet service: manage nodes and cluster-wide resource providers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1 import fleet_pb2
from raftalloc.core.model import rejections
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.query import views
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import requests, responses
from raftalloc.server.status import rejected

if TYPE_CHECKING:
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.leader.ticker import Ticker


class FleetServicer:
    """See protos/raftalloc/api/v1/fleet.proto. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(
        self, *, engine: Engine, writer: Writer, ticker: Ticker, heartbeat_timeout_ms: int
    ) -> None:
        self._engine = engine
        self._writer = writer
        self._ticker = ticker
        self._heartbeat_timeout_ms = heartbeat_timeout_ms
        writer.add_handlers(self, "Fleet")

    async def RegisterNode(
        self, request: fleet_pb2.RegisterNodeRequest, call: Call
    ) -> fleet_pb2.RegisterNodeResponse:
        """Add or update a node or provider."""
        command = requests.register_node(request)
        outcome = await self._writer.done(command, request.idempotency, call)
        node = views.node(self._engine.state, command.node_id)
        return fleet_pb2.RegisterNodeResponse(
            node=responses.node(node) if node else None,
            index=outcome.index,
            heartbeat_timeout_ms=self._heartbeat_timeout_ms,
        )

    async def Heartbeat(
        self, request: fleet_pb2.HeartbeatRequest, call: Call
    ) -> fleet_pb2.HeartbeatResponse:
        """Record node liveness and load in the ticker, which is active only on the leader."""
        requests.no_surplus(request)
        node_ids, measured = requests.node_ids(request.node_ids), requests.measured(request)
        for place, node_id in enumerate(measured):
            if views.is_provider(self._engine.state, node_id):
                problem = f"{node_id} is a provider"
                remedy = "report measured load only for nodes"
                raise InvalidRequest(f"measured[{place}].node_id", problem, remedy)
        unknown = self._ticker.heartbeat(node_ids, measured)
        return fleet_pb2.HeartbeatResponse(unknown_node_ids=unknown)

    async def ListNodes(
        self, request: fleet_pb2.ListNodesRequest, call: Call
    ) -> fleet_pb2.ListNodesResponse:
        """Return a page of nodes and providers, or the one named by `node_id`."""
        requests.no_surplus(request)
        limit = validation.page_size(request.page_size)
        node_id = validation.name("node_id", request.node_id)
        after = validation.name("page_after", request.page_after)
        state, index = self._engine.state, self._engine.index
        if node_id:
            node = views.node(state, node_id)
            if node is None:
                raise rejected(Rejection(rejections.UNKNOWN_NODE, "node_id", node_id))
            return fleet_pb2.ListNodesResponse(nodes=[responses.node(node)], index=index)
        found = views.nodes(
            state, after=after, limit=limit + 1, providers_only=request.providers_only
        )
        page = found[:limit]
        return fleet_pb2.ListNodesResponse(
            nodes=[responses.node(each) for each in page],
            next_page_after=page[-1].node_id if len(found) > limit else "",
            index=index,
        )

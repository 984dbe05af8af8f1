"""Serve the set-up RPCs from a bare state, with the real servicers but no log, clock or network."""

from collections.abc import Sequence
from typing import Any, cast

from raftalloc.api.v1 import admin_pb2, allocator_pb2
from raftalloc.client.client import Client
from raftalloc.config.options import Roles
from raftalloc.core import machine
from raftalloc.core.model.commands import CommandEnvelope, Entry, OpenSession
from raftalloc.core.state.root import State
from raftalloc.server.auth.policy import AccessPolicy
from raftalloc.server.rpc import Call
from raftalloc.server.servicers.access import AccessServicer
from raftalloc.server.servicers.analytics import AnalyticsServicer
from raftalloc.server.servicers.writer import Writer
from raftalloc.server.worker.read_only import _build_servicers
from raftalloc.server.worker.state import ReadOnlyState
from raftalloc.service.leader.proposer import ProposalResult


class ServedState(ReadOnlyState):
    """Stands in for a client's transport, and for the engine and proposer behind it."""

    is_active_leader = True

    def __init__(self, state: State) -> None:
        super().__init__()
        self.state = state
        node = cast("Any", self)
        writer = Writer(node, node)
        shared = {"engine": node, "writer": writer, "clock": node}
        self._servicers = {
            **_build_servicers(self, default_policy=0),
            "Access": AccessServicer(**shared, policy=AccessPolicy(Roles())),
            "Analytics": AnalyticsServicer(**shared, rollups=node),
        }
        writer.add_handlers(self._servicers["Throttle"], "Throttle")

    def client(self) -> Client:
        return Client(transport=cast("Any", self))

    async def submit(self, envelopes: Sequence[CommandEnvelope], **_: object) -> Any:
        entry = Entry(self.now_ms(), "r1", tuple(envelopes))
        result = machine.apply(self.state, entry, self.index + 1)
        return ProposalResult(result.outcomes, self.index, entry.at_ms, granted=cast("Any", ()))

    async def wait_for_abandoned(self) -> None:
        """Return at once, since every command is applied as it is submitted."""

    async def unary(self, method: str, request: Any, *_: object, **__: object) -> Any:
        service, name = method.rpartition(".")[2].split("/")
        if name == "Status":
            rules = self.state.rules_version
            return admin_pb2.StatusResponse(clock_ms=self.now_ms(), rules_version=rules), {}
        if name == "OpenSession":
            result = await self.submit([CommandEnvelope(OpenSession())])
            return allocator_pb2.OpenSessionResponse(session=result.outcomes[0].subject), {}
        return await getattr(self._servicers[service], name)(request, Call()), {}

    async def close(self) -> None:
        """Do nothing, since there is no connection."""

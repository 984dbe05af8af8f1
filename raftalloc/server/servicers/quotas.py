"""The Quotas service: hierarchical limits on the resources held by each agent type."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.core.fairshare import fair_tree
from raftalloc.core.fairshare.entitlement import entitlements
from raftalloc.core.model import rejections
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.query import agent_usage, views
from raftalloc.core.state.quotas import ROOT
from raftalloc.server import validation
from raftalloc.server.convert import quotas, requests
from raftalloc.server.status import rejected
from raftalloc.service.reads.past_states import At

if TYPE_CHECKING:
    from raftalloc.core.state.root import State
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.historical import PastReads
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.engine import Engine

AGENTS_MAX: Final = 1_000
"""Maximum number of agents in one response."""
NODES_HERE_MAX: Final = 1_000
LIVE_HERE_MAX: Final = 100_000
"""Largest quota tree, and most live allocations when agents are requested, for listing on the event
loop (about 60 us per quota). Larger listings run in the query worker so that they cannot stall
the leader.
"""
LIST_PATH: Final = "/raftalloc.api.v1.Quotas/ListQuotas"


class QuotasServicer:
    """See protos/raftalloc/api/v1/quotas.proto. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(self, *, engine: Engine, writer: Writer, past: PastReads | None = None) -> None:
        """Create the servicer. `historical` is None inside the query worker."""
        self._engine = engine
        self._past = past
        writer.add_handlers(self, "Quotas")

    async def GetQuotaUsage(
        self, request: quotas_pb2.GetQuotaUsageRequest, call: Call
    ) -> quotas_pb2.GetQuotaUsageResponse:
        requests.no_surplus(request)
        name = validation.required_name("agent_type", request.agent_type)
        quota = views.quota(self._engine.state, name)
        if quota is None:
            raise rejected(Rejection(rejections.UNKNOWN_QUOTA, "agent_type", name))
        return quotas_pb2.GetQuotaUsageResponse(quota=quotas.quota(quota), index=self._engine.index)

    async def ListQuotas(
        self, request: quotas_pb2.ListQuotasRequest, call: Call
    ) -> quotas_pb2.ListQuotasResponse:
        """List all quotas or one subtree, optionally with implicit quotas and agents."""
        requests.no_surplus(request)
        state, under = self._engine.state, validation.name("under", request.under)
        if self._past is not None and _is_long(state, request):
            answered = quotas_pb2.ListQuotasResponse
            return await self._past.read(At(), LIST_PATH, request, answered, call)
        found = views.quotas(state, with_implicit=request.with_implicit, under=under)
        if under and not found:
            raise rejected(Rejection(rejections.UNKNOWN_QUOTA, "under", under))
        if request.with_entitlements:
            entitled = entitlements(state)
            factors = fair_tree.shown_factors(state)
            found = [
                replace(
                    each,
                    entitlement=entitled[each.name],
                    factor_millionths=factors.get(each.name, -1),
                )
                for each in found
            ]
        limit = AGENTS_MAX if request.with_agents else 0
        agents, left_out = (
            agent_usage.agents(state, under or ROOT, limit=limit) if limit else ([], 0)
        )
        return quotas_pb2.ListQuotasResponse(
            quotas=[quotas.quota(each) for each in found],
            index=self._engine.index,
            agents=[quotas.agent_use(each) for each in agents],
            agents_left_out=left_out,
        )


def _is_long(state: State, request: quotas_pb2.ListQuotasRequest) -> bool:
    """Return whether the listing would block the event loop for too long."""
    if request.with_agents and state.live_count() > LIVE_HERE_MAX:
        return True
    is_whole = request.with_entitlements or request.under in ("", ROOT)
    return is_whole and state.quotas.count() > NODES_HERE_MAX

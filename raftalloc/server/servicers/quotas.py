"""Quotas: limits on what an agent type, and the groups it belongs to, may hold at once."""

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
"""Of one answer."""
NODES_HERE_MAX: Final = 1_000
LIVE_HERE_MAX: Final = 100_000
"""What a tree may have, and what may live where agents are asked for, for the list to be made here: 60 us a node. A
longer one is made by the reader of past states, whose newest state is now: looking must not stop the leader."""
LIST_PATH: Final = "/raftalloc.api.v1.Quotas/ListQuotas"


class QuotasServicer:
    """See protos/raftalloc/api/v1/quotas.proto. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(self, *, engine: Engine, writer: Writer, past: PastReads | None = None) -> None:
        """Reads the state, writes through `writer`. past: None where this is a past state itself."""
        self._engine = engine
        self._past = past
        writer.add_handlers(self, "Quotas")

    async def GetQuotaUsage(
        self, request: quotas_pb2.GetQuotaUsageRequest, call: Call
    ) -> quotas_pb2.GetQuotaUsageResponse:
        """Limits and use of one."""
        requests.no_surplus(request)
        name = validation.required_name("agent_type", request.agent_type)
        quota = views.quota(self._engine.state, name)
        if quota is None:
            raise rejected(Rejection(rejections.UNKNOWN_QUOTA, "agent_type", name))
        return quotas_pb2.GetQuotaUsageResponse(quota=quotas.quota(quota), index=self._engine.index)

    async def ListQuotas(
        self, request: quotas_pb2.ListQuotasRequest, call: Call
    ) -> quotas_pb2.ListQuotasResponse:
        """All that were set, or one with those below; with those seen in requests only, and with agents, if asked."""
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
    """Whether the answer takes so long that others would wait for it."""
    if request.with_agents and state.live_count() > LIVE_HERE_MAX:
        return True
    is_whole = request.with_entitlements or request.under in ("", ROOT)
    return is_whole and state.quotas.count() > NODES_HERE_MAX

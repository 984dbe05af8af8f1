"""The Quotas service: hierarchical limits on the resources held by each agent type."""

from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.core.fairshare import fair_tree
from raftalloc.core.fairshare.entitlement import entitlements
from raftalloc.core.model import rejections
from raftalloc.core.model.cluster.access import VIEW
from raftalloc.core.model.quotas.quota_spec import qualify_workflow
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.query import agent_usage, views
from raftalloc.core.quota.agent_types import merged_type
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.core.state.root import State
from raftalloc.core.throttle.allowed_models import find_lists
from raftalloc.server import validation
from raftalloc.server.convert import quotas
from raftalloc.server.convert.budget_holders import BudgetHolders
from raftalloc.server.edits.in_flight import quota_subject
from raftalloc.server.edits.quotas import check_quota_patch, resolve_quota
from raftalloc.server.servicers import balance
from raftalloc.server.servicers.spending import find_account
from raftalloc.server.status import rejection_to_error
from raftalloc.service.reads.past_states import LogPosition

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.core.access.scope import Scope
    from raftalloc.core.access.tenant_view import TenantView
    from raftalloc.core.model.records import Quota
    from raftalloc.core.query.agent_usage import AgentUsage
    from raftalloc.core.state.root import State
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.historical import HistoricalReads
    from raftalloc.server.servicers.spending import SpendingMonitor
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.engine import Engine

AGENTS_MAX: Final = 1_000
"""Maximum number of agents in one response."""
INLINE_QUOTAS_MAX: Final = 1_000
INLINE_ALLOCATIONS_MAX: Final = 100_000
"""Largest quota tree, and most live allocations when agents are requested, for listing on the event
loop (about 60 us per quota). Larger listings run in the query worker so that they cannot stall
the leader.
"""
HELD_WORKFLOWS_MAX: Final = 3
"""The workflows whose budgets list their holders. Each takes a pass over the allocations."""
LIST_PATH: Final = "/raftalloc.api.v1.Quotas/ListQuotas"


class QuotasServicer:
    """See protos/raftalloc/api/v1/quotas.proto. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(
        self,
        *,
        engine: Engine,
        writer: Writer,
        historical: HistoricalReads | None = None,
        defaults: quotas_pb2.Allowance | None = None,
        spending: SpendingMonitor | None = None,
    ) -> None:
        """Create the servicer. `historical` and `spending` are None inside the query worker."""
        self._engine = engine
        self._writer = writer
        self._historical = historical
        self._spending = spending
        self._defaults = defaults if defaults and defaults.ByteSize() else None
        writer.add_handlers(self, "Quotas")

    async def GetQuotaUsage(
        self, request: quotas_pb2.GetQuotaUsageRequest, call: Call
    ) -> quotas_pb2.GetQuotaUsageResponse:
        name = validation.required_name("agent_type", request.agent_type)
        usage = self._find_usage(name, call.scope)
        if usage is None:
            raise rejection_to_error(Rejection(rejections.UNKNOWN_QUOTA, "agent_type", name))
        response = quotas_pb2.GetQuotaUsageResponse(
            quota=usage, defaults=self._defaults, index=self._engine.index
        )
        if not request.with_commitments:
            await self._add_outlook([response.quota], call)
            return response
        above = _quotas_above(self._engine.state, name)
        await self._add_outlook([response.quota, *above], call)
        for each in above:
            for budget in each.budgets:
                budget.quota = each.agent_type
            response.quota.budgets_above.extend(each.budgets)
        state = self._engine.state
        now_ms = self._spending.now_ms if self._spending else state.now_ms
        if call.scope.covers(state, name):  # The quota may have moved during the wait.
            for owner, patterns in find_lists(state, name):
                if owner != name:
                    response.quota.models_above.add(quota=owner, models=patterns)
            _add_holders(state, response.quota, call.view(state), now_ms)
        return response

    async def GetBalance(
        self, request: quotas_pb2.GetBalanceRequest, call: Call
    ) -> quotas_pb2.GetBalanceResponse:
        payer = balance.find_payer(self._engine.state, request, call)
        found = balance.list_quotas(self._engine.state, request, payer, call.principal)
        await self._add_outlook(found, call)
        state = self._engine.state
        now_ms = self._spending.now_ms if self._spending else state.now_ms
        response = balance.build_response(state, found, payer, call, now_ms)
        response.index = self._engine.index
        return response

    async def PreviewQuota(
        self, request: quotas_pb2.PreviewQuotaRequest, call: Call
    ) -> quotas_pb2.PreviewQuotaResponse:
        """Return the definition that a patch would leave."""
        check_quota_patch(request.patch)
        known = self._find_usage(request.patch.name, call.scope)
        node = resolve_quota(request.patch, known, self._defaults)
        return quotas_pb2.PreviewQuotaResponse(node=node, previous=known)

    async def EditQuota(
        self, request: quotas_pb2.EditQuotaRequest, call: Call
    ) -> quotas_pb2.EditQuotaResponse:
        """Merge a patch with the quota, and store the result."""
        patch = request.patch
        check_quota_patch(patch)
        scopes = call.scope, call.authority.scope_of(VIEW)
        previous = None

        def resolve() -> quotas_pb2.ApplyQuotasRequest:
            nonlocal previous
            previous = self._find_usage(patch.name, *scopes)
            node = resolve_quota(patch, previous, self._defaults)
            return quotas_pb2.ApplyQuotasRequest(nodes=[node])

        watch = self._writer.watch_budgets(call)
        outcome = await self._writer.edit(request, quota_subject(patch.name), resolve, call)
        response = quotas_pb2.EditQuotaResponse(
            quota=self._find_usage(patch.name, *scopes),
            index=outcome.index,
            previous=None if outcome.replayed else previous,
            budget_warnings=watch.describe(self._engine.state),
        )
        if not any(each.is_incomplete for each in response.quota.budgets):  # The rollups lag.
            await self._add_outlook([response.quota], call)
        return response

    def _find_usage(self, name: str, *scopes: Scope) -> quotas_pb2.QuotaUsage | None:
        """Return a quota's usage, or None if it is missing or outside all of the scopes."""
        state = self._engine.state
        quota = views.quota(state, _charged_quota(state, name))
        if quota is None or not any(scope.covers(state, quota.name) for scope in scopes):
            return None
        usage = quotas.usage_to_proto(quota)
        return usage if quota.name == name else quotas.usage_for_agent(usage, name)

    async def ListQuotas(
        self, request: quotas_pb2.ListQuotasRequest, call: Call
    ) -> quotas_pb2.ListQuotasResponse:
        """List all quotas or one subtree, optionally with implicit quotas and agents."""
        response = await self._list(request, call)
        await self._add_outlook([*response.quotas, *response.ancestors], call)
        return response

    async def _add_outlook(self, listed: Sequence[quotas_pb2.QuotaUsage], call: Call) -> None:
        budgeted = [each for each in listed if each.budgets or each.workflow_budgets]
        if self._spending is not None and budgeted:
            rows = [
                self._engine.state.quotas.row(each.agent_type) for each in budgeted if each.budgets
            ]
            await self._spending.refresh_projections(rows, (call.timeout_seconds or inf) / 2)
            self._spending.annotate(budgeted)

    async def _list(
        self, request: quotas_pb2.ListQuotasRequest, call: Call
    ) -> quotas_pb2.ListQuotasResponse:
        state = self._engine.state
        under = validation.optional_name("under", request.under)
        if self._historical is not None and _is_expensive(state, request):
            response_type = quotas_pb2.ListQuotasResponse
            return await self._historical.read(
                LogPosition(), LIST_PATH, request, response_type, call
            )
        records = views.quotas(state, with_implicit=request.with_implicit, under=under)
        if view := call.view(state):
            records = [record for record in records if view.sees_quota(record.name)]
        if under not in ("", ROOT) and not records:
            raise rejection_to_error(Rejection(rejections.UNKNOWN_QUOTA, "under", under))
        if request.with_entitlements:
            entitled = entitlements(state)
            factors = fair_tree.display_factors(state)
            records = [
                replace(
                    record,
                    entitlement=entitled[record.name],
                    factor_millionths=factors.get(record.name, -1),
                )
                for record in records
            ]
        if workflow_id := validation.optional_name("workflow_id", request.workflow_id):
            records = [
                replace(
                    each, workflow_budgets=views.workflow_budgets(state, each.name, workflow_id)
                )
                for each in records
            ]
        waiting = views.waiting_counts(state)
        agents, omitted = _list_agents(state, records) if request.with_agents else ([], 0)
        return quotas_pb2.ListQuotasResponse(
            quotas=[quotas.usage_to_proto(record) for record in records],
            index=self._engine.index,
            agents=[quotas.agent_usage_to_proto(record) for record in agents],
            agents_left_out=omitted,
            accepts_sums=True,
            summed_subtypes=state.kinds.summed_despite_name(),
            waiting_counts={
                each.name: waiting[each.name] for each in records if waiting[each.name]
            },
            ancestors=_list_ancestors(view, records, workflow_id) if view else (),
        )


def _quotas_above(state: State, name: str) -> list[quotas_pb2.QuotaUsage]:
    """Return the quotas with a budget above one, nearest first, as a tenant may see them."""
    tree = state.quotas
    _, *rows = tree.chain(tree.charged_row(name))
    records = (views.quota(state, tree.names[row]) for row in rows if state.budgets.stored(row))
    return [quotas.ancestor_to_proto(record, ()) for record in records if record]


def _add_holders(
    state: State, quota: quotas_pb2.QuotaUsage, view: TenantView | None, now_ms: int
) -> None:
    """Name the allocations under a quota that hold the commitments of its budgets, and of those above."""
    row = state.quotas.row(quota.agent_type)
    of_workflows = [each for each in quota.workflow_budgets if each.committed_unit_s]
    workflows = list(dict.fromkeys(each.workflow for each in of_workflows))[:HELD_WORKFLOWS_MAX]
    budgets = [each for each in (*quota.budgets, *quota.budgets_above) if each.committed_unit_s]
    budgets += [each for each in of_workflows if each.workflow in workflows]
    if row < 0 or not budgets:
        return
    holders = BudgetHolders(state, row, view, now_ms)
    for usage in budgets:
        owner = state.quotas.row(usage.quota) if usage.quota else row
        if account := find_account(state, owner, usage):
            largest, usage.holders_left_out = holders.largest(owner, account, usage.workflow)
            usage.holders.extend(map(quotas.holder_to_proto, largest))


def _list_ancestors(
    view: TenantView, listed: Sequence[Quota], workflow_id: str
) -> Iterator[quotas_pb2.QuotaUsage]:
    """Yield the hidden quotas above the listed ones, whose budgets apply to them too."""
    state = view.state

    def has_budget(name: str) -> bool:
        return bool(state.budgets.by_row.get(state.quotas.row(name)))

    own = {qualify_workflow(workflow_id, each.name) for each in listed}
    for name in dict.fromkeys(name for each in listed for name in state.tenant_names(each.name)):
        if not view.sees_quota(name) and (record := views.quota(state, name)):
            balances = views.workflow_budgets(state, name, workflow_id) if workflow_id else ()
            if workflow_id or any(map(has_budget, state.tenant_names(name))):
                yield quotas.ancestor_to_proto(record, (b for b in balances if b.workflow in own))


def _list_agents(state: State, listed: Sequence[Quota]) -> tuple[list[AgentUsage], int]:
    """Return the agents in the listed subtrees, and the number left out."""
    names = {record.name for record in listed}
    agents: list[AgentUsage] = []
    omitted = 0
    for top in (record.name for record in listed if record.parent not in names):
        found, left_out = agent_usage.list_agent_usage(state, top, limit=AGENTS_MAX - len(agents))
        agents += found
        omitted += left_out
    return agents, omitted


def _is_expensive(state: State, request: quotas_pb2.ListQuotasRequest) -> bool:
    """Return whether the listing would block the event loop for too long."""
    if request.with_agents and state.live_count() > INLINE_ALLOCATIONS_MAX:
        return True
    needs_full_tree = request.with_entitlements or request.under in ("", ROOT)
    return needs_full_tree and state.quotas.count() > INLINE_QUOTAS_MAX


def _charged_quota(state: State, name: str) -> str:
    """Return the quota that has the usage of a type, or of an agent with a generated ID."""
    merged = merged_type(state, name)
    row = state.quotas.row(name)
    if not merged or row < 0:
        return merged or name
    # The agent's own quota may be left from before rules 6.
    is_unused = not state.quotas.used[row].any()
    has_moved = is_unused and len(views.live_rows(state, agent_id=name, agent_type=merged, limit=1))
    return merged if has_moved else name

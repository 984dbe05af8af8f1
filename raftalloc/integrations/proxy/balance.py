"""Describe every budget and list of models that can refuse a caller: those of its quota and of the quotas above."""

from typing import TYPE_CHECKING

from raftalloc.api.v1.quotas_pb2 import (
    BudgetUsage,
    GetQuotaUsageRequest,
    ListQuotasRequest,
    QuotaUsage,
)
from raftalloc.client.model.budgets import BudgetStatus
from raftalloc.core.model.quotas.quota_spec import qualify_workflow

if TYPE_CHECKING:
    from collections.abc import Container

    from raftalloc.client.client import Client
    from raftalloc.integrations.llm.payload import JsonObject


async def read_balance(
    client: Client, quota: str, workflow: str, scopes: Container[str]
) -> JsonObject:
    """Return the budgets and lists, nearest first. `scopes` has the quotas to which the caller is bound."""
    own = await client.quotas.get_quota_usage(GetQuotaUsageRequest(agent_type=quota))
    request = ListQuotasRequest(with_implicit=True, workflow_id=workflow)
    listed = await client.quotas.list_quotas(request)
    visible = {quota: own.quota}
    visible |= {each.agent_type: each for each in (*listed.quotas, *listed.ancestors)}
    chain = []
    while quota in visible:
        chain.append(quota)
        quota = visible[quota].parent
    tenant = next((name for name in reversed(chain) if name in scopes), "")
    budgets: list[JsonObject] = []
    account = workflow
    for name in chain:
        covering = (*visible[name].budgets, *_workflow_budgets(visible[name], account))
        budgets += [_describe(name, workflow, BudgetStatus.of(each)) for each in covering]
        if name == tenant:
            account = qualify_workflow(workflow, tenant)
    allowed = [
        {"quota": name, "models": list(models)}
        for name in chain
        if (models := visible[name].allowance.models)
    ]
    # The chain ends before the root if the listing lacks one of its quotas.
    return {"budgets": budgets, "allowed_models": allowed, "other_budgets_may_apply": bool(quota)}


def _workflow_budgets(usage: QuotaUsage, account: str) -> list[BudgetUsage]:
    """Return a workflow's budgets, which the cluster tracks only once it has spent something."""
    tracked = [each for each in usage.workflow_budgets if each.workflow == account]
    return tracked or [
        BudgetUsage(
            budget=each,
            left_unit_s=each.amount_unit_s,
            available_unit_s=each.amount_unit_s,
            workflow=account,
        )
        for each in usage.allowance.workflow_budgets
    ]


def _describe(quota: str, workflow: str, budget: BudgetStatus) -> JsonObject:
    return {
        "quota": quota,
        "kind": budget.kind,
        "budget": budget.budget,
        "workflow": workflow if budget.workflow else None,
        "amount": budget.amount,
        "spent": budget.spent,
        "committed": budget.committed,
        "delegated": budget.delegated,
        "available": budget.available,
        "left": budget.left,
        "incomplete": budget.is_incomplete,
        "renews_at": budget.renews_at and budget.renews_at.isoformat(),
        "runs_out_at": budget.spent_by and budget.spent_by.isoformat(),
    }

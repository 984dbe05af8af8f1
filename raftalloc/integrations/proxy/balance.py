"""Describe the budgets and lists of models that can refuse a caller, as far as it may see them."""

from typing import TYPE_CHECKING

from raftalloc.api.v1.quotas_pb2 import GetBalanceRequest
from raftalloc.client.model.budgets import BudgetStatus

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.integrations.llm.payload import JsonObject


async def read_balance(client: Client, quota: str, workflow: str) -> JsonObject:
    """Return the budgets and lists of a quota and of those above it, nearest first."""
    request = GetBalanceRequest(agent_type=quota, workflow_id=workflow)
    response = await client.quotas.get_balance(request)
    visible = [each for each in response.quotas if each.agent_type]
    return {
        "budgets": [
            _describe(each.agent_type, workflow, BudgetStatus.of(budget))
            for each in visible
            for budget in (*each.budgets, *each.workflow_budgets)
        ],
        "allowed_models": [
            {"quota": each.agent_type, "models": list(models)}
            for each in visible
            if (models := each.allowance.models)
        ],
        "other_budgets_may_apply": response.has_hidden_budgets,
        "blocked_above": response.is_blocked_above,
    }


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

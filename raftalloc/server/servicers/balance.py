"""Collect the budgets and lists of models that bind one caller, for `Quotas.GetBalance`."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import quotas_pb2 as pb
from raftalloc.core.access.targets import Target
from raftalloc.core.model import rejections
from raftalloc.core.model.cluster.access import VIEW
from raftalloc.core.model.commands import MEDIUM
from raftalloc.core.model.quotas.periods import COST, TOKENS
from raftalloc.core.model.quotas.quota_spec import NO_WORKFLOW, qualify_workflow
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttling.throttle import Caller
from raftalloc.core.query import views
from raftalloc.core.quota.agent_types import is_known_type, match_agent_type
from raftalloc.core.state.quotas.tenancy import tenant_of
from raftalloc.core.throttle.allowed_models import find_lists
from raftalloc.server import validation
from raftalloc.server.convert.quotas import ancestor_to_proto
from raftalloc.server.status import rejection_to_error
from raftalloc.values.agent_ids import infer_agent_type

if TYPE_CHECKING:
    from raftalloc.core.state.root import State
    from raftalloc.server.rpc import Call

RECENT_REFUSAL_MS: Final = 60_000
"""A budget can block calls before it is spent, if what remains is too little for one."""
_CALL_KINDS: Final = (COST, TOKENS, "api_quota", "query_capacity")


def find_payer(state: State, request: pb.GetBalanceRequest, call: Call) -> str:
    """Return the agent type that the caller's calls would be charged to. Raises Rejected."""
    named = validation.optional_name("agent_type", request.agent_type)
    agent_id = validation.optional_name("agent_id", request.agent_id)
    caller = Caller("", agent_id, named or infer_agent_type(agent_id), MEDIUM)
    name = match_agent_type(state, caller, named, call.scope.confined_to).agent_type
    target = Target("agent_type", name, None)
    is_known = request.models_only or is_known_type(state, name)
    may_charge = any(each.covers(state, target) for each in call.authority.grants)
    if not (is_known and (may_charge or call.authority.scope_of(VIEW).covers(state, name))):
        raise rejection_to_error(Rejection(rejections.UNKNOWN_QUOTA, "agent_type", name))
    return name


def list_quotas(
    state: State, request: pb.GetBalanceRequest, payer: str, principal: str
) -> list[pb.QuotaUsage]:
    """Return the payer's quota and those above it, nearest first."""
    if request.models_only:
        return [
            pb.QuotaUsage(agent_type=name, allowance=pb.Allowance(models=models))
            for name, models in find_lists(state, payer)
        ]
    workflow = validation.optional_name("workflow_id", request.workflow_id) or NO_WORKFLOW
    tenant = tenant_of(state, principal, payer)
    tree = state.quotas
    account = workflow
    found = []
    for row in tree.chain(tree.charged_row(payer)):
        record = views.quota(state, tree.names[row])
        assert record is not None, "a quota on the path does not exist"
        balances = views.workflow_budgets(state, record.name, workflow)
        usage = ancestor_to_proto(record, (each for each in balances if each.workflow == account))
        if not usage.workflow_budgets:  # A workflow is tracked only once it has spent something.
            for budget in usage.allowance.workflow_budgets:
                amount = budget.amount_unit_s
                usage.workflow_budgets.add(
                    budget=budget, left_unit_s=amount, available_unit_s=amount, workflow=account
                )
        usage.ClearField("parent")
        usage.allowance.ClearField("workflow_budgets")
        found.append(usage)
        if record.name == tenant:  # Above it, a workflow's account has the tenant's name too.
            account = qualify_workflow(workflow, tenant)
    return found


def build_response(
    state: State, quotas: list[pb.QuotaUsage], payer: str, call: Call, now_ms: int
) -> pb.GetBalanceResponse:
    """Reduce the quotas that the caller may not see to their models, and whether they block it."""
    sees_above = call.authority.scope_of(VIEW).covers(state, payer)
    response = pb.GetBalanceResponse()
    for quota in quotas:
        if sees_above or call.scope.covers(state, quota.agent_type):
            response.quotas.append(quota)
            continue
        if models := quota.allowance.models:
            response.quotas.add(allowance=pb.Allowance(models=models))
        if state.quotas.row(quota.agent_type) in state.quotas.soft:
            continue
        for each in (*quota.budgets, *quota.workflow_budgets):
            if each.budget.kind.partition(".")[0] in _CALL_KINDS:
                response.has_hidden_budgets = True
                has_refused = each.refused_ms > max(0, now_ms - RECENT_REFUSAL_MS)
                response.is_blocked_above |= each.available_unit_s <= 0 or has_refused
    return response

"""Convert a suggested quota change into a command."""

from dataclasses import replace

from raftalloc.core.decide.quotas import current_quota_node
from raftalloc.core.model.commands import ApplyQuotas
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.records import Change
from raftalloc.core.state.root import State
from tests.core.support.commands import not_none


def raised(state: State, change: Change) -> ApplyQuotas:
    """Return the command that raises only the named amount."""
    quota = not_none(current_quota_node(state, change.subject))
    if change.rule == "limit":
        return ApplyQuotas((replace(quota, limits=_more(quota.limits, change)),))
    return ApplyQuotas((replace(quota, allowance=_raised_spec(quota, change)),))


def _raised_spec(quota: QuotaNode, change: Change) -> QuotaSpec:
    rules = quota.allowance
    match change.rule:
        case "borrowing" if quota.name == "root":  # The root has no lender.
            return replace(rules, nominal=_more(rules.nominal, change))
        case "borrowing":
            return replace(rules, borrowing=_more(rules.borrowing, change))
        case "allocations":
            return replace(rules, allocations_max=rules.allocations_max + change.amount)
        case "agent":
            return replace(rules, agent_limits=_more(rules.agent_limits, change))
        case "agent_allocations":
            return replace(rules, agent_allocations_max=rules.agent_allocations_max + change.amount)
    raise AssertionError(change)


def _more(amounts: Vector, change: Change) -> Vector:
    return tuple((kind, amount + change.amount * (kind == change.kind)) for kind, amount in amounts)

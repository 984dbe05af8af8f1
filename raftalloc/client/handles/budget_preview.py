"""Ask the cluster for the warnings that a planned change would get, about budgets and lists of models."""

from collections.abc import Mapping, Sequence
from typing import Final

from raftalloc.api.v1.quotas_pb2 import ApplyQuotasRequest, ListQuotasRequest, QuotaNode, QuotaUsage
from raftalloc.api.v1.reservations_pb2 import ListReservationsRequest
from raftalloc.api.v1.simulation_pb2 import WhatIfRequest, WhatIfStep
from raftalloc.client.client import Client, call_timeout
from raftalloc.client.model.balance_warnings import check_balances
from raftalloc.errors import RaftallocError
from raftalloc.values.settings import WHAT_IF_STEPS_MAX

_TIMEOUT_SECONDS: Final = 60.0
_UNCHECKED: Final = "the effect on the budgets could not be simulated"


async def preview_budgets(
    client: Client, steps: Sequence[WhatIfStep], current: Mapping[str, QuotaUsage]
) -> list[str]:
    """Simulate the steps, and return their budget warnings. `current` has the quotas that the caller sees."""
    if "root" not in current:  # The simulation would record a denial for any other step.
        steps = [each for each in steps if _stays_in_view(each, current)]
    narrows = any(
        _may_narrow_models(node, current) for each in steps for node in each.apply_quotas.nodes
    )
    if not (narrows or (steps and _has_budgets(steps, current))):
        return []
    is_forgetful = any(_touches_spending(each.apply_quotas, current) for each in steps)
    timeout = max(call_timeout(client), _TIMEOUT_SECONDS)
    try:
        if not (narrows or is_forgetful or await _has_work(client, current)):
            return []  # Spare the cluster a simulation.
        if len(steps) > WHAT_IF_STEPS_MAX:
            return [f"{_UNCHECKED}: the plan has over {WHAT_IF_STEPS_MAX} changes that affect them"]
        response = await client.simulation.what_if(WhatIfRequest(steps=steps), timeout=timeout)
    except RaftallocError as error:
        return [f"{_UNCHECKED}: {error}"]
    return list(response.budget_warnings)


async def preview_quota(client: Client, quota: QuotaNode, before: QuotaUsage | None) -> list[str]:
    """Simulate the edit of one quota, and return the warnings that it would get."""
    old, new = (before or QuotaUsage()).allowance, quota.allowance
    is_moved = before is not None and quota.parent not in ("", before.parent)
    settings = ("budgets", "workflow_budgets", "models")
    if not is_moved and all(getattr(old, each) == getattr(new, each) for each in settings):
        return []
    step = WhatIfStep(apply_quotas=ApplyQuotasRequest(nodes=[quota]))
    timeout = max(call_timeout(client), _TIMEOUT_SECONDS)
    try:
        if is_moved or before is None:
            listed = await client.quotas.list_quotas(ListQuotasRequest(with_implicit=True))
            current = {each.agent_type: each for each in listed.quotas}
            if "root" not in current and not _stays_in_view(step, current):
                return []
        response = await client.simulation.what_if(WhatIfRequest(steps=[step]), timeout=timeout)
    except RaftallocError as error:
        return [f"{_UNCHECKED}: {error}"]
    (outcome,) = response.outcomes
    if outcome.HasField("rejected"):
        return [f"the cluster would refuse this change: {outcome.rejected.message}"]
    warnings = list(response.budget_warnings)
    warnings += (each for after in outcome.quotas for each in check_balances(before, after))
    if response.has_incomplete_budgets:
        warnings.append("the earlier spending is not counted here, because the rollups lag")
    return warnings


def _may_narrow_models(node: QuotaNode, current: Mapping[str, QuotaUsage]) -> bool:
    old = current.get(node.name, QuotaUsage())
    if node.name in current and node.parent not in ("", old.parent):
        return bool(node.allowance.models) or any(
            each.allowance.models for each in current.values()
        )
    return bool(node.allowance.models) and node.allowance.models != old.allowance.models


def _stays_in_view(step: WhatIfStep, current: Mapping[str, QuotaUsage]) -> bool:
    change = step.apply_quotas
    known = {*current, *(each.name for each in change.nodes)}
    return step.HasField("apply_quotas") and all(
        each.parent in known or (each.name in current and each.parent == current[each.name].parent)
        for each in change.nodes
    )


def _has_budgets(steps: Sequence[WhatIfStep], current: Mapping[str, QuotaUsage]) -> bool:
    changes = [each.apply_quotas for each in steps]
    allowances = [each.allowance for each in current.values()]
    allowances += (node.allowance for each in changes for node in each.nodes)
    return any(each.budgets or each.workflow_budgets for each in allowances)


async def _has_work(client: Client, current: Mapping[str, QuotaUsage]) -> bool:
    if any(each.allocations_count for each in current.values()):
        return True
    if any(budget.committed_unit_s for each in current.values() for budget in each.budgets):
        return True
    return bool((await client.reservations.list(ListReservationsRequest())).reservations)


def _touches_spending(change: ApplyQuotasRequest, current: Mapping[str, QuotaUsage]) -> bool:
    kept = {each.name: {budget.kind for budget in each.allowance.budgets} for each in change.nodes}
    kept |= {each.name: set() for each in change.deleted}
    return any(
        usage.spent_unit_s and usage.budget.kind not in kinds
        for name, kinds in kept.items()
        if name in current
        for usage in current[name].budgets
    )

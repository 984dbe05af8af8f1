"""Ask the cluster which budgets a planned change would overcommit, and whose spending it would forget."""

from collections.abc import Mapping, Sequence
from typing import Final

from raftalloc.api.v1.quotas_pb2 import ApplyQuotasRequest, QuotaUsage
from raftalloc.api.v1.simulation_pb2 import WhatIfRequest, WhatIfStep
from raftalloc.client.client import Client, call_timeout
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
    if not (steps and _may_matter(steps, current)):
        return []
    if len(steps) > WHAT_IF_STEPS_MAX:
        return [f"{_UNCHECKED}: over {WHAT_IF_STEPS_MAX} nodes change their prices"]
    timeout = max(call_timeout(client), _TIMEOUT_SECONDS)
    try:
        response = await client.simulation.what_if(WhatIfRequest(steps=steps), timeout=timeout)
    except RaftallocError as error:
        return [f"{_UNCHECKED}: {error}"]
    return list(response.budget_warnings)


def _stays_in_view(step: WhatIfStep, current: Mapping[str, QuotaUsage]) -> bool:
    change = step.apply_quotas
    known = {*current, *(each.name for each in change.nodes)}
    return step.HasField("apply_quotas") and all(
        each.parent in known or (each.name in current and each.parent == current[each.name].parent)
        for each in change.nodes
    )


def _may_matter(steps: Sequence[WhatIfStep], current: Mapping[str, QuotaUsage]) -> bool:
    """Spare the cluster a simulation if no budget has work to pay for, or spending to lose."""
    changes = [each.apply_quotas for each in steps]
    if any(_touches_spending(each, current) for each in changes):
        return True
    quotas = current.values()
    if any(budget.committed_unit_s for each in quotas for budget in each.budgets):
        return True
    allowances = [each.allowance for each in quotas]
    allowances += (node.allowance for each in changes for node in each.nodes)
    has_budgets = any(each.budgets or each.workflow_budgets for each in allowances)
    return has_budgets and any(each.allocations_count for each in quotas)


def _touches_spending(change: ApplyQuotasRequest, current: Mapping[str, QuotaUsage]) -> bool:
    kept = {each.name: {budget.kind for budget in each.allowance.budgets} for each in change.nodes}
    kept |= {each.name: set() for each in change.deleted}
    return any(
        usage.spent_unit_s and usage.budget.kind not in kinds
        for name, kinds in kept.items()
        if name in current
        for usage in current[name].budgets
    )

"""Ask the cluster which budgets a planned change would overcommit, and whose spending it would forget."""

from collections.abc import Mapping, Sequence
from typing import Final

from raftalloc.api.v1.quotas_pb2 import ApplyQuotasRequest, QuotaUsage
from raftalloc.api.v1.reservations_pb2 import ListReservationsRequest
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
    if not (steps and _has_budgets(steps, current)):
        return []
    is_forgetful = any(_touches_spending(each.apply_quotas, current) for each in steps)
    timeout = max(call_timeout(client), _TIMEOUT_SECONDS)
    try:
        if not (is_forgetful or await _has_work(client, current)):
            return []  # Spare the cluster a simulation.
        if len(steps) > WHAT_IF_STEPS_MAX:
            return [f"{_UNCHECKED}: the plan has over {WHAT_IF_STEPS_MAX} changes that affect them"]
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

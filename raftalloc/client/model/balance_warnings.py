"""Warn of a budget that stops work as soon as it is set. A change and its preview share this."""

from typing import TYPE_CHECKING

from raftalloc.core.model.quotas.periods import format_unit_seconds

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.api.v1 import quotas_pb2


def check_balances(
    before: quotas_pb2.QuotaUsage | None, after: quotas_pb2.QuotaUsage
) -> Iterator[str]:
    """Yield a warning for each new or changed budget that is incomplete or has nothing left."""
    unchanged = [*before.allowance.budgets, *before.allowance.workflow_budgets] if before else []
    effect = "" if after.allowance.soft else ", so it refuses new work"
    for balance in (*after.budgets, *after.workflow_budgets):
        if balance.budget in unchanged:
            continue
        owner = f"workflow {balance.workflow} in " if balance.workflow else ""
        subject = f"the {balance.budget.kind} budget of {owner}{after.agent_type}"
        if balance.is_incomplete:
            yield f"{subject} is in force, but its balance is incomplete until the rollups have caught up"
        elif ids := ", ".join(map(str, balance.spared_allocation_ids)):
            yield (
                f"{subject} is already spent or committed, so it refuses new work; work without a "
                f"duration goes on for now (allocations {ids}); with `,preempt`, a spent budget ends all work"
            )
        elif balance.left_unit_s <= 0 and not balance.workflow:
            spent = format_unit_seconds(balance.budget.kind, balance.spent_unit_s)
            yield f"{subject} is already spent in this period ({spent} so far){effect}"

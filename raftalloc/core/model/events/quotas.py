"""Events of quotas, budgets and delegations."""

from dataclasses import dataclass

from raftalloc.core.model.commands import (
    WEIGHT_ONE,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.quota_spec import (
    NO_QUOTA_SPEC,
    QuotaSpec,
)


@dataclass(frozen=True, slots=True)
class QuotaSet:
    """A quota was created or updated.

    Attributes:
        name: Quota name.
        parent: Name of the parent quota.
        limits: Maximum concurrent usage; omitted kinds are unlimited.
        implicit: Whether it was created automatically for an unconfigured agent type.
        weight: Fair-share weight, in thousandths.
        allowance: Other settings, such as nominal quota, per-agent limits, budgets and bursts.
        version: Log index of the change, or 0 if unversioned.
    """

    name: str
    parent: str
    limits: Vector
    implicit: bool = False
    weight: int = WEIGHT_ONE
    allowance: QuotaSpec = NO_QUOTA_SPEC
    version: int = 0


@dataclass(frozen=True, slots=True)
class QuotaDeleted:
    """A quota was deleted.

    Attributes:
        name: Quota name.
        version: New version of the quota tree, or 0 if unversioned.
        unused: Whether it was an implicit quota that was collected automatically.
    """

    name: str
    version: int = 0
    unused: bool = False


@dataclass(frozen=True, slots=True)
class BudgetReached:
    """Spending reached a budget's warning threshold or exhausted the budget.

    Attributes:
        quota: Quota name.
        kind: Budgeted resource kind, `cost` or a kind of tokens.
        period: Budget period: day, week, month, rolling or lifetime.
        length_ms: Duration of a rolling period.
        thousandths: Threshold reached; 1000 means exhausted.
        amount: Budget size, in unit-seconds.
        spent: Amount spent, in whole unit-seconds.
        spent_ms: Remainder of the amount spent, in unit-milliseconds.
        ends_ms: End of the current period or rolling step.
        workflow: For a workflow budget, the workflow, or `(none)`.
    """

    quota: str
    kind: str
    period: int
    length_ms: int
    thousandths: int
    amount: int
    spent: int
    spent_ms: int
    ends_ms: int
    workflow: str = ""


@dataclass(frozen=True, slots=True)
class BudgetRenewed:
    """A budget began a new period, or its rolling window advanced by a step.

    Attributes:
        quota: Quota name.
        kind: Budgeted resource kind, `cost` or a kind of tokens.
        period: Budget period: day, week, month, rolling or lifetime.
        length_ms: Duration of a rolling period.
        spent: Amount spent in the finished period or step, in whole unit-seconds.
        spent_ms: Remainder of the amount spent, in unit-milliseconds.
        ends_ms: End of the new period or step.
        workflow: For a workflow budget, the workflow, or `(none)`.
    """

    quota: str
    kind: str
    period: int
    length_ms: int
    spent: int
    spent_ms: int
    ends_ms: int
    workflow: str = ""


@dataclass(frozen=True, slots=True)
class SpendingAdjusted:
    """An operator corrected the spending on the budgets of one kind, or a new budget counted earlier spending.

    Attributes:
        quota: Quota name.
        kind: Budgeted resource kind, `cost` or a kind of tokens.
        amount: Unit-seconds added. A credit is negative, and stops where a budget has no spending.
        reason: The operator's explanation.
        workflow: For a workflow budget, the workflow, or `(none)`.
        period: For earlier spending, the period of the one budget that counts it.
        length_ms: The length of that period, if it is rolling.
        steps_ago: The step of a rolling period to which the amount belongs. 0 is the current one.
        spares_until_ms: If the earlier spending left nothing of the budget, the time at which that was set.
            The budget does not preempt the open-ended work that was granted by then.
    """

    quota: str
    kind: str
    amount: int
    reason: str
    workflow: str = ""
    period: int = 0
    length_ms: int = 0
    steps_ago: int = 0
    spares_until_ms: int = 0


@dataclass(frozen=True, slots=True)
class EarlierSpendingAwaited:
    """A new budget is in force, but lacks the earlier spending of its period until a `SpendingAdjusted` adds it.

    Attributes:
        quota: Quota name.
        kind: Budgeted resource kind, `cost` or a kind of tokens.
        period: The budget's period.
        length_ms: The length of that period, if it is rolling.
        within: The subtrees of the scoped caller who set the budget. Only their work is counted.
    """

    quota: str
    kind: str
    period: int
    length_ms: int
    within: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class BudgetDelegated:
    """Part of a budget was delegated to the bearer of a token.

    Attributes:
        delegation_id: The new delegation.
        digest: Digest of the token.
        parent: Delegation that was subdivided, or 0.
        quota: Quota that owns the budget.
        agent_id: Delegating agent.
        principal: Authenticated caller.
        amounts: Delegated amounts, in unit-seconds.
        expires_ms: Time when the delegation expires.
    """

    delegation_id: int
    digest: str
    parent: int
    quota: str
    agent_id: str
    principal: str
    amounts: Vector
    expires_ms: int


@dataclass(frozen=True, slots=True)
class DelegationEnded:
    """A budget delegation ended and its balance was refunded.

    Attributes:
        delegation_id: The delegation.
        reason: `RETURNED` or `EXPIRED`.
        agent_id: Delegating agent.
        left: Refunded amounts, in unit-seconds.
    """

    delegation_id: int
    reason: str
    agent_id: str
    left: Vector

"""Quota and budget settings, and the events for quotas that exceed them.

Storage format: append fields with defaults; never rename or reorder them.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.adjustments import Adjustment
from raftalloc.core.model.quotas.periods import (
    DEFAULT_WARNINGS,
    MONTH,
    is_billed_kind,
    max_period_ms,
)

NO_COUNT_LIMIT: Final = -1
"""No limit on the number of allocations."""
GRACE_UNSET: Final = -1
"""Inherit the parent's grace period. The root defaults to `GRACE_MS`."""
GRACE_MS: Final = 300_000
ANY_VERSION: Final = -1
"""Skip the version check."""
SAME_WEIGHT: Final = -1
"""Leave the weight unchanged."""
UNLIMITED_COUNT: Final = 1 << 50
"""Larger than any possible allocation count."""

REFUSE: Final = 1
PREEMPT: Final = 2
PREEMPT_OPEN_ENDED: Final = 3
AT_ZERO_NAMES: Final = {
    REFUSE: "refuse",
    PREEMPT: "preempt",
    PREEMPT_OPEN_ENDED: "preempt_open_ended",
}
WARNINGS_MAX: Final = 8
BUDGETS_MAX: Final = 16
"""Maximum budgets per quota."""
NO_WORKFLOW: Final = "(none)"
"""The name under which all work without a workflow shares a workflow budget."""
WORKFLOWS_LISTED_MAX: Final = 100
IDLE_TIMEOUT_MS_MIN: Final = 60_000
"""A shorter GPU idle timeout would span too few reports."""
SECOND_MS: Final = 1000


BudgetKey = tuple[str, int, int]
"""The kind, period and length, which identify a budget within its quota."""


@dataclass(frozen=True, slots=True)
class Budget:
    """A limit on cumulative usage of one kind per period.

    Attributes:
        amount: Unit-seconds per period.
        length_ms: Duration of a rolling period.
        at_zero: Action on exhaustion. `REFUSE` rejects new requests; `PREEMPT` also ends active
            allocations after a grace period. `PREEMPT_OPEN_ENDED` ends only those without a duration, once
            spending and commitments together reach the budget.
        warnings: Thresholds, in thousandths, that emit `BudgetReached`.
    """

    kind: str
    amount: int
    period: int = MONTH
    length_ms: int = 0
    at_zero: int = REFUSE
    warnings: tuple[int, ...] = DEFAULT_WARNINGS

    @property
    def key(self) -> tuple[str, int, int]:
        """The budget's identity: a quota has at most one budget per kind and period."""
        return self.kind, self.period, self.length_ms

    @property
    def total_unit_ms(self) -> int:
        """The budget size in unit-milliseconds."""
        return self.amount * SECOND_MS

    @property
    def longest_ms(self) -> int:
        """The longest period in UTC. `Account.longest_ms` adds what the billing time zone does."""
        return max_period_ms(self.period, self.length_ms)


@dataclass(frozen=True, slots=True)
class QuotaSpec:
    """A quota's settings other than its limits and weight. Omitted kinds are unset.

    Attributes:
        nominal: Guaranteed amount; see `state.quotas.lending`.
        borrowing: Maximum usage above the nominal quota.
        lending: Maximum nominal quota that others may borrow.
        agent_limits: Limits on each agent's usage in this subtree. For each kind, the nearest quota
            that sets a limit applies.
        allocations_max: Maximum active allocations in this subtree.
        agent_allocations_max: Maximum active allocations per agent in this subtree.
        soft: Record violations as `QuotaPassed` instead of rejecting requests.
        refuse_unknown: Reject agent types without a configured quota. Read only from `default`.
        grace_ms: Grace period before preemption when the quota is exceeded.
        burst: Allowed temporary excess, in thousandths of the limits; 0 disables bursts.
        burst_ms: Maximum duration of a burst.
        burst_priority: Lowest priority allowed to burst.
        adjustments: Automatic adjustment rules, with unique names.
        workflow_budgets: Budgets that each workflow in this subtree has for itself.
        nominal_from_parent: `nominal` is a share of the parent's; see `quota.nominal_shares`.
        nested_agent_limits: The per-agent limits apply beside the inherited ones, not instead.
        default_duration_ms: The duration of a request that names none; see `quota.durations`.
        max_duration_ms: The longest duration that may be requested; 0 means unlimited.
        gpu_idle_timeout_ms: How long work may leave its GPUs idle; 0 inherits the parent's.
        models: Patterns for the models that calls in this subtree may name. Empty allows all.
    """

    nominal: Vector = ()
    borrowing: Vector = ()
    lending: Vector = ()
    agent_limits: Vector = ()
    allocations_max: int = NO_COUNT_LIMIT
    agent_allocations_max: int = NO_COUNT_LIMIT
    soft: bool = False
    refuse_unknown: bool = False
    budgets: tuple[Budget, ...] = ()
    grace_ms: int = GRACE_UNSET
    burst: int = 0
    burst_ms: int = 0
    burst_priority: int = 0
    adjustments: tuple[Adjustment, ...] = ()
    workflow_budgets: tuple[Budget, ...] = ()
    nominal_from_parent: bool = False
    nested_agent_limits: bool = False
    default_duration_ms: int = 0
    max_duration_ms: int = 0
    gpu_idle_timeout_ms: int = 0
    models: tuple[str, ...] = ()

    @property
    def kinds(self) -> tuple[str, ...]:
        """The distinct resource kinds in these amounts and budgets."""
        named = (*self.nominal, *self.borrowing, *self.lending, *self.agent_limits)
        budgeted = (budget.kind for budget in (*self.budgets, *self.workflow_budgets))
        budgets = (kind for kind in budgeted if not is_billed_kind(kind))
        return tuple(dict.fromkeys((*(kind for kind, _ in named), *budgets)))

    @property
    def adjusted_kinds(self) -> Iterator[str]:
        """The kinds that the adjustment rules name. An empty one stands for all."""
        for rule in self.adjustments:
            yield from (rule.kind, *dict(rule.bounds), *(each.kind for each in rule.conditions))


NO_QUOTA_SPEC: Final = QuotaSpec()


@dataclass(frozen=True, slots=True)
class QuotaNode:
    """The complete desired configuration of one quota.

    Attributes:
        weight: Fair-share weight in thousandths, or `SAME_WEIGHT`. With weight 0, a quota can use
            its nominal amount but borrows last and is reclaimed from first.
        version: Expected current version (0 if never changed), or `ANY_VERSION`. A mismatch rejects
            the change.
    """

    name: str
    parent: str
    limits: Vector = ()
    weight: int = SAME_WEIGHT
    allowance: QuotaSpec = NO_QUOTA_SPEC
    version: int = ANY_VERSION


@dataclass(frozen=True, slots=True)
class EarlierSpending:
    """The spending of a quota's subtree in a new budget's period before the budget existed.

    Attributes:
        amount: Unit-seconds.
        steps_ago: For a rolling budget, the step to which the amount belongs. 0 is the current one.
        read_ms: The time until which the amount was read. It is void once that period has ended.
    """

    quota: str
    kind: str
    period: int
    length_ms: int
    amount: int
    steps_ago: int
    read_ms: int

    @property
    def key(self) -> BudgetKey:
        return self.kind, self.period, self.length_ms


@dataclass(frozen=True, slots=True)
class QuotaPassed:
    """A grant exceeded a soft quota.

    Attributes:
        allocation_id: The allocation.
        quota: Quota name.
        rule: Exceeded setting: `limit`, `borrowing`, `allocations`, `agent` or `agent_allocations`.
        kind: Resource kind; empty for a limit on the number of allocations.
        limit: The limit, in canonical units or allocations.
        used: Usage including this grant, in the same unit.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
    """

    allocation_id: int
    quota: str
    rule: str
    kind: str
    limit: int
    used: int
    agent_id: str
    workflow_id: str


@dataclass(frozen=True, slots=True)
class QuotaOverrun:
    """A quota's usage started or stopped exceeding its allowed amount.

    Attributes:
        quota: Quota name.
        deadline_ms: Time from which the excess is preempted, as far as it can be, or 0 if the overrun has ended.
    """

    quota: str
    deadline_ms: int = 0


@dataclass(frozen=True, slots=True)
class QuotaBurst:
    """A quota's burst started, ended or finished recharging.

    Attributes:
        quota: Quota name.
        until_ms: Time until which the limits may be exceeded, or 0 if not bursting.
        spent: Whether the burst time ran out while usage was still above the limits. Together with
            `full_ms`, usage is back within them and no burst can start before that time.
        full_ms: Time when the full burst duration is available again.
    """

    quota: str
    until_ms: int = 0
    spent: bool = False
    full_ms: int = 0


def qualify_workflow(workflow_id: str, tenant: str) -> str:
    """Return the name under which a quota above a tenant tracks one of its workflows."""
    return f"{workflow_id or NO_WORKFLOW} (tenant {tenant})"

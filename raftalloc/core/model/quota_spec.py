"""What a quota node allows beyond plain limits, one change of the tree, and what a soft node let pass: records.

Storage formats (`formats`): append fields with defaults, never rename or reorder.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.adjustments import Adjustment
from raftalloc.core.model.periods import MONTH, WARNINGS, longest_ms
from raftalloc.core.model.quantities import Vector

NO_COUNT: Final = -1
"""Any number of allocations."""
GRACE_UNSET: Final = -1
"""As the node above has it; of root GRACE_MS."""
GRACE_MS: Final = 300_000
ANY_VERSION: Final = -1
"""A change that does not mind what the node is now."""
SAME_WEIGHT: Final = -1
"""A change that leaves the weight as it is."""
ANY_NUMBER: Final = 1 << 50
"""Of allocations: above any count."""

REFUSE: Final = 1
PREEMPT: Final = 2
AT_ZERO_NAMES: Final = {REFUSE: "refuse", PREEMPT: "preempt"}
WARNINGS_MAX: Final = 8
BUDGETS_MAX: Final = 16
"""Of one quota node."""
SECOND_MS: Final = 1000


@dataclass(frozen=True, slots=True)
class Budget:
    """amount: unit-seconds in a period. length_ms: of a rolling one. warnings: thousandths at which an event says so.

    at_zero: REFUSE what is new, or PREEMPT what runs as well, after its grace.
    """

    kind: str
    amount: int
    period: int = MONTH
    length_ms: int = 0
    at_zero: int = REFUSE
    warnings: tuple[int, ...] = WARNINGS

    @property
    def key(self) -> tuple[str, int, int]:
        """What tells the budgets of a node apart: it has one for each kind and period."""
        return self.kind, self.period, self.length_ms

    @property
    def total(self) -> int:
        """In unit-ms."""
        return self.amount * SECOND_MS

    @property
    def longest_ms(self) -> int:
        """What runs longer than this is asked for no more at once."""
        return longest_ms(self.period, self.length_ms)


@dataclass(frozen=True, slots=True)
class Allowance:
    """The rules of one quota node; a kind that is absent is unset.

    nominal, borrowing, lending: see `lending`. agent_limits: what each agent may hold of what is charged at and below
    the node; the nearest node above an agent type that names a kind decides. allocations_max, agent_allocations_max:
    live allocations at and below it, and of each agent there. soft: what this node's rules and limits forbid is granted
    and marked. refuse_unknown (of `default`): agent types that nobody set a quota for are refused.
    budgets: see `Budget`. grace_ms: how long holders have where the node has more than its rules allow (`overruns`).
    burst: how far its limits may be passed, in thousandths of them, 0: not at all; for burst_ms at a time, by requests
    of burst_priority and above (`bursts`). adjustments: rules that change all this by themselves, each of another name.
    """

    nominal: Vector = ()
    borrowing: Vector = ()
    lending: Vector = ()
    agent_limits: Vector = ()
    allocations_max: int = NO_COUNT
    agent_allocations_max: int = NO_COUNT
    soft: bool = False
    refuse_unknown: bool = False
    budgets: tuple[Budget, ...] = ()
    grace_ms: int = GRACE_UNSET
    burst: int = 0
    burst_ms: int = 0
    burst_priority: int = 0
    adjustments: tuple[Adjustment, ...] = ()

    @property
    def kinds(self) -> tuple[str, ...]:
        """Every kind that it names."""
        named = (*self.nominal, *self.borrowing, *self.lending, *self.agent_limits)
        budgets = (budget.kind for budget in self.budgets)
        return tuple(dict.fromkeys((*(kind for kind, _ in named), *budgets)))


NO_ALLOWANCE: Final = Allowance()


@dataclass(frozen=True, slots=True)
class QuotaNode:
    """A quota node as it is to be: all of it, but for a weight of SAME_WEIGHT.

    weight: in thousandths; 0: it may use its own quota, and is the last to borrow and the first to give back.
    version: what the node must be at, else the change is refused; 0: never changed; ANY_VERSION: whatever it is at.
    """

    name: str
    parent: str
    limits: Vector = ()
    weight: int = SAME_WEIGHT
    allowance: Allowance = NO_ALLOWANCE
    version: int = ANY_VERSION


@dataclass(frozen=True, slots=True)
class QuotaPassed:
    """A soft quota node granted what its rules forbid. `rule`: limit, borrowing, allocations, agent, agent_allocations.

    kind: '' where allocations are counted. limit, used: with this grant, in canonical units or allocations.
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
    """A quota node holds more than its rules allow; from deadline_ms on some of it is ended. 0: it does no longer."""

    quota: str
    deadline_ms: int = 0


@dataclass(frozen=True, slots=True)
class QuotaBurst:
    """A quota node passes its limits until until_ms, by what its burst allows; 0: not now.

    spent: its time is up, and it holds more than its limits still. full_ms: when all of its time is there again.
    """

    quota: str
    until_ms: int = 0
    spent: bool = False
    full_ms: int = 0

"""Check that racing calls with exact estimates spend at least 95% of a budget, and never more than all."""

from raftalloc.core.model.quotas.periods import WORKFLOW_IDLE_MS
from raftalloc.core.model.throttling.throttle import HOLD_MS
from tools.simulation.oracles.violation import Violation

BUDGET = 1_000
"""In currency units. A token costs one."""
CALL_MAX = BUDGET // 20


class BudgetOracle:
    """Sees only the calls that one workflow's limiters admit and refuse, and cluster time."""

    def __init__(self, started_ms: int) -> None:
        self._started_ms, self._spent = started_ms, 0

    def on_admitted(self, cost: int, cluster_ms: int) -> None:
        self._spent += cost
        if self._spent > BUDGET and cluster_ms - self._started_ms < WORKFLOW_IDLE_MS:
            raise Violation("budget-bound", f"calls spent {self._spent} of {BUDGET}")

    def on_refused(self, cost: int, cluster_ms: int) -> None:
        """A call that fits may be refused only after a hold has expired and been charged."""
        if self._spent + cost <= BUDGET and cluster_ms - self._started_ms < HOLD_MS:
            raise Violation(
                "budget-use", f"{cost} was refused with {self._spent} of {BUDGET} spent"
            )

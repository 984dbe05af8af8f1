"""Give the budgets that a simulation adds their earlier spending, real and simulated, as the leader would."""

from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from raftalloc.core.model.accounting.pricing import SCALED_PER_PICO
from raftalloc.core.model.commands import CommandEnvelope, CountEarlierSpending
from raftalloc.core.model.quotas.periods import COST
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.quota import window_costs
from raftalloc.core.quota.spending import subtree_load
from raftalloc.server.past_spending import NewBudget, Totals, list_incomplete

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.service.reads.whatif import Fork, StepResult


class SimulatedBudgets:
    """Submits a simulation's commands, and completes the budgets that they add.

    Attributes:
        missing: (step number, budget) for those whose real spending was not known.
    """

    def __init__(self, fork: Fork, known: Sequence[Any]) -> None:
        """`known` has (step number, budget, real totals) for the `missing` of earlier runs."""
        self.missing: list[tuple[int, NewBudget]] = []
        self._fork = fork
        self._real_totals: dict[tuple[int, str, object], Totals] = {}
        self._loads: dict[tuple[str, str], list[tuple[int, int]]] = {}
        """(time, load) at each change, by quota and kind, until its last new budget."""
        self._incomplete_before = {each[:3] for each in list_incomplete(fork.state)}
        self._last_step = -1
        for step, packed, totals in known:
            budget = NewBudget.unpack(packed)
            self._real_totals[step, budget.quota, budget.key] = totals
            self._loads[budget.quota, budget.kind] = []
            self._last_step = max(self._last_step, step)
        if known:
            fork.on_change = self._record_loads
            self._record_loads()

    def submit(self, step: int, envelope: CommandEnvelope) -> StepResult:
        """Apply a step's command. The result includes the events that complete its budgets."""
        result = self._fork.submit(envelope)
        spending = tuple(
            part
            for budget in list_incomplete(self._fork.state)
            if budget[:3] not in self._incomplete_before
            for part in budget.to_spending(self._totals(step, budget))
        )
        if step == self._last_step:
            self._fork.on_change = None
        if not spending:
            return result
        counted = self._fork.submit(CommandEnvelope(CountEarlierSpending(spending)))
        return replace(result, events=result.events + counted.events)

    def _totals(self, step: int, budget: NewBudget) -> Totals:
        real = self._real_totals.get((step, budget.quota, budget.key))
        if real is None:
            self.missing.append((step, budget))
            return [0]
        pairs = zip(budget.starts, real, strict=True)
        return [total + self._simulated(budget, from_ms) for from_ms, total in pairs]

    def _simulated(self, budget: NewBudget, from_ms: int) -> int:
        """Return the unit-seconds that the fork's allocations and reservations have spent since a time."""
        changes = [*self._loads[budget.quota, budget.kind], (budget.at_ms, 0)]
        spent = sum(
            load * max(0, min(end_ms, budget.at_ms) - max(start_ms, from_ms))
            for (start_ms, load), (end_ms, _) in pairwise(changes)
        )
        return spent // (SECOND_MS * (SCALED_PER_PICO if budget.kind == COST else 1))

    def _record_loads(self) -> None:
        state = self._fork.state
        for (quota, kind), changes in self._loads.items():
            row = state.quotas.row(quota)
            load = subtree_load(state, row, kind) if row >= 0 else 0
            if kind == COST:
                load += window_costs.subtree_load(state, row)
            changes.append((self._fork.now_ms, load))

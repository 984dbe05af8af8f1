"""Give a new budget the spending of its period so far, which only the rollups have."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from raftalloc.core import work
from raftalloc.core.access.quota_changes.tree import Tree
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.quotas.calendars import next_period_start
from raftalloc.core.model.quotas.quota_spec import EarlierSpending
from raftalloc.core.quota.spending import covered_kinds
from raftalloc.core.state.quotas.tree import DEFAULT, QUOTA_DEPTH_MAX, ROOT
from raftalloc.server.convert.costs import prices_to_proto

if TYPE_CHECKING:
    from raftalloc.core.model.commands import ApplyQuotas
    from raftalloc.core.model.quotas.quota_spec import Budget
    from raftalloc.core.state.root import State
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.rollups import RollupReads
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine

STEPS_PER_READ: Final = 4
"""A rolling window is read in parts of this many steps, each of which leaves the window as one."""


class NewBudgets:
    """Completes the commands that add budgets. Use it under the engine's gate."""

    def __init__(self, *, engine: Engine, rollups: RollupReads, clock: ClusterClock) -> None:
        self._engine = engine
        self._rollups = rollups
        self._clock = clock

    async def with_spending(self, command: ApplyQuotas, call: Call) -> ApplyQuotas:
        """Return the command with the earlier spending. Raises like `RollupReads.run`."""
        state = self._engine.state
        if not (state.rules.earlier_spending and _may_have_spent(state)):
            return command
        now_ms = self._clock.now_ms()
        found = []
        for budget, quotas in _find_new_budgets(state, command).values():
            # Each total runs until now, so the difference of two is the spending between their starts.
            starts = _list_starts(budget, now_ms)
            totals = [await self._read(command, budget.kind, each, call) for each in starts]
            for number, (later, total) in enumerate(pairwise([Counter[str](), *totals])):
                found += [
                    EarlierSpending(
                        quota,
                        *budget.key,
                        min(amount, periods.AMOUNT_S_MAX),
                        number * STEPS_PER_READ,
                        now_ms,
                    )
                    for quota in quotas
                    if (amount := total[quota] - later[quota]) > 0
                ]
        return replace(command, earlier_spending=tuple(found))

    async def _read(
        self, command: ApplyQuotas, kind: str, from_ms: int, call: Call
    ) -> Counter[str]:
        """Return the spending of each subtree, in the tree as the command leaves it."""
        state = self._engine.state
        prices = prices_to_proto(state.prices).SerializeToString()
        covered = covered_kinds(state, kind)
        by_type = await self._rollups.run(call, "spending", prices, kind, covered, from_ms)
        tree = Tree(self._engine.state, command)
        totals = Counter[str]()
        for agent_type, amount in work.counted(by_type.items(), 3):
            quota = _find_payer(tree, agent_type)
            totals.update(dict.fromkeys((quota, *tree.ancestors(quota)), amount))
        return totals


def _find_payer(tree: Tree, agent_type: str) -> str:
    """Return an agent type's quota. A deleted quota's spending stays with its nearest remaining ancestor."""
    name = agent_type
    for _ in range(QUOTA_DEPTH_MAX):
        if name == ROOT or tree.parent(name):
            return name
        name = tree.state.quotas.lineage.last_parent(name) or DEFAULT
    return DEFAULT


def _may_have_spent(state: State) -> bool:
    """Return False for a cluster that is still being set up, which then needs no rollup worker."""
    has_calls = state.meters.active or state.meters.retired
    accounts = (each for row in state.budgets.by_row.values() for each in row)
    return bool(state.token or has_calls) or not all(each.idle for each in accounts)


def _find_new_budgets(state: State, command: ApplyQuotas) -> dict[object, tuple[Budget, list[str]]]:
    """Return one budget of each new kind and period, with the quotas that get such a budget."""
    current = Tree(state)
    found: dict[object, tuple[Budget, list[str]]] = {}
    for quota in work.counted(command.nodes, 3):
        stored = {each.key for each in current.spec(quota.name).budgets}
        for budget in quota.allowance.budgets:
            if budget.key not in stored:
                found.setdefault(budget.key, (budget, []))[1].append(quota.name)
    return found


def _list_starts(budget: Budget, now_ms: int) -> list[int]:
    """Return the start of the current period, or those of a rolling window's parts, latest first."""
    if budget.period == periods.ROLLING:
        steps = range(STEPS_PER_READ, periods.ROLLING_STEPS + 1, STEPS_PER_READ)
        return [now_ms - budget.length_ms * each // periods.ROLLING_STEPS for each in steps]
    in_previous_ms = next_period_start(budget.period, now_ms) - budget.longest_ms - 1
    return [next_period_start(budget.period, in_previous_ms)]

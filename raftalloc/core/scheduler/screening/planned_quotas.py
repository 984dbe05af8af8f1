"""Find the options of queue buckets that would take the headroom which a plan needs under one quota.

The checks are a subset of those in `backfill.planned_quota.find_conflict`. All the buckets must be
under that quota.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.placement.timeline import allocations_released_by
from raftalloc.core.quota import checks
from raftalloc.core.quota.checks import Charge, Shortfall
from raftalloc.core.scheduler.backfill.planned_quota import (
    QuotaForecast,
    planned_charge,
    plans_under,
    total_charged,
)
from raftalloc.core.scheduler.backfill.spare_access import binding_part_for_queue
from raftalloc.core.scheduler.screening import ceilings
from raftalloc.core.scheduler.screening.options import Options
from raftalloc.core.scheduler.screening.quotas import group_by_spender
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.root import State


def select_conflicting(state: State, options: Options, row: int, blocked: Mask) -> Mask:
    """Select the options that exceed a ceiling of the plans under a quota, or are already `blocked`."""
    exceeded = blocked.copy()
    plans = _binding_plans(state, row)
    if not plans:
        return exceeded
    by_plans = ceilings.PlanCeilings(state, options.slots, plans, on_quota=True)
    charges = [planned_charge(state, plan) for plan in work.counted(plans, 10)]
    lines = by_plans.in_order(range(len(plans)))
    forecasts: dict[int, QuotaForecast] = {}
    for starting in lines:
        if not np.count_nonzero(by_plans.reaches[starting] > exceeded):
            continue
        at_ms = max(plans[starting].event.start_ms, state.now_ms)
        if at_ms not in forecasts:
            forecasts[at_ms] = QuotaForecast(state, at_ms, allocations_released_by(state, at_ms))
        others = [line for line in by_plans.active_at(starting, lines) if line != starting]
        for rule in forecasts[at_ms].rules(charges[starting], ()):
            if rule.row == row:
                usage = _RuleUsage(state, forecasts[at_ms], charges[starting], rule)
                kept = {line: [usage.of_plan(charges[line])] for line in others}
                spare = np.array([min(max(rule.free - rule.requested, 0), NO_LIMIT)])
                exceeded |= by_plans.exceeded_at(
                    starting, usage.of_options(options)[None], spare, kept
                )
    return exceeded


def precedence_keys(state: State, slots: Column) -> dict[int, object]:
    """Describe which plans bind which of some `QUOTA_KEPT` buckets, with one key for each of their quotas.

    Most changes of order leave most keys the same, and those quotas need no new screening.
    """
    quotas = state.quotas
    plans = ceilings.plans_with_own_rank(state, list(state.planned_starts.by_id.values()))
    if not plans:
        return {}
    binds = ceilings.PlanCeilings(state, slots, plans, on_quota=True).binds
    rows = state.queue.buckets.quota_row[slots]
    lines_by_row: dict[int, list[int]] = {row: [] for row in rows.tolist()}
    for line, plan in enumerate(work.counted(plans, 3)):
        for row in quotas.chain(quotas.charged_row(state.payer_of(plan.event))):
            lines_by_row.get(row, []).append(line)
    keys: dict[int, object] = {}
    for row, lines in work.counted(lines_by_row.items(), 10 + len(slots) // 100):
        (positions,) = (rows == row).nonzero()
        bound = binds.take(lines, axis=0).take(positions, axis=1)
        keys[row] = [plans[line] for line in lines], slots[positions].tobytes(), bound.tobytes()
    return keys


def _binding_plans(state: State, row: int) -> list[PlannedStart]:
    """Return the plans that keep some of a quota. Claims already count as its usage."""
    plans = plans_under(state, state.planned_starts.by_id.values(), row)
    plans = [plan for plan in plans if not plan.kind.is_claim]
    plans = ceilings.plans_with_own_rank(state, plans[: ceilings.PLANS_MAX])
    return [binding_part_for_queue(state, plan) for plan in plans]


class _RuleUsage:
    """The least by which other work lowers the headroom that a planned charge has under one rule."""

    def __init__(
        self, state: State, forecast: QuotaForecast, planned: Charge, rule: Shortfall
    ) -> None:
        self._state = state
        self._column = rule.column
        self._agent = checks.limited_agent(state, planned, rule.rule)
        self._lending = None
        if rule.rule == checks.BORROWING:
            self._lending = forecast.lending(rule.column, ())

    def of_options(self, options: Options) -> Column:
        amounts = options.charged(self._column)
        if self._agent:
            heads, groups = group_by_spender(self._state, options.slots)
            is_agent = [self._is_counted(head.agent_id, head.agent_type) for head in heads]
            amounts = amounts * np.array(is_agent)[groups]
        if self._lending:
            amounts = amounts - self._lending.unused_private(options.paths, self._column).sum(
                axis=0
            )
        return amounts

    def of_plan(self, charge: Charge) -> int:
        if not self._is_counted(charge.agent_id, charge.agent_type):
            return 0
        amount = total_charged(charge, self._column)
        if self._lending:
            quotas = self._state.quotas
            path = np.array(list(quotas.chain(quotas.charged_row(charge.agent_type))))
            amount -= int(self._lending.unused_private(path, self._column).sum())
        # The sum over all plans must fit int64.
        return min(max(amount, 0), NO_LIMIT // ceilings.PLANS_MAX)

    def _is_counted(self, agent_id: str, agent_type: str) -> bool:
        return self._agent is None or self._agent.owns(self._state, agent_id, agent_type)

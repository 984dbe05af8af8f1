"""Track the quota rules that still block a request as victims are chosen.

A violated limit becomes a `Deficit`, and each victim that counts towards it reduces it by its own
amount. For example, a quota is limited to 10 CPUs and uses 9. A request for 4 has a deficit of 3.

Borrowing is not linear: what a victim frees for others depends on each quota's lending limit. Those
deficits are therefore recomputed from an overlay: a view of the quota tree without the victims. A
budget has no deficit, because preemption does not refund what was spent.
"""

from dataclasses import dataclass
from functools import cache, partial

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare.borrowers import BorrowingOverlay
from raftalloc.core.preemption.capacity import Target
from raftalloc.core.preemption.eligibility import column, holders_of
from raftalloc.core.quota import burst, checks
from raftalloc.core.quota.claims import claimed_quota
from raftalloc.core.quota.model_usage import Parts
from raftalloc.core.scheduler.capacity_waits.replacements import Replacement
from raftalloc.core.scheduler.feasibility import build_charge
from raftalloc.core.state.quotas.tenancy import Agent
from raftalloc.core.state.root import State

ALLOCATION_COUNT = -1
"""Stands for the kind in a limit on the number of allocations."""


@dataclass(slots=True)
class Deficit:
    """Usage that must end in a quota's subtree, or just for one agent in it.

    `kind` is a resource column or `ALLOCATION_COUNT`.
    """

    quota: int
    kind: int
    amount: int
    agent: Agent | None = None

    def holders(self, state: State, rows: Column) -> Column:
        """Select the allocations that count towards this usage."""
        quotas = column(state, "quota")[rows]
        inside = [
            quota
            for quota in np.unique(quotas).tolist()
            if state.quotas.in_subtree(quota, self.quota)
        ]
        rows = rows[np.isin(quotas, inside)]
        if self.agent:
            rows = self.agent.select(state, rows)
        if self.kind == ALLOCATION_COUNT:
            return rows
        return holders_of(state, rows, self.kind)


class QuotaTrial:
    """The quota that `members` members of a request lack for the run that `target` describes.

    That run starts after the victims' grace period. No victim helps if it `exceeds_budget`.
    """

    def __init__(self, state: State, target: Target, members: int) -> None:
        self._state = state
        self._target = target
        self._deficits: list[Deficit] = []
        # Requested amounts of the kinds that exceed a borrowing bound. These are not in `_deficits`.
        self._requested_over_bound: dict[int, int] = {}
        self._overlay = BorrowingOverlay(state)
        self._committed = cache(self._committed_amount)
        # The request's quota and its ancestors, leaf first.
        self._chain = list(state.quotas.chain(state.quotas.charged_row(target.option.agent_type)))
        self.exceeds_budget = False
        # A migration's replacement needs no quota, because the original stays charged for both.
        if isinstance(target.option, Replacement):
            return
        charge = partial(build_charge, state, target.option, target.demand, members)
        # A charge lasts from now until its argument (0 for no end). Budgets pay only for the run, so
        # check them as if it started now. The other rules must hold until its real end.
        grace_ms = target.start_ms - state.now_ms
        until_ms = target.end_ms - grace_ms if target.end_ms else 0
        self.exceeds_budget = any(checks.check_budgets(state, charge(until_ms), self._chain))
        for shortfall in checks.find_shortfalls(state, charge(target.end_ms)):
            if shortfall.rule == checks.BORROWING:
                self._requested_over_bound[shortfall.column] = shortfall.requested
            elif shortfall.rule not in checks.BUDGET_RULES:
                self._deficits.append(self._to_deficit(shortfall))

    def deficits(self) -> list[Deficit]:
        """Return the deficits that remain with the victims released so far."""
        remaining = [deficit for deficit in self._deficits if deficit.amount > 0]
        for kind, requested in self._requested_over_bound.items():
            # The two callables give each quota's load without the victims, and what is promised
            # to others. `headroom.row` is the quota on the chain that allows the least.
            headroom = self._state.quotas.lending.available_with(
                self._chain,
                kind,
                partial(self._overlay.load, kind=kind),
                partial(self._committed, kind),
            )
            if headroom.amount < requested:
                remaining.append(Deficit(headroom.row, kind, requested - headroom.amount))
        return remaining

    def release(self, victim: int, parts: Parts, sign: int) -> None:
        """Refund a victim's charge (`sign` +1) or undo that (-1)."""
        if not (self._deficits or self._requested_over_bound):
            return
        state = self._state
        amounts = dict(parts)
        quota = state.allocations.get(victim, "quota")
        for deficit in self._deficits:
            is_counted = deficit.agent is None or deficit.agent.owns_row(state, victim)
            if is_counted and state.quotas.in_subtree(quota, deficit.quota):
                freed = 1 if deficit.kind == ALLOCATION_COUNT else amounts.get(deficit.kind, 0)
                deficit.amount -= sign * freed
        if self._requested_over_bound:
            self._overlay.charge(quota, amounts.items(), -sign)

    def _to_deficit(self, shortfall: checks.Shortfall) -> Deficit:
        """Convert a shortfall now to the usage that must end by the target's start."""
        state = self._state
        option = self._target.option
        quota = shortfall.row
        kind = shortfall.column
        amount = shortfall.requested - shortfall.free
        # A burst lets the request exceed the limit, so that much less has to end.
        if shortfall.rule == checks.LIMIT and self._can_burst(quota):
            amount -= burst.max_limit(state, option.priority, quota, kind) - shortfall.limit
        # None unless the rule is a per-agent limit.
        agent = checks.limited_agent(state, option, shortfall.rule)
        # Other preemptors have claims on the quota. The shortfall counts their peak from now on, so
        # replace that by their peak from the target's start. It can be lower, because by then their
        # victims may have freed more than they need.
        claimed = partial(claimed_quota, state, quota, kind, option.request_id, agent)
        amount -= claimed(from_ms=0)
        amount += claimed(from_ms=self._target.start_ms)
        return Deficit(quota, kind, amount, agent)

    def _can_burst(self, quota: int) -> bool:
        """Return whether a quota may still exceed its limits when the target starts."""
        current = self._state.quotas.bursts.get(quota)
        runs_out = current is not None and 0 < current.until_ms <= self._target.start_ms
        return not runs_out and burst.burst_remaining_ms(self._state, quota) > 0

    def _committed_amount(self, kind: int, quota: int) -> int:
        """Return what other claims and upcoming reservations will need of a quota during the run."""
        state = self._state
        target = self._target
        claimed = claimed_quota(
            state, quota, kind, target.option.request_id, agent=None, from_ms=target.start_ms
        )
        return claimed + checks.booked_peak(state, quota, kind, state.now_ms, target.end_ms)

"""Reference model of calendar budgets, using Python's calendar. Rolling periods are not modelled."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from raftalloc.core.model import events
from raftalloc.core.model.events import BudgetReached, BudgetRenewed, Preempting
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.quotas.periods import EXHAUSTED
from raftalloc.core.model.quotas.quota_spec import PREEMPT, Budget
from tests.core.oracle.delegations import Delegations
from tests.core.oracle.sums import budgeted_amount

if TYPE_CHECKING:
    from tests.core.oracle.reference import Live, Request

DAY_MS = 86_400_000
LONGEST_MS = {periods.DAY: DAY_MS, periods.WEEK: 7 * DAY_MS, periods.MONTH: 31 * DAY_MS}
Key = tuple[str, tuple[str, int, int]]


def start_of(period: int, at_ms: int) -> int:
    """Return the first millisecond of the day, week or month."""
    at = datetime.fromtimestamp(at_ms // 1000, UTC)
    day = at.replace(hour=0, minute=0, second=0)
    if period == periods.WEEK:
        day -= timedelta(days=day.weekday())
    if period == periods.MONTH:
        day = day.replace(day=1)
    return int(day.timestamp()) * 1000


def end_of(period: int, at_ms: int) -> int:
    """Return the first millisecond of the next period."""
    end = at_ms
    while start_of(period, end) == start_of(period, at_ms):
        end = (end // DAY_MS + 1) * DAY_MS
    return end


def committed_until(live: Live, kind: str) -> int:
    """Return the end of an allocation's commitment, or 0. Only a rate commits to a reservation's end."""
    grant = live.grant
    if kind.startswith(("api_quota", "query_capacity")):
        return live.ends_ms
    if grant.end_imposed:
        return grant.wish.end_ms
    is_draw = grant.reservation_id or grant.wish.window_id
    return 0 if is_draw and not grant.wish.end_ms else live.ends_ms


@dataclass
class Spending(Delegations):
    """The part of `World` that tracks spending.

    `uses` lists each change of usage by (quota, kind), and `since` the start of each budget.
    """

    uses: list[tuple[int, Counter[tuple[str, str]]]] = field(default_factory=list)
    since: dict[Key, int] = field(default_factory=dict)
    quotas: dict[str, events.QuotaSet] = field(default_factory=dict)

    def charged_to(self, grant: events.Granted) -> str:
        raise NotImplementedError

    def charged_allocations(self) -> list:
        """Return the live allocations, counting both halves of a migration once."""
        return [live for live in self.live.values() if not self.original_of(live)]

    def budgets(self) -> Iterator[tuple[str, Budget]]:
        for name, quota in self.quotas.items():
            for budget in quota.allowance.budgets:
                yield name, budget

    def record_usage(self) -> None:
        """Record the usage and budgets after an event."""
        self.record_charges()
        keys = {(name, budget.key) for name, budget in self.budgets()}
        self.since = {key: self.since.get(key, self.now_ms) for key in sorted(keys)}
        if not keys:
            return self.uses.clear()
        use: Counter[tuple[str, str]] = Counter()
        for live in self.charged_allocations():
            for quota in self.chain(self.charged_to(live.grant)):
                use.update({(quota, kind): amount for kind, amount in live.grant.demand})
        if not self.uses or self.uses[-1][1] != use:
            self.uses.append((self.now_ms, use))
        return None

    def stop_charging_overdue(self) -> None:
        """After an outage, end the usage of each overdue allocation at its end time."""
        for live in sorted(self.charged_allocations(), key=lambda live: live.ends_ms):
            if self.uses and 0 < live.ends_ms < self.now_ms:
                use = self.uses[-1][1].copy()
                for quota in self.chain(self.charged_to(live.grant)):
                    use.subtract({(quota, kind): amount for kind, amount in live.grant.demand})
                self.uses.append((max(live.ends_ms, self.uses[-1][0]), use))

    def used_between(self, quota: str, kind: str, from_ms: int, until_ms: int) -> int:
        """Return the usage in unit-ms."""
        ends = [at_ms for at_ms, _ in self.uses[1:]] + [until_ms]
        return sum(
            budgeted_amount(((k, n) for (q, k), n in use.items() if q == quota), kind)
            * max(0, min(end, until_ms) - max(begin, from_ms))
            for (begin, use), end in zip(self.uses, ends, strict=True)
        )

    def spent(self, quota: str, budget: Budget) -> int:
        begin = max(self.since[quota, budget.key], start_of(budget.period, self.now_ms))
        return self.used_between(quota, budget.kind, begin, self.now_ms)

    def committed(self, quota: str, budget: Budget, from_ms: int) -> int:
        """Return the unit-ms that work with a duration will use from `from_ms` to that period's end."""
        until_ms = end_of(budget.period, from_ms)
        return sum(
            budgeted_amount(live.grant.demand, budget.kind)
            * max(0, min(committed_until(live, budget.kind), until_ms) - from_ms)
            for live in self.charged_allocations()
            if quota in self.chain(self.charged_to(live.grant))
        )

    def left(self, quota: str, budget: Budget, *, is_delegated: bool = False) -> int:
        """Return the unit-ms that new work may use. Only delegated work may use delegated amounts."""
        unspent = budget.amount * 1000 - self.spent(quota, budget)
        uncommitted = unspent - self.committed(quota, budget, self.now_ms)
        if is_delegated:
            return uncommitted
        return min(
            uncommitted - self.left_in_delegations(quota, budget.kind),
            unspent - self.set_aside(quota, budget.kind),
        )

    def least_left(self, quota: str, kind: str) -> Iterator[int]:
        """Yield the unit-ms left in a quota's tightest budget for a kind, if it has one."""
        found = [
            self.left(quota, budget)
            for budget in self.quotas[quota].allowance.budgets
            if budget.kind == kind
        ]
        yield from [min(found)] if found else []

    def over_budget(self, request: Request, members: int, until_ms: int) -> list[tuple[str, str]]:
        """Return the (quota, kind) of each budget or delegation that a request would exceed."""
        over = self.over_delegation(request, members, until_ms)
        delegation = self.open(request.terms.budget)
        covered = dict(delegation.made.amounts) if delegation else {}
        for quota in self.chain(request.agent_type):
            for budget in self.quotas[quota].allowance.budgets:
                requested = budgeted_amount(request.demand, budget.kind) * members
                longest = LONGEST_MS[budget.period]
                span_ms = min(until_ms - self.now_ms, longest) if until_ms else 1
                needed = -(-requested * span_ms // 1000)
                left = self.left(quota, budget, is_delegated=budget.kind in covered) // 1000
                is_over = left < needed or self._over_next_period(
                    quota, budget, requested, until_ms
                )
                if requested and is_over and not self.quotas[quota].allowance.soft:
                    over.append((quota, budget.kind))
        return over

    def _over_next_period(self, quota: str, budget: Budget, requested: int, until_ms: int) -> bool:
        """Return whether the part of a run after this period exceeds what is uncommitted then."""
        next_ms = end_of(budget.period, self.now_ms)
        needed = -(-requested * min(until_ms - next_ms, LONGEST_MS[budget.period]) // 1000)
        left = (budget.amount * 1000 - self.committed(quota, budget, next_ms)) // 1000
        return needed > 0 and left < needed

    def check_budget_event(self, event: BudgetReached | BudgetRenewed) -> None:
        key = event.kind, event.period, event.length_ms
        budget = next(b for name, b in self.budgets() if (name, b.key) == (event.quota, key))
        reported = event.spent * 1000 + event.spent_ms
        if isinstance(event, BudgetReached):
            assert reported == self.spent(event.quota, budget)
            assert event.thousandths in (*budget.warnings, EXHAUSTED)
            assert reported * EXHAUSTED >= event.thousandths * event.amount * 1000
            return
        begin = self.since[event.quota, key]
        assert start_of(budget.period, self.now_ms) < event.ends_ms
        while not self._used_in_period(event.quota, budget, begin):
            begin = end_of(budget.period, begin)
        assert reported == self._used_in_period(event.quota, budget, begin)
        self.since[event.quota, key] = start_of(budget.period, self.now_ms)

    def _used_in_period(self, quota: str, budget: Budget, begin: int) -> int:
        """Return the usage from `begin` to the end of its period."""
        end = end_of(budget.period, begin)
        assert end <= self.now_ms, "a period was closed early"
        return self.used_between(quota, budget.kind, begin, end)

    def spent_by(self, grant: events.Granted) -> list[str]:
        """Return the quotas whose exhausted budgets must preempt this allocation."""
        return [
            quota
            for quota in self.chain(self.charged_to(grant))
            for budget in self.quotas[quota].allowance.budgets
            if budgeted_amount(grant.demand, budget.kind) and not self.quotas[quota].allowance.soft
            if budget.at_zero == PREEMPT and self.spent(quota, budget) >= budget.amount * 1000
        ]

    def check_budget_victim(self, event: Preempting, grace_ms: int) -> None:
        live = self.live[event.allocation_id]
        assert self.spent_by(live.grant)
        assert not live.grant.protected
        assert not live.preemptor
        assert event.deadline_ms == self.now_ms + grace_ms

    def check_budgets_enforced(self) -> None:
        for item_id, live in self.live.items():
            safe = live.preempt_ms or live.grant.protected
            assert safe or not self.spent_by(live.grant), f"{item_id} outlives its budget"

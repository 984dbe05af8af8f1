"""Work out costs and budget balances in exact fractions, without any of the product's code."""

from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime, time, timedelta
from fractions import Fraction
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple
from zoneinfo import ZoneInfo

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
NEVER = 1 << 62
UNIT = 1000
"""Thousandths of a GPU or a core."""
ROLLING = "rolling"
ROLLING_STEPS = 24
EARLIER_STEPS_LATE = 6
"""Spending from before a rolling budget is read in parts, and can leave the window this many steps late."""
CALENDAR_PERIODS = ("day", "week", "month")
TOKENS = ("input_tokens", "output_tokens", "cache_read_tokens", "cache_write_tokens")

Path = tuple[str, ...]
"""A quota and its ancestors, root first. It is empty for usage that no one pays for."""


def period_bounds(period: str, at_ms: int, zone: str = "") -> tuple[int, int]:
    """Return the start and the end of the day, week or month that contains a time, in a zone or in UTC."""
    rules = ZoneInfo(zone or "UTC")
    day = datetime.fromtimestamp(at_ms // 1000, rules).date()
    if period == "day":
        start, end = day, day + timedelta(days=1)
    elif period == "week":
        start = day - timedelta(days=day.weekday())
        end = start + timedelta(days=7)
    else:
        start = day.replace(day=1)
        end = (start + timedelta(days=32)).replace(day=1)
    start_s, end_s = (datetime.combine(each, time(), rules).timestamp() for each in (start, end))
    return int(start_s) * 1000, int(end_s) * 1000


def nearest_boundary(period: str, at_ms: int, zone: str) -> int:
    """Return the nearest start of a period, or the later of two."""
    return min(reversed(period_bounds(period, at_ms, zone)), key=lambda each: abs(each - at_ms))


def team_of(path: Path) -> str:
    """Return the quota under the root, or under `default`."""
    return path[2 if path[1] == "default" else 1] if path else ""


class Price(NamedTuple):
    """The price of a resource for an hour on a class of nodes, or of a million of a model's tokens."""

    name: str
    variant: str
    effective_ms: int
    amount: Fraction


class Job(NamedTuple):
    """A live allocation. `ends_ms` is `NEVER` without a duration, and `replaces` is 0 outside a migration."""

    agent_type: str
    node_class: str
    resources: tuple[tuple[str, int], ...]
    ends_ms: int
    replaces: int


class Run(NamedTuple):
    """A span in which a job did not change, while the first `known` prices had been set."""

    path: Path
    job: Job
    from_ms: int
    until_ms: int
    known: int


class Call(NamedTuple):
    path: Path
    model: str
    counts: Mapping[str, int]
    at_ms: int
    known: int


@dataclass(frozen=True, slots=True)
class Budget:
    """A cost budget that was set at `set_ms`, after `earlier` entries of usage and `known` prices.

    In its first calendar period, it counts that usage from `counted_from_ms`.
    """

    quota: str
    period: str
    length_ms: int
    amount: Fraction
    set_ms: int
    earlier: int
    known: int
    counted_from_ms: int

    @property
    def step_ms(self) -> int:
        return self.length_ms // ROLLING_STEPS


@dataclass(slots=True)
class Ledger:
    """Everything that ran or was called, and every price in the order in which it was set."""

    now_ms: int
    parents: dict[str, str] = field(default_factory=lambda: {"root": "", "default": "root"})
    prices: list[Price] = field(default_factory=list)
    usage: list[Run | Call] = field(default_factory=list)
    jobs: dict[int, Job] = field(default_factory=dict)
    budgets: list[Budget] = field(default_factory=list)
    zone: str = ""
    _carried: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The periods in which the zone last changed."""
    _costs: dict[tuple[object, ...], Fraction] = field(default_factory=dict)
    _open_runs: dict[int, int] = field(default_factory=dict)
    """The position in `usage` of each job's latest run."""

    # Recording

    def path(self, quota: str) -> Path:
        return (*self.path(self.parents.get(quota, "default")), quota) if quota else ()

    def advance(self, until_ms: int) -> None:
        """Charge the live jobs. A replacement is free while its original lasts."""
        known = len(self.prices)
        for number, job in self.jobs.items():
            path = () if job.replaces else self.path(job.agent_type)
            run = Run(path, job, self.now_ms, min(until_ms, job.ends_ms), known)
            if run.until_ms <= run.from_ms:
                continue
            position = self._open_runs.get(number)
            last = None if position is None else self.usage[position]
            if isinstance(last, Run) and (last.path, last.job, last.known) == (path, job, known):
                self.usage[position] = last._replace(until_ms=run.until_ms)
            else:
                self._open_runs[number] = len(self.usage)
                self.usage.append(run)
        self.now_ms = until_ms

    def add_call(self, agent_type: str, model: str, counts: Mapping[str, int]) -> None:
        self.usage.append(Call(self.path(agent_type), model, counts, self.now_ms, len(self.prices)))

    def add_budget(self, quota: str, period: str, length_ms: int, amount: Fraction) -> Budget:
        self._open_runs.clear()
        moment = self.now_ms, len(self.usage), len(self.prices)
        from_ms = 0 if period == ROLLING else self._bill_start_ms(period)
        self.budgets.append(Budget(quota, period, length_ms, amount, *moment, from_ms))
        return self.budgets[-1]

    # Periods

    def set_zone(self, zone: str) -> None:
        """End each current period at the zone's boundary nearest to its end, unless that has passed."""
        for period in CALENDAR_PERIODS:
            start_ms, end_ms = self.bounds(period, self.now_ms)
            nearest_ms = nearest_boundary(period, end_ms, zone)
            self._carried[period] = start_ms, nearest_ms if nearest_ms > self.now_ms else end_ms
        self.zone = zone

    def bounds(self, period: str, at_ms: int) -> tuple[int, int]:
        """Return the period of budgets that contains a time, from now on."""
        carried = self._carried.get(period, (0, 0))
        start_ms, end_ms = period_bounds(period, at_ms, self.zone)
        return carried if at_ms < carried[1] else (max(start_ms, carried[1]), end_ms)

    def _bill_start_ms(self, period: str) -> int:
        """Return the start of the zone's period that the current one stands for, if that has begun."""
        start_ms, end_ms = self.bounds(period, self.now_ms)
        billed_ms, _ = period_bounds(
            period, nearest_boundary(period, end_ms, self.zone) - 1, self.zone
        )
        return billed_ms if billed_ms <= self.now_ms else start_ms

    # Prices

    def may_lack_token_prices(self) -> bool:
        """Return whether output began without a price, while input was free at some time."""
        has_output = ("output_tokens", "") in self.price_list(0, len(self.prices))
        amounts = (each.amount for each in self.prices if each.name == "input_tokens")
        return not (has_output or all(amounts))

    def price_list(self, at_ms: int, known: int) -> dict[tuple[str, str], Fraction]:
        """Return the prices in effect at a time. Of two with one date, the later one counts."""
        dated = sorted(self.prices[:known], key=lambda each: each.effective_ms)
        return {each[:2]: each.amount for each in dated if each.effective_ms <= at_ms}

    def cost(self, item: Run | Call, from_ms: int, until_ms: int, known: int) -> Fraction:
        """Return the cost of the part of some usage that lies in a span."""
        if isinstance(item, Call):
            is_inside = from_ms <= item.at_ms < until_ms
            return self._call_cost(item, known) if is_inside else Fraction()
        key = item.job, max(from_ms, item.from_ms), min(until_ms, item.until_ms), known
        if key not in self._costs:
            self._costs[key] = self._run_cost(*key)
        return self._costs[key]

    def _run_cost(self, job: Job, from_ms: int, until_ms: int, known: int) -> Fraction:
        total = Fraction()
        if from_ms >= until_ms:
            return total
        dates = {each.effective_ms for each in self.prices[:known]}
        cuts = [from_ms, *sorted(each for each in dates if from_ms < each < until_ms), until_ms]
        for start_ms, end_ms in pairwise(cuts):
            prices = self.price_list(start_ms, known)
            for kind, amount in job.resources:
                price = _own_or_shared(prices, kind, job.node_class) or 0
                total += price * Fraction(amount * (end_ms - start_ms), UNIT * HOUR_MS)
        return total

    def _call_cost(self, call: Call, known: int) -> Fraction:
        """A cached token without a price costs what input does, and any other the highest price."""
        listed = self.price_list(call.at_ms, known)
        prices = {name: _own_or_shared(listed, name, call.model) for name in call.counts}
        highest = max(prices[name] or 0 for name in TOKENS)
        for name in TOKENS:
            if prices[name] is None:
                prices[name] = prices["input_tokens"] if name.startswith("cache") else highest
        return Fraction(sum((prices[name] or 0) * n for name, n in call.counts.items()), 10**6)

    # Reports, which use every price that is known now

    def costs_by_path(self, from_ms: int, until_ms: int) -> Counter[Path]:
        costs = Counter[Path]()
        for item in self.usage:
            costs[item.path] += self.cost(item, from_ms, until_ms, len(self.prices))
        return costs

    def amounts(self, from_ms: int, until_ms: int) -> Counter[tuple[str, str, str]]:
        """Return unit-milliseconds by (team, kind, class), and counts by (team, dimension, model)."""
        amounts = Counter[tuple[str, str, str]]()
        for item in self.usage:
            team = team_of(item.path)
            if isinstance(item, Run):
                span_ms = max(0, min(until_ms, item.until_ms) - max(from_ms, item.from_ms))
                for kind, amount in item.job.resources:
                    amounts[team, kind, item.job.node_class] += amount * span_ms
            elif from_ms <= item.at_ms < until_ms:
                amounts.update({(team, name, item.model): n for name, n in item.counts.items()})
        return +amounts

    # Budgets, which keep what they have counted when a price is backdated

    def spent(self, budget: Budget, from_ms: int, earlier_from_ms: int | None = None) -> Fraction:
        """Return a budget's spending since a time. That from before it was set can have its own start."""
        if earlier_from_ms is None:
            is_first_period = budget.period != ROLLING and from_ms <= budget.set_ms
            earlier_from_ms = budget.counted_from_ms if is_first_period else from_ms
        total = Fraction()
        for position, item in enumerate(self.usage):
            if budget.quota not in item.path:
                continue
            if position < budget.earlier:
                total += self.cost(item, earlier_from_ms, NEVER, budget.known)
            else:
                total += self.cost(item, from_ms, NEVER, item.known)
        return total

    def spent_range(self, budget: Budget, ends_ms: int) -> tuple[Fraction, Fraction]:
        """Return the least and the most that a budget may show, if some rolling step ends at `ends_ms`.

        They differ only while a rolling window is leaving spending from before the budget.
        """
        if budget.period != ROLLING:
            spent = self.spent(budget, self.bounds(budget.period, self.now_ms)[0])
            return spent, spent
        window_ms = self.now_ms - budget.length_ms
        from_ms = window_ms - (self.now_ms - ends_ms) % budget.step_ms
        late_ms = window_ms - EARLIER_STEPS_LATE * budget.step_ms
        return (
            self.spent(budget, from_ms, window_ms),
            self.spent(budget, from_ms, max(late_ms, budget.set_ms - budget.length_ms)),
        )

    def find_overspending(self, before: Mapping[int, Job]) -> Iterator[tuple[Budget, Fraction]]:
        """Yield the budgets that work admitted since `before` would overspend, at the prices known now."""
        admitted = {number for number, job in self.jobs.items() if _is_new(job, before.get(number))}
        if not admitted:
            return
        others = {number: job for number, job in self.jobs.items() if number not in admitted}
        without = others | {number: before[number] for number in admitted & before.keys()}
        for budget in self.budgets:
            runs, other_runs = (self._planned(budget, each) for each in (self.jobs, without))
            for span in self._periods(budget, runs) if runs != other_runs else ():
                planned = self._planned_cost(runs, *span)
                if planned > self._planned_cost(other_runs, *span):
                    total = planned + self.spent(budget, span[0])
                    if total > budget.amount:
                        yield budget, total - budget.amount

    def _planned(self, budget: Budget, jobs: Mapping[int, Job]) -> list[Run]:
        """Return the rest of the work with a duration, as if each migration ended now."""
        originals = {job.replaces for job in jobs.values()}
        return [
            Run(path, job, self.now_ms, job.ends_ms, len(self.prices))
            for number, job in sorted(jobs.items())
            if job.ends_ms != NEVER and number not in originals
            if budget.quota in (path := self.path(job.agent_type))
        ]

    def _planned_cost(self, runs: Iterable[Run], from_ms: int, until_ms: int) -> Fraction:
        return sum((self.cost(run, from_ms, until_ms, run.known) for run in runs), Fraction())

    def _periods(self, budget: Budget, runs: list[Run]) -> Iterator[tuple[int, int]]:
        """Yield the periods that some runs touch, or the rolling windows that start or end with a change."""
        last_ms = max((run.until_ms for run in runs), default=0)
        if budget.period == ROLLING:
            changes = {self.now_ms, *(run.until_ms for run in runs)}
            changes.update(each.effective_ms for each in self.prices)
            for at_ms in sorted(each for each in changes if self.now_ms <= each <= last_ms):
                yield at_ms - budget.length_ms, at_ms
                yield at_ms, at_ms + budget.length_ms
            return
        at_ms = self.now_ms
        while at_ms < last_ms:
            start_ms, at_ms = self.bounds(budget.period, at_ms)
            yield start_ms, at_ms


def _is_new(job: Job, before: Job | None) -> bool:
    return before is None or job._replace(replaces=0) != before._replace(replaces=0)


def _own_or_shared(
    prices: Mapping[tuple[str, str], Fraction], name: str, variant: str
) -> Fraction | None:
    return prices.get((name, variant), prices.get((name, "")))

"""Work out costs and budget balances in exact fractions, without any of the product's code."""

from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, datetime, time, timedelta
from fractions import Fraction
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple
from zoneinfo import ZoneInfo

from tools.money.prices import INPUT, OUTPUT, PriceList, fill_gaps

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


class Job(NamedTuple):
    """A live allocation, and the quota that pays for it.

    `ends_ms` is `NEVER` without a duration, `replaces` is 0 outside a migration, and only a draw has a `reservation`.
    An end that a reservation imposes stops the charge in an outage too, but commits nothing.
    """

    agent_type: str
    node_class: str
    resources: tuple[tuple[str, int], ...]
    ends_ms: int
    replaces: int
    reservation: int = 0
    is_end_imposed: bool = False


class Booking(NamedTuple):
    """A reservation's window on one node. It costs nothing while it has lost that node."""

    capacity: Job
    start_ms: int
    is_open: bool
    has_node: bool


class Plan(NamedTuple):
    """The future charge of a job or a booking, and its start time."""

    job: Job
    start_ms: int = 0


class Run(NamedTuple):
    """A span in which a job, or the undrawn part of a booking, did not change, nor the `known` prices."""

    path: Path
    job: Job
    from_ms: int
    until_ms: int
    known: PriceList
    is_undrawn: bool = False


class Call(NamedTuple):
    """A call whose `carried` kinds of token cost `nanos` by its own account."""

    path: Path
    model: str
    counts: Mapping[str, int]
    at_ms: int
    known: PriceList
    carried: tuple[str, ...]
    nanos: int


@dataclass(eq=False, slots=True)
class Budget:
    """A cost budget that was set at `set_ms`, after `earlier` entries of usage, at the `known` prices.

    In its first calendar period, it counts that usage from `counted_from_ms`.
    """

    quota: str
    period: str
    length_ms: int
    amount: Fraction
    set_ms: int
    earlier: int
    known: PriceList = field(repr=False)
    counted_from_ms: int
    adjustments: list[tuple[int, Fraction]] = field(default_factory=list)

    @property
    def step_ms(self) -> int:
        return self.length_ms // ROLLING_STEPS


@dataclass(slots=True)
class Ledger:
    """Everything that ran or was called, and the prices as they are now."""

    now_ms: int
    parents: dict[str, str] = field(default_factory=lambda: {"root": "", "default": "root"})
    prices: PriceList = field(default_factory=PriceList)
    usage: list[Run | Call] = field(default_factory=list)
    jobs: dict[int, Job] = field(default_factory=dict)
    bookings: dict[int, Booking] = field(default_factory=dict)
    budgets: list[Budget] = field(default_factory=list)
    zone: str = "UTC"
    """The zone that budgets follow now."""
    _carried: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The periods in which the zone last changed."""
    _costs: dict[tuple[object, ...], Fraction] = field(default_factory=dict)
    _open_runs: dict[int, int] = field(default_factory=dict)
    """The position in `usage` of the latest run of each job and booking."""

    # Recording

    def path(self, quota: str) -> Path:
        return (*self.path(self.parents.get(quota, "default")), quota) if quota else ()

    def advance(self, until_ms: int) -> None:
        """Charge the live jobs and open reservations. A replacement is free while its original lasts."""
        ends = {each.ends_ms for each in self.jobs.values() if each.reservation}
        for end_ms in (*sorted(each for each in ends if self.now_ms < each < until_ms), until_ms):
            for number, job in self.jobs.items():
                self._charge(number, job, end_ms)
            for number, booking in self.bookings.items():
                if booking.is_open and booking.has_node:
                    self._charge(number, self._undrawn(number), end_ms)
            self.now_ms = end_ms
        self._follow_zone()

    def _undrawn(self, number: int) -> Job:
        capacity = self.bookings[number].capacity
        amounts = Counter(dict(capacity.resources))
        for job in self.jobs.values():
            if job.reservation == number and job.ends_ms > self.now_ms and not job.replaces:
                amounts -= Counter(dict(job.resources))
        return capacity._replace(resources=tuple(amounts.items()))

    def _charge(self, number: int, job: Job, until_ms: int) -> None:
        path = () if job.replaces else self.path(job.agent_type)
        until_ms = min(until_ms, job.ends_ms)
        if until_ms <= self.now_ms:
            return
        run = Run(path, job, self.now_ms, until_ms, self.prices, number in self.bookings)
        position = self._open_runs.get(number)
        last = None if position is None else self.usage[position]
        if isinstance(last, Run) and last == run._replace(
            from_ms=last.from_ms, until_ms=self.now_ms
        ):
            self.usage[position] = last._replace(until_ms=until_ms)
        else:
            self._open_runs[number] = len(self.usage)
            self.usage.append(run)

    def add_call(
        self,
        agent_type: str,
        model: str,
        counts: Mapping[str, int],
        carried: tuple[str, ...],
        nanos: int,
    ) -> None:
        path = self.path(agent_type)
        self.usage.append(Call(path, model, counts, self.now_ms, self.prices, carried, nanos))

    def add_budget(self, quota: str, period: str, length_ms: int, amount: Fraction) -> Budget:
        self._open_runs.clear()
        moment = self.now_ms, len(self.usage), self.prices
        from_ms = 0 if period == ROLLING else self._bill_start_ms(period)
        self.budgets.append(Budget(quota, period, length_ms, amount, *moment, from_ms))
        return self.budgets[-1]

    def adjust(self, budget: Budget, amount: Fraction) -> None:
        """Add to a budget's spending. A credit stops at no spending."""
        if amount < 0:
            amount = max(amount, -self.spent(budget, self.bounds(budget.period, self.now_ms)[0]))
        budget.adjustments.append((self.now_ms, amount))

    # Periods

    def closed_month(self) -> str:
        """Return the latest month that has ended, such as `2027-01`."""
        middle_ms = self.bounds("month", self.now_ms)[0] - 15 * DAY_MS
        return f"{datetime.fromtimestamp(middle_ms // 1000, UTC):%Y-%m}"

    def next_zone_ms(self) -> int:
        return min((at_ms for at_ms, _ in self.prices.zones if at_ms > self.now_ms), default=NEVER)

    def _follow_zone(self) -> None:
        """End each current period at a new zone's boundary nearest to its end, unless that has passed."""
        if (zone := self.prices.zone_at(self.now_ms)) == self.zone:
            return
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

    def set_prices(self, prices: PriceList) -> None:
        self.prices = prices
        self._follow_zone()

    def may_lack_prices(self) -> bool:
        """Return whether some usage has no price, or only prices of 0 to derive one from."""
        return any(map(self._may_lack_price, self.usage))

    def _may_lack_price(self, item: Run | Call) -> bool:
        if isinstance(item, Call):
            stated = self.prices.of_model(item.model, item.at_ms).stated
            return not (stated.get(INPUT) or stated.get(OUTPUT))
        return any(
            self.prices.of_resource(kind, item.job.node_class, at_ms) is None
            for at_ms, _ in _split(item.from_ms, item.until_ms, self.prices)
            for kind, _ in item.job.resources
        )

    def cost(self, item: Run | Call, from_ms: int, until_ms: int, known: PriceList) -> Fraction:
        """Return the cost of the part of some usage that lies in a span."""
        if isinstance(item, Call):
            is_inside = from_ms <= item.at_ms < until_ms
            return _call_cost(item, known) if is_inside else Fraction()
        key = item.job, max(from_ms, item.from_ms), min(until_ms, item.until_ms), known
        if key not in self._costs:
            self._costs[key] = _run_cost(*key)
        return self._costs[key]

    # Reports, which use every price that is known now

    def costs_by_path(self, from_ms: int, until_ms: int) -> Counter[Path]:
        costs = Counter[Path]()
        for item in self.usage:
            costs[item.path] += self.cost(item, from_ms, until_ms, self.prices)
        return costs

    def amounts(self, from_ms: int, until_ms: int) -> Counter[tuple[str, str, str]]:
        """Return used unit-milliseconds by (team, kind, class), and counts by (team, dimension, model)."""
        amounts = Counter[tuple[str, str, str]]()
        for item in self.usage:
            team = team_of(item.path)
            if isinstance(item, Run):
                if item.is_undrawn:
                    continue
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
        total = sum((each for at_ms, each in budget.adjustments if at_ms >= from_ms), Fraction())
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

    def plans(self) -> dict[int, Plan]:
        """Return the work with a duration. A draw adds only the kinds that are not reserved."""
        plans = {
            number: Plan(each.capacity, each.start_ms) for number, each in self.bookings.items()
        }
        for number, job in self.jobs.items():
            booking = self.bookings.get(job.reservation)
            reserved = dict(booking.capacity.resources) if booking else {}
            resources = tuple(each for each in job.resources if each[0] not in reserved)
            if not job.is_end_imposed:
                plans[number] = Plan(job._replace(resources=resources))
        return {number: plan for number, plan in plans.items() if plan.job.ends_ms != NEVER}

    def find_overspending(self, before: Mapping[int, Plan]) -> Iterator[tuple[Budget, Fraction]]:
        """Yield the budgets that work admitted since `before` would overspend, at the prices known now."""
        plans = self.plans()
        admitted = {number for number, plan in plans.items() if _is_new(plan, before.get(number))}
        if not admitted:
            return
        others = {number: plan for number, plan in plans.items() if number not in admitted}
        # A change, even a refused one, can book a window again under a new number.
        replaced = {number for number in before.keys() - plans.keys() if before[number].start_ms}
        without = others | {each: before[each] for each in (admitted & before.keys()) | replaced}
        for budget in self.budgets:
            runs, other_runs = (self._planned(budget, each) for each in (plans, without))
            for span in self._periods(budget, runs) if runs != other_runs else ():
                planned = self._planned_cost(runs, *span)
                if planned > self._planned_cost(other_runs, *span):
                    total = planned + self.spent(budget, span[0])
                    if total > budget.amount:
                        yield budget, total - budget.amount

    def _planned(self, budget: Budget, plans: Mapping[int, Plan]) -> list[Run]:
        """Return the rest of a budget's plans, as if each migration ended now."""
        originals = {each.job.replaces for each in plans.values()}
        return [
            Run(path, job, max(self.now_ms, start_ms), job.ends_ms, self.prices)
            for number, (job, start_ms) in sorted(plans.items())
            if number not in originals
            if budget.quota in (path := self.path(job.agent_type))
        ]

    def _planned_cost(self, runs: Iterable[Run], from_ms: int, until_ms: int) -> Fraction:
        return sum((self.cost(run, from_ms, until_ms, run.known) for run in runs), Fraction())

    def _periods(self, budget: Budget, runs: list[Run]) -> Iterator[tuple[int, int]]:
        """Yield the periods that some runs touch, or the rolling windows that start or end with a change."""
        last_ms = max((run.until_ms for run in runs), default=0)
        if budget.period == ROLLING:
            changes = {at_ms for run in runs for at_ms in (run.from_ms, run.until_ms)}
            changes.update(each.effective_ms for each in self.prices.entries)
            for at_ms in sorted(each for each in changes if self.now_ms <= each <= last_ms):
                yield at_ms - budget.length_ms, at_ms
                yield at_ms, at_ms + budget.length_ms
            return
        at_ms = self.now_ms
        while at_ms < last_ms:
            start_ms, at_ms = self.bounds(budget.period, at_ms)
            yield start_ms, at_ms


def _is_new(plan: Plan, before: Plan | None) -> bool:
    """Ignore a new class of node, because a relabelled node or a moved reservation is no request."""
    if before is None:
        return True
    size = plan.job.resources, plan.job.ends_ms, plan.start_ms
    return size != (before.job.resources, before.job.ends_ms, before.start_ms)


def _split(from_ms: int, until_ms: int, prices: PriceList) -> Iterable[tuple[int, int]]:
    """Cut a span at the dates of the prices."""
    dates = {each.effective_ms for each in prices.entries if from_ms < each.effective_ms < until_ms}
    return pairwise([from_ms, *sorted(dates), until_ms]) if from_ms < until_ms else ()


def _run_cost(job: Job, from_ms: int, until_ms: int, prices: PriceList) -> Fraction:
    total = Fraction()
    for start_ms, end_ms in _split(from_ms, until_ms, prices):
        for kind, amount in job.resources:
            price = prices.of_resource(kind, job.node_class, start_ms) or 0
            total += price * Fraction(amount * (end_ms - start_ms), UNIT * HOUR_MS)
    return total


def _call_cost(call: Call, prices: PriceList) -> Fraction:
    """Take the tokens with an own price off a call's own cost, at the flat list price."""
    own, flat, stated, share = prices.of_model(call.model, call.at_ms)
    per_million = dict(fill_gaps(stated))
    total = Fraction()
    if call.carried and share is not None:
        total = share * Fraction(call.nanos, 10**9)
        included = fill_gaps(flat)
        for name in call.carried:
            per_million[name] = own[name] - included[name] if name in own and flat else Fraction()
    return total + Fraction(
        sum(per_million.get(name, 0) * n for name, n in call.counts.items()), 10**6
    )

"""Compare budgets, reports and simulations with the ledger."""

import json
from collections import Counter
from fractions import Fraction
from typing import TYPE_CHECKING, Any, NamedTuple

from raftalloc.api.v1 import analytics_pb2, ledger_pb2, quotas_pb2
from raftalloc.core.model.accounting.costs import Price
from raftalloc.core.model.accounting.price_history import Entry, all_entries, in_force
from raftalloc.server.convert.costs import parse_stored_prices
from tools.money.ledger import DAY_MS, HOUR_MS, NEVER, ROLLING, UNIT, team_of
from tools.money.prices import LIST, NAMES, RESOURCES, Key

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.api.v1 import simulation_pb2
    from tools.money.ledger import Budget, Ledger, Plan
    from tools.money.replica import Replica

NANO = Fraction(1, 10**9)
PICO = Fraction(1, 10**12)
ROUNDING = 10 * NANO
"""Budgets show billionths, and round each part of their earlier spending."""


class Mismatch(AssertionError):
    """The product and the ledger disagree."""


class Bills(NamedTuple):
    """All bills before a time, by day, quota and item, and the bounds of the last closed month."""

    lines: list[str]
    currency: str
    closed_month: tuple[int, int]


class Reading(NamedTuple):
    """A budget's spending and next renewal, and its quota's recent bill."""

    spent: Fraction
    renews_ms: int
    billed: Fraction


def period_name(budget: quotas_pb2.Budget) -> str:
    return quotas_pb2.Budget.Period.Name(budget.period).removeprefix("PERIOD_").lower()


class Checks:
    """Raises `Mismatch` from each method that finds a difference.

    Attributes:
        has_round_prices: Whether every job costs a whole number of 10^-12 per millisecond. Otherwise a
            budget, which rounds that rate down, can be off by that much for each millisecond.
    """

    def __init__(self, replica: Replica, ledger: Ledger, *, has_round_prices: bool) -> None:
        self._replica = replica
        self._ledger = ledger
        self._start_ms = ledger.now_ms
        self._billed_from_ms = 1
        self._readings: dict[Budget, Reading] = {}
        self.has_round_prices = has_round_prices

    @property
    def _tolerance(self) -> Fraction:
        elapsed_ms = self._ledger.now_ms - self._start_ms
        return ROUNDING + (0 if self.has_round_prices else 2 * PICO * elapsed_ms)

    async def _read_balances(self, quota: str) -> dict[tuple[str, int], quotas_pb2.BudgetUsage]:
        """Return a quota's cost budgets by period and length."""
        request = quotas_pb2.GetQuotaUsageRequest(agent_type=quota)
        shown = (await self._replica.call("Quotas/GetQuotaUsage", request)).quota.budgets
        costs = (each for each in shown if each.budget.kind == "cost")
        return {(period_name(each.budget), each.budget.length_ms): each for each in costs}

    async def _read_bills(self) -> dict[str, Fraction]:
        """Return the bill of each quota with a budget, since `_billed_from_ms`."""
        bills = {}
        for quota in dict.fromkeys(each.quota for each in self._ledger.budgets):
            report = await self._read_days(from_ms=self._billed_from_ms, quota=quota)
            # The root's report also lists the replacements in migrations, which no quota pays for.
            costs = (Fraction(each.cost) for each in report.lines if each.team)
            bills[quota] = sum(costs, Fraction())
        return bills

    def skip_growth(self) -> None:
        """Let bills and budgets grow apart in this step, as a correction or an adjustment makes them."""
        self._readings.clear()

    async def budgets(self) -> None:
        """Check that each budget equals the ledger, and has grown by what its quota's bill has."""
        ledger = self._ledger
        bills = await self._read_bills()
        balances = {quota: await self._read_balances(quota) for quota in bills}
        readings = {}
        for budget in ledger.budgets:
            shown = balances[budget.quota][budget.period, budget.length_ms]
            if shown.is_incomplete:
                raise Mismatch(f"{budget} still lacks its earlier spending")
            renews_ms = self._check_renewal(budget, shown.ends_ms)
            readings[budget] = Reading(shown.spent_unit_s * NANO, renews_ms, bills[budget.quota])
            self._compare_growth(budget, readings[budget])
            least, most = ledger.spent_range(budget, shown.ends_ms)
            _compare(f"{budget}", readings[budget].spent, least, self._tolerance, most)
        if ledger.now_ms > self._billed_from_ms + HOUR_MS:  # A longer bill takes longer to read.
            self._billed_from_ms = ledger.now_ms - 1
            bills = await self._read_bills()
        self._readings = {
            budget: each._replace(billed=bills[budget.quota]) for budget, each in readings.items()
        }

    def _check_renewal(self, budget: Budget, ends_ms: int) -> int:
        """Return the end of a budget's period, or of the present step of its rolling window."""
        now_ms = self._ledger.now_ms
        if budget.period == ROLLING:
            return now_ms + 1 + (ends_ms - now_ms - 1) % budget.step_ms
        if ends_ms != self._ledger.bounds(budget.period, now_ms)[1]:
            raise Mismatch(f"{budget} renews at {ends_ms}")
        return ends_ms

    def _compare_growth(self, budget: Budget, reading: Reading) -> None:
        before = self._readings.get(budget)
        if before and before.renews_ms == reading.renews_ms:
            spent, billed = reading.spent - before.spent, reading.billed - before.billed
            self._replica.counts["growth"] += billed > NANO
            if abs(spent - billed) > self._tolerance:
                raise Mismatch(f"{budget} grew by {float(spent)}, but its bill by {float(billed)}")

    def price_list(self, response: analytics_pb2.GetPricesResponse) -> None:
        """Check the prices of now and of the far future, which no usage may show for a while."""
        entries = all_entries(parse_stored_prices(response))
        for at_ms in (response.now_ms, NEVER):
            found = {_key(each): each.picos * PICO for each in in_force(entries, at_ms).values()}
            expected = {
                key: each.amount for key, each in self._ledger.prices.current(at_ms).items()
            }
            for key in sorted(found.keys() | expected.keys()):
                if key[0] not in (LIST, NAMES) and found.get(key) != expected.get(key):
                    raise Mismatch(
                        f"{key} costs {found.get(key)} at {at_ms}, not {expected.get(key)}"
                    )

    def admissions(self, before: Mapping[int, Plan], incomplete: Budget | None) -> None:
        """Check the work admitted since `before`, except against a budget that lacks its earlier spending."""
        for budget, excess in self._ledger.find_overspending(before):
            if excess > self._tolerance and budget is not incomplete:
                raise Mismatch(f"admitted work overspends {budget} by {float(excess)}")

    def simulation(self, outcome: simulation_pb2.WhatIfOutcome, budget: Budget) -> None:
        """Check the balance with which a simulation started a budget that is now really being set."""
        adjustments = [each for each in outcome.events if each.type == "SpendingAdjusted"]
        details = (json.loads(each.detail_json) for each in adjustments)
        found = sum(int(each["amount"]) for each in details if each["kind"] == "cost") * NANO
        expected, _ = self._ledger.spent_range(budget, budget.set_ms + budget.step_ms)
        _compare(f"what-if of {budget}", found, expected, ROUNDING)

    async def cost_report(self, from_ms: int, until_ms: int, quota: str) -> None:
        """Check each team's row and lines, the total, and the filter for one quota. An end of 0 means now."""
        costs = self._ledger.costs_by_path(from_ms, until_ms or NEVER)
        teams = Counter[str]()
        for path, cost in costs.items():
            teams[team_of(path) or "(none)"] += cost
        request = analytics_pb2.CostRequest(
            by="team", from_ms=from_ms, until_ms=until_ms, lines=True
        )
        report = await self._replica.call("Analytics/Cost", request)
        lines = Counter[str]()
        for line in report.lines:
            lines[line.team or "(none)"] += Fraction(line.amount)
        rows = {each.group: each.total for each in report.groups}
        for team in sorted(teams.keys() | rows.keys()):
            _compare(f"lines of team {team}", lines[team], teams[team], NANO)
            _compare(f"cost of team {team}", rows.get(team, 0), teams[team], NANO)
        _compare("total cost", report.total, teams.total(), NANO)
        if report.unpriced and not self._ledger.may_lack_prices():
            raise Mismatch(f"the cost report leaves out {report.unpriced}")
        if under := [cost for path, cost in costs.items() if quota in path and cost]:
            request.quota = quota
            report = await self._replica.call("Analytics/Cost", request)
            _compare(f"cost under {quota}", report.total, sum(under), NANO)

    async def _read_days(self, **period: Any) -> analytics_pb2.CostResponse:
        """Read the lines of each day, which is several times quicker than a whole report."""
        request = analytics_pb2.CostRequest(line_step_ms=DAY_MS, **period)
        report: analytics_pb2.CostResponse = await self._replica.call("Analytics/Cost", request)
        return report

    async def read_bills(self, until_ms: int, month: str) -> Bills:
        """Read the bills before a time, and the bounds of a closed month."""
        report = await self._read_days(from_ms=1, until_ms=until_ms)
        expected = self._ledger.costs_by_path(1, until_ms).total()
        _compare("earlier bills", sum(each.cost for each in report.lines), expected, NANO)
        lines = sorted(" ".join(str(each).split()) for each in report.lines)
        start_ms, end_ms = await self.read_month(month)
        # After a correction of the zone, a month that is over for budgets may still be open for bills.
        return Bills(lines, report.currency, (start_ms, min(end_ms, until_ms)))

    async def read_month(self, month: str) -> tuple[int, int]:
        period = (await self._read_days(month=month)).period
        return period.from_ms, period.until_ms

    async def read_call_cost(self, at_ms: int) -> float:
        """Return the cost of the calls of one millisecond."""
        report = await self._read_days(from_ms=at_ms, until_ms=at_ms + 1)
        return sum(each.cost for each in report.lines if each.provider)

    async def usage_report(self, from_ms: int, until_ms: int) -> None:
        """Check each team's amounts, and their cost at the present prices, since this report has no dates."""
        ledger = self._ledger
        listed = ledger.prices.current(ledger.now_ms)
        prices = {(kind, ""): Fraction() for kind in RESOURCES}
        prices |= {
            key[:2]: each.amount or Fraction()
            for key, each in listed.items()
            if key[0] in RESOURCES
        }
        request = ledger_pb2.ReportRequest(by="team", from_ms=from_ms, until_ms=until_ms)
        for (kind, node_class), price in prices.items():
            request.rates.add(kind=kind, node_class=node_class, micros_per_hour=int(price * 10**6))
        report = await self._replica.call("Usage/Report", request)
        found = {
            (each.group, each.kind, each.node_class): each.unit_seconds * 1000 + each.unit_ms
            for each in report.lines
            if each.account == "used"
        }
        found |= {(each.group, each.dimension, each.model): each.count for each in report.api_usage}
        amounts = ledger.amounts(from_ms, until_ms or NEVER)
        for key in sorted(found.keys() | amounts.keys()):
            _compare(f"usage of {key}", found.get(key, 0), amounts[key], 0)
        costs = Counter[str]()
        for (team, kind, node_class), unit_ms in amounts.items():
            if kind in RESOURCES:
                price = prices.get((kind, node_class), prices[kind, ""])
                costs[team] += price * Fraction(unit_ms, UNIT * HOUR_MS)
        micros = {each.group: each.micros for each in report.costs if each.account == "used"}
        for team in sorted(costs.keys() | micros.keys()):
            _compare(f"micros of team {team}", micros.get(team, 0), costs[team] * 10**6, 0.5)


def _key(entry: Entry) -> Key:
    if isinstance(entry, Price):
        return entry.kind, entry.node_class, False
    return entry.dimension, entry.model, bool(entry.source)


def compare_bills(before: Bills, after: Bills) -> None:
    """Check that an edit left the earlier bills alone. Naming the first currency is no change."""
    if before.lines != after.lines:
        old, new = set(before.lines), set(after.lines)
        raise Mismatch(f"an earlier bill changed from {sorted(old - new)} to {sorted(new - old)}")
    if before.currency not in ("", after.currency):
        raise Mismatch(f"the currency changed from {before.currency} to {after.currency}")
    if before.closed_month != after.closed_month:
        raise Mismatch(f"a closed month moved from {before.closed_month} to {after.closed_month}")


def _compare(
    subject: str,
    found: Fraction | float,
    least: Fraction | int,
    tolerance: Fraction | float,
    most: Fraction | None = None,
) -> None:
    most = least if most is None else most
    if not least - Fraction(tolerance) <= found <= most + Fraction(tolerance):
        expected = f"{float(least)}" + (f" to {float(most)}" if most != least else "")
        raise Mismatch(f"{subject}: found {float(found)}, but the ledger has {expected}")

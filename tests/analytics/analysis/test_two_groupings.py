"""The rows of a report with two groupings add up to those of each grouping alone."""

import csv
from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import permutations

import pytest

from raftalloc.analytics import ledger
from raftalloc.analytics.analysis import cost
from raftalloc.analytics.rates import Rates
from raftalloc.analytics.rollups.measures import WIDE_DIMENSIONS
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.rollups.report import build_report
from raftalloc.cli.commands.analyze.records import write_cost
from raftalloc.core.model.commands import Resize
from raftalloc.values.zones import list_days
from tests.analytics.analysis.bills import NOVEMBER, at_ms, bill
from tests.analytics.analysis.recorded import DAY, EPOCH_MS, HOUR, RecordedLog
from tests.core.support.budgets import set_prices
from tests.core.support.commands import allocate, node, quota, reserve

BERLIN = "Europe/Berlin"


def pairs(fields):
    return [each for each in permutations(fields, 2) if not set(each) <= set(WIDE_DIMENSIONS)]


def test_a_month_by_team_and_day_adds_up_across_a_price_change_and_a_resize(capsys):
    prices = set_prices({"cpu": 1}, None, (at_ms(NOVEMBER + 14 * DAY + 11 * HOUR), {"cpu": 2}, {}))
    log = RecordedLog(
        node("n", cpu=64_000), quota("a"), quota("b"), replace(prices, timezone=BERLIN)
    )
    resized, _ = log.at(NOVEMBER - DAY, allocate("a", cpu=1000), allocate("b", cpu=2000))
    resize = Resize(resized.subject, resized.token, allocate("a").agent_id, (("cpu", 3000),))
    log.at(NOVEMBER + 19 * DAY + 5 * HOUR, resize)
    log.at(NOVEMBER + 31 * DAY)
    write_cost(bill(log, "team", then_by="day", month="2024-11"), ("team", "day"))
    rows = csv.DictReader(capsys.readouterr().out.splitlines())
    totals = {(row["group"], row["subgroup"]): float(row["total"]) for row in rows}
    assert list(totals) == [(team, f"2024-11-{day:02}") for team in "ab" for day in range(1, 31)]
    assert [totals["a", f"2024-11-{day}"] for day in (14, 15, 20, 21)] == [24, 36, 120, 144]
    assert sum(totals.values()) == bill(log, month="2024-11").total == 2124 + 2184


@pytest.fixture(scope="module")
def two_days():
    log = RecordedLog(node("m", cpu=4000), node("n", cpu=4000), set_prices({"cpu": 1}))
    log.at(0, quota("a"), quota("b"), allocate("a", cpu=3000), allocate("b", cpu=2000))
    log.at(0, reserve(cpu=1000, start_ms=EPOCH_MS, duration_ms=DAY * 1000))
    log.at(DAY + HOUR)
    return log


@pytest.mark.slow
def test_every_pair_of_cost_groupings_adds_up(two_days):
    alone = {
        by: {each.group: each.total for each in bill(two_days, by).groups} for by in cost.GROUPINGS
    }
    for by, then_by in pairs(cost.GROUPINGS):
        first, second = Counter(), Counter()
        for each in bill(two_days, by, then_by=then_by).groups:
            first[each.group] += each.total
            second[each.subgroup] += each.total
        assert (first, second) == (alone[by], alone[then_by])


@pytest.mark.slow
def test_every_pair_of_usage_groupings_adds_up(two_days):
    def report(by, then_by=""):
        reader, rates = Reader(two_days.fold, 0), Rates({("cpu", ""): 10**12}, "sum")
        days = partial(list_days, BERLIN)
        return build_report(reader, by, 0, 0, level=1, rates=rates, then_by=then_by, list_days=days)

    def sum_by(found, field):
        totals = Counter()
        for line in found.lines:
            totals[getattr(line, field), line.account] += line.unit_ms
        return totals

    alone = {by: sum_by(report(by), "group") for by in ledger.GROUPINGS}
    assert alone["day"]["2024-10-04", "used"] == 5000 * 22 * HOUR * 1000
    for by, then_by in pairs(ledger.GROUPINGS):
        found = report(by, then_by)
        assert (sum_by(found, "group"), sum_by(found, "subgroup")) == (alone[by], alone[then_by])
        assert sum(found.costs.values()) == 8 * 25 * 10**6

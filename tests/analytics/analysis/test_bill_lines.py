"""The lines of a bill equal one that is computed by hand, and add up to the report's total."""

import csv
from dataclasses import replace
from decimal import Decimal

import pytest

from raftalloc.analytics.analysis import bill_lines, cost
from raftalloc.api.v1.analytics_pb2 import CostRequest
from raftalloc.cli.commands.analyze.records import write_lines
from raftalloc.cli.commands.analyze.text import print_lines
from raftalloc.core.model.accounting.costs import DISCOUNT, LIST, Price, SetPrices, TokenPrice
from raftalloc.core.model.throttling.throttle import (
    AcquirePermit,
    LimitSpec,
    SetRateLimit,
    SettlePermit,
)
from raftalloc.errors import InvalidRequest
from tests.analytics.analysis.bills import at_ms
from tests.analytics.analysis.recorded import HOUR, RecordedLog
from tests.core.support.budgets import set_prices
from tests.core.support.commands import allocate, node, quota
from tests.core.throttle import harness
from tests.core.throttle.harness import NAME

LIMIT = SetRateLimit(NAME, "", LimitSpec((harness.rate(1000),)))
M = 1_000_000
ONE = 10**12
IMPORT = (
    TokenPrice(NAME, LIST, 0, source="openai"),
    TokenPrice(NAME, "input_tokens", 2 * ONE, "big", source="openai"),
    TokenPrice(NAME, "output_tokens", 10 * ONE, "big", source="openai"),
)
CARRIED = {"costed_input_tokens": M, "costed_output_tokens": M // 10, "cost_nanos": 7 * 10**9}


def call(log, seconds, payer, model, **usage):
    caller = replace(harness.caller(), agent_id=f"{payer}_1", agent_type=payer, model=model)
    permit = AcquirePermit(caller, f"p{seconds}", harness.cost(1, tokens=9), hold_ms=60_000)
    bill = tuple(sorted({"requests": 1, **usage}.items()))
    log.at(seconds, permit, SettlePermit(NAME, permit.permit_id, has_usage=True, usage=bill))


def report(log, **fields):
    """Return the itemized report, after comparing its total with the sum and with the plain report."""
    request = CostRequest(by="team", **{"from_ms": at_ms(0), **fields})
    plain = log.analyze(cost, request, log.state.prices)
    request.lines = True
    found = log.analyze(cost, request, log.state.prices)
    assert found.total == float(sum(Decimal(each.amount) for each in found.lines))
    assert found.total == pytest.approx(plain.total, abs=1e-11)
    assert (found.groups, list(plain.lines)) == (plain.groups, [])
    return found


def rows(log, **fields):
    return [
        (each.agent_type, each.item, each.quantity, each.amount)
        for each in report(log, **fields).lines
    ]


@pytest.fixture(scope="module")
def month():
    """After ten hours, a core rises from 0.04 to 0.05, and a discount of 15% begins."""
    cpu = Price("cpu", "", 4 * ONE // 100), Price("cpu", "", 5 * ONE // 100, at_ms(10 * HOUR))
    discount = TokenPrice(NAME, DISCOUNT, 15 * ONE // 100, effective_ms=at_ms(10 * HOUR))
    own = TokenPrice(NAME, "input_tokens", ONE // 10, "tuned")
    prices = SetPrices(cpu, (*IMPORT, discount, own), "USD")
    log = RecordedLog(LIMIT, prices, node("n", cpu=8000), quota("a"), quota("b"))
    log.at(0, allocate("a", cpu=1500))
    call(log, HOUR, "a", "big", **CARRIED)
    call(log, 2 * HOUR, "b", "big", input_tokens=M // 2, output_tokens=3)
    call(log, 11 * HOUR, "a", "big", **CARRIED)
    call(log, 12 * HOUR, "b", "big", input_tokens=M // 2, output_tokens=4)
    call(log, 13 * HOUR, "b", "tuned", input_tokens=3 * M)
    log.at(30 * HOUR)
    return log


def test_lines_equal_a_bill_computed_by_hand(month):
    assert rows(month) == [
        ("a", "cpu", "45", "2.10"),  # 15 x 0.04 + 30 x 0.05
        ("a", f"{NAME}:reported_cost", "2200000", "12.95"),  # 7 + 7 x 0.85
        ("a", f"{NAME}:requests", "2", "0.00"),
        ("b", f"{NAME}:input_tokens", "1000000", "1.85"),  # 0.5 x 2 + 0.5 x 1.7
        ("b", f"{NAME}:output_tokens", "7", "0.000064"),  # 3 x 10 + 4 x 8.5 millionths
        ("b", f"{NAME}:requests", "2", "0.00"),
        ("b", f"{NAME}:input_tokens", "3000000", "0.30"),  # An own price has no discount.
        ("b", f"{NAME}:requests", "1", "0.00"),
    ]
    found = report(month)
    assert found.total == 17.200064
    assert [each.unit for each in found.lines[:3]] == ["cores x h", "tokens", "requests"]
    assert not any(each.incomplete for each in found.lines)


@pytest.mark.parametrize(
    ("fields", "total"),
    [
        ({"until_ms": at_ms(10 * HOUR)}, 8.60003),
        ({"from_ms": at_ms(10 * HOUR)}, 8.600034),
        ({"team": "a"}, 15.05),
        ({"agent": "b_1"}, 2.150064),
        ({"provider": NAME}, 15.100064),
        ({"workflow": "none"}, 0),
    ],
)
def test_lines_follow_the_period_and_the_filters(month, fields, total):
    assert report(month, **fields).total == total


def corrected(**prices):
    """Return a log with a call that carried its cost, and then a correction of some of its prices."""
    log = RecordedLog(LIMIT, SetPrices((), IMPORT, "USD"))
    call(log, HOUR, "a", "big", **CARRIED)
    own = (
        TokenPrice(NAME, name, picos, "big", at_ms(0), corrected_until_ms=at_ms(2 * HOUR))
        for name, picos in prices.items()
    )
    log.at(2 * HOUR, SetPrices((), (*IMPORT, *own), "USD"))
    return log


def test_a_partial_correction_is_a_charge_and_a_credit(capsys):
    log = corrected(input_tokens=3 * ONE // 2)
    write_lines(report(log))
    found = csv.DictReader(capsys.readouterr().out.splitlines())
    assert [(each["item"], each["quantity"], each["amount"]) for each in found] == [
        (f"{NAME}:input_tokens", "1000000", "1.50"),
        (f"{NAME}:input_tokens_credit", "-1000000", "-2.00"),
        (f"{NAME}:reported_cost", "1100000", "7.00"),
        (f"{NAME}:requests", "1", "0.00"),
    ]


def test_a_full_correction_replaces_the_reported_cost():
    assert rows(corrected(input_tokens=ONE, output_tokens=5 * ONE))[:2] == [
        ("a", f"{NAME}:input_tokens", "1000000", "1.00"),
        ("a", f"{NAME}:output_tokens", "100000", "0.50"),
    ]


def test_usage_without_a_price_has_its_own_lines(capsys):
    prices = set_prices({}, None, (at_ms(HOUR), {"cpu": 1}, {NAME: {"input_tokens": 2}}))
    log = RecordedLog(LIMIT, prices, node("n", cpu=1000), allocate("a", cpu=1000))
    call(log, 1, "a", "", input_tokens=5)
    call(log, HOUR, "a", "", input_tokens=M)
    call(log, 3 * HOUR, "a", "", unmetered_requests=1)
    found = report(log)
    assert [(each.item, each.quantity, each.amount, each.incomplete) for each in found.lines] == [
        ("cpu", "2", "2.00", False),
        ("cpu", "1", "0.00", True),
        (f"{NAME}:input_tokens", "1000000", "2.00", False),
        (f"{NAME}:input_tokens", "5", "0.00", True),
        (f"{NAME}:requests", "2", "0.00", False),
        (f"{NAME}:requests", "1", "0.00", True),
        (f"{NAME}:unmetered", "1", "0.00", True),
    ]
    print_lines(found)
    printed = capsys.readouterr().out
    assert (printed.count("no price"), printed.count("no usage reported")) == (3, 1)
    assert printed.endswith("Total: 4.00 USD.\n")


def test_a_resource_is_rounded_once_for_the_whole_period():
    changes = [(at_ms(minutes * 60), {"cpu": 1}, {}) for minutes in (20, 40)]
    log = RecordedLog(set_prices({"cpu": 1}, None, *changes), node("n", cpu=1000))
    log.at(0, allocate("a", cpu=1000))
    log.at(HOUR)
    assert rows(log) == [("a", "cpu", "1", "1.00")]
    thirds = "0.666666666667"
    assert rows(log, until_ms=at_ms(40 * 60)) == [("a", "cpu", thirds, thirds)]


def test_a_bill_with_too_many_lines_is_refused(month, monkeypatch):
    monkeypatch.setattr(bill_lines, "BILL_LINES_MAX", 7)
    with pytest.raises(InvalidRequest, match="more than 7 lines"):
        report(month)
    assert len(report(month, team="a").lines) == 3

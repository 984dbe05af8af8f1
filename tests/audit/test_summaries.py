"""Summaries give amounts in display units."""

import re
from dataclasses import make_dataclass, replace

import pytest

from raftalloc.audit.summaries import describe, describe_change
from raftalloc.audit.values import to_value
from raftalloc.core.model import events
from raftalloc.core.model.commands import HIGH
from raftalloc.core.model.quotas import adjustments
from raftalloc.core.model.quotas.periods import MONTH, ROLLING
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaPassed, QuotaSpec
from raftalloc.core.model.throttling.throttle import Rate
from tests.core.support import specimens

BUSY = adjustments.Condition(adjustments.FLEET, 705)
SLOW = adjustments.Condition(adjustments.OLDEST_WAIT, 300_000)
RECORDS = [
    (
        events.BudgetReached("q", "cost", MONTH, 0, 800, 100 * 10**9, 81 * 10**9, 7, 0),
        "threshold=80% amount=100 spent=81",
    ),
    (events.SpendingAdjusted("q", "gpu", -7_200_000, "refund"), "amount=-2h"),
    (events.DelegationEnded(1, "RETURNED", "a", (("cost", 15 * 10**8),)), "left.cost=1.5"),
    (
        events.NodeThrottled("n", (("cpu", 90),), (("cpu", 955),)),
        "thresholds.cpu=90% shares.cpu=95.5%",
    ),
    (Budget("cost", 10**9, warnings=(500, 900)), "warnings=[50%,90%]"),
    (
        QuotaSpec(burst=1500, burst_ms=3_600_000, burst_priority=HIGH),
        "burst=1.5 burst_period=1h burst_priority=HIGH",
    ),
    (QuotaPassed(1, "q", "limit", "memory", 2048, 3072, "a", ""), "limit=2 used=3"),
    (Rate("tokens", 9000, 60_000, 1500), "amount=9000 period=1m burst=1500"),
    (adjustments.Reason(BUSY, 812), "condition.amount=70.5% measured=81.2%"),
    (adjustments.Reason(SLOW, 360_000), "condition.amount=5m measured=6m"),
    (adjustments.Adjustment("r", (), adjustments.LIMIT, 200, share=True), "by=20%"),
    (adjustments.Adjustment("r", (), adjustments.LIMIT, 2000, kind="gpu"), "by=2 "),
]


@pytest.mark.parametrize(("record", "text"), RECORDS, ids=[text for _, text in RECORDS])
def test_stored_numbers_are_described_in_display_units(record, text):
    assert text in describe(to_value(record))


def test_workflow_budget_is_described_with_its_workflow_first():
    event = events.SpendingAdjusted("q", "cost", 10**9, "batch job", "review-7")
    assert describe(to_value(event)).startswith("workflow=review-7 ")


def test_no_summary_names_a_stored_unit():
    summaries = (describe(to_value(event)) for event in specimens.EVENTS)
    assert [each for each in summaries if re.search(r"(thousandths|picos|nanos|_ms)=", each)] == []


def test_zero_is_a_duration_beside_a_duration_and_unset_beside_a_time():
    before, after = {"grace_ms": 0, "ends_ms": 0}, {"grace_ms": 30_000, "ends_ms": 10**12}
    assert (
        describe_change(after, before)
        == "grace: 0s -> 30s, ends: (unset) -> 2001-09-09T01:46:40.000Z"
    )


def test_a_budget_is_described_in_hours():
    before, after = (
        {"budgets": [to_value(Budget("gpu", hours * 3_600_000, MONTH))]} for hours in (1195, 1440)
    )
    assert "1195h -> 1440h" in describe_change(after, before)


REQUESTS, TOKENS = Rate("requests", 600, 60_000, 600), Rate("tokens", 9000, 60_000, 9000)
MONEY, HOURS = Budget("cost", 500 * 10**9), Budget("gpu", 60 * 3_600_000)
GROW = adjustments.Adjustment("grow", (BUSY, SLOW), adjustments.LIMIT, 200, share=True)
OTHER = replace(GROW, name="other")
LIST_CHANGES = [
    ("rates", [REQUESTS, TOKENS], [TOKENS], "rates.requests/min: 600 -> (unset)"),
    ("rates", [TOKENS], [replace(TOKENS, burst=5)], "rates.tokens/min.burst: (unset) -> 5"),
    ("rates", [], [Rate("concurrency", 8, 1_000, 8)], "rates.concurrency: (unset) -> 8"),
    ("budgets", [MONEY, HOURS], [HOURS], "budgets.cost/month: 500 -> (unset)"),
    (
        "workflow_budgets",
        [HOURS],
        [replace(HOURS, period=ROLLING, length_ms=7_200_000), HOURS],
        "workflow_budgets.gpu/2h: (unset) -> 60h",
    ),
    (
        "adjustments",
        [OTHER, GROW],
        [replace(GROW, by=300), OTHER],
        "adjustments.grow.by: 20% -> 30%",
    ),
    ("adjustments", [OTHER, GROW], [GROW, OTHER], "reordered"),
    (
        "conditions",
        [BUSY, SLOW],
        [SLOW],
        "conditions: [measure=FLEET amount=70.5%; measure=WAITS amount=5m] -> [measure=WAITS amount=5m]",
    ),
]


@pytest.mark.parametrize(("field", "before", "after", "summary"), LIST_CHANGES)
def test_list_items_are_not_compared_by_position(field, before, after, summary):
    settings = make_dataclass("Settings", [field])
    previous, value = (to_value(settings(tuple(items))) for items in (before, after))
    assert describe_change(value, previous) == summary

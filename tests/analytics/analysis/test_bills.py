"""Cost reports price billed usage at the prices of its time."""

from dataclasses import replace

import pytest

from raftalloc.analytics.analysis import bottlenecks, trends
from raftalloc.analytics.analysis import cost as cost_report
from raftalloc.analytics.analysis.history import View
from raftalloc.api.v1.analytics_pb2 import BottlenecksRequest, CostRequest, TrendsRequest
from raftalloc.core.model.commands import SwitchRules
from raftalloc.core.model.throttling.throttle import (
    AcquirePermit,
    LimitSpec,
    SetRateLimit,
    SettlePermit,
)
from tests.analytics.analysis.recorded import DAY, EPOCH_MS, HOUR, RecordedLog
from tests.core.support.budgets import set_prices, set_quota
from tests.core.support.commands import allocate, node
from tests.core.throttle.harness import NAME, caller, cost, rate

LIMIT = SetRateLimit(NAME, "", LimitSpec((rate(1000),)))
M = 1_000_000


def call(model="", **usage):
    permit = AcquirePermit(
        replace(caller(), model=model), f"p{model}", cost(1, tokens=9), hold_ms=60_000
    )
    return permit, SettlePermit(NAME, permit.permit_id, has_usage=True, usage=cost(**usage))


def report(log, by="model", **period):
    return log.analyze(
        cost_report, CostRequest(by=by, from_ms=EPOCH_MS, **period), log.state.prices
    )


@pytest.mark.slow
def test_dated_price_leaves_earlier_usage_alone():
    log = RecordedLog(LIMIT, node("n", cpu=1000), allocate(cpu=1000))
    for day in (1, 40, 41):
        log.at(day * DAY, *call(input_tokens=M))
    change = EPOCH_MS + 40 * DAY * 1000, {"cpu": 2}, {NAME: {"tokens": 5}}
    log.at(120 * DAY, set_prices({"cpu": 1}, {NAME: {"input_tokens": 3}}, change))
    assert report(log, until_ms=change[0]).total == pytest.approx(40 * 24 + 3)
    assert report(log).total == pytest.approx(40 * 24 + 3 + 80 * 48 + 10)


def test_price_applies_to_a_call_of_the_present_millisecond():
    change = EPOCH_MS + HOUR * 1000, {}, {NAME: {"input_tokens": 5}}
    log = RecordedLog(LIMIT, set_prices({}, {NAME: {"input_tokens": 3}}, change))
    log.at(HOUR, *call(input_tokens=M))
    assert report(log).total == pytest.approx(5)


@pytest.mark.parametrize(("rules", "total", "rule"), [(13, 4, "as input"), (14, 5, "1.25 times")])
def test_warning_names_what_an_unpriced_cache_write_has_cost(rules, total, rule):
    log = RecordedLog(LIMIT, set_prices({}, {NAME: {"input_tokens": 4}}), rules=rules)
    log.at(HOUR, *call(cache_write_tokens=M))
    log.at(2 * HOUR)
    found = report(log)
    assert found.total == pytest.approx(total)
    assert rule in str(found.warnings)


def test_each_model_has_its_cost_whatever_the_grouping():
    prices = set_prices({"cpu": 1}, {NAME: {"small": {"input_tokens": 1}, "large": {"tokens": 5}}})
    log = RecordedLog(LIMIT, prices, node("n", cpu=1000), allocate(cpu=1000))
    calls = (each for model in ("small", "large", "new") for each in call(model, input_tokens=M))
    log.at(HOUR, *calls)
    costs = [(each.model, each.cost, each.incomplete) for each in report(log, "team").api_costs]
    assert costs == [("large", 5, False), ("small", 1, False), ("new", 0, True)]
    assert report(log).total == pytest.approx(7)
    assert report(log, provider=NAME).total == pytest.approx(6)
    assert report(log, provider="other").total == 0


def test_provider_price_covers_other_models_and_cached_tokens_cost_what_input_does():
    log = RecordedLog(
        LIMIT,
        set_prices(
            {}, {NAME: {"input_tokens": 3, "small": {"input_tokens": 1, "cache_write_tokens": 2}}}
        ),
    )
    log.at(
        1,
        *call("small", input_tokens=M, cache_write_1h_tokens=M),
        *call("large", input_tokens=2 * M, cache_read_tokens=M),
    )
    found = report(log)
    assert [(each.group, each.api, each.incomplete) for each in found.groups] == [
        ("large", 9, False),
        ("small", 3, False),
    ]
    assert not found.unpriced
    read, write = found.warnings
    assert f"{NAME}:cache_read_tokens of model large" in read
    assert f"{NAME}:cache_write_1h_tokens of model small" in write


@pytest.mark.parametrize("model", ["", "m"])
def test_a_cache_price_of_zero_is_kept(model):
    prices = {"input_tokens": 3, "output_tokens": 9}
    free = {"cache_read_tokens": 0}
    log = RecordedLog(LIMIT, set_prices({}, {NAME: prices | ({model: free} if model else free)}))
    log.at(1, *call("m", input_tokens=M, cache_read_tokens=M))
    found = report(log)
    assert (found.total, found.unpriced, found.warnings) == (3, [], [])


def test_usage_from_older_rules_and_expired_holds_is_marked_as_estimated():
    log = RecordedLog(LIMIT, set_prices({}, {NAME: {"tokens": 1}}), rules=2)
    log.at(1, AcquirePermit(caller(), "old", cost(1, tokens=M, input_tokens=M), hold_ms=60_000))
    log.at(
        2, SwitchRules(3), AcquirePermit(caller(), "lost", cost(1, tokens=2 * M), hold_ms=60_000)
    )
    log.at(HOUR, *call(output_tokens=4 * M))
    assert (report(log).total, report(log).estimated) == (7, 3)


def test_refused_call_is_a_bottleneck_of_its_quota():
    log = RecordedLog(LIMIT, set_quota("team", budgets={"tokens": "5/day"}))
    log.at(1, AcquirePermit(caller(team="team"), "p", cost(1, tokens=9)))
    (found,) = log.analyze(
        bottlenecks, BottlenecksRequest(), view=View("team", 2, False)
    ).bottlenecks
    assert (found.cause, found.kind, found.name, found.rejections) == (
        "budget",
        "tokens",
        "team",
        1,
    )


def test_trends_count_the_tokens_of_calls_that_carry_their_cost():
    log = RecordedLog(LIMIT)
    log.at(1, *call(costed_input_tokens=70, cost_nanos=5000, output_tokens=7))
    log.at(HOUR)
    found = {each.metric: sum(each.values) for each in log.analyze(trends, TrendsRequest()).trends}
    assert found["api_tokens"] == 77


@pytest.mark.parametrize(("tokens", "unpriced"), [(1, ["unmetered"]), (9, [])])
def test_stored_estimate_of_one_token_still_marks_a_call_as_unmetered(tokens, unpriced):
    log = RecordedLog(LIMIT, set_prices({}, {NAME: {"tokens": 1}}))
    permit, settlement = call(requests=1, input_tokens=tokens)
    log.at(1, permit, replace(settlement, usage_estimated=True))
    assert [each.detail for each in report(log).unpriced] == unpriced


@pytest.mark.parametrize(
    ("prices", "unpriced"),
    [
        ({}, [("requests", 3)]),
        ({"other": {"requests": 5}}, [("requests", 3)]),
        ({"requests": 5}, []),
        ({"tokens": 1}, [("requests", 1), ("unmetered", 2)]),
        ({"other": {"tokens": 1}}, [("requests", 1), ("unmetered", 2)]),
        ({"tokens": 1, "requests": 0}, [("unmetered", 2)]),
    ],
)
def test_call_without_usage_is_listed_at_most_once(prices, unpriced):
    log = RecordedLog(LIMIT, set_prices({}, {NAME: prices}))
    log.at(1, *call("video", requests=3, unmetered_requests=2))
    assert sorted((each.detail, each.amount) for each in report(log).unpriced) == unpriced


@pytest.mark.parametrize(("source", "unpriced"), [("", []), ("openai/video", ["unmetered"])])
def test_imported_request_price_is_not_the_whole_cost(source, unpriced):
    log = RecordedLog(LIMIT, set_prices({}, {NAME: {"video": {"tokens": 1, "requests": 5}}}))
    log.at(1, *call("video", requests=1, unmetered_requests=1))
    rates = tuple(replace(each, source=source) for each in log.state.prices.token_prices)
    prices = replace(log.state.prices, token_prices=rates)
    found = log.analyze(cost_report, CostRequest(by="model", from_ms=EPOCH_MS), prices)
    assert [each.detail for each in found.unpriced] == unpriced


@pytest.mark.parametrize(
    ("prices", "unpriced"),
    [
        ({"input_tokens": 0}, ["cache_read_tokens", "output_tokens"]),
        ({"cache_read_tokens": 0, "requests": 5}, ["input_tokens", "output_tokens"]),
        ({"input_tokens": 0, "output_tokens": 0}, []),
    ],
)
def test_a_price_of_zero_does_not_make_the_other_tokens_free(prices, unpriced):
    log = RecordedLog(LIMIT, set_prices({}, {NAME: prices}))
    log.at(1, *call("m", input_tokens=M, output_tokens=M, cache_read_tokens=M))
    found = report(log)
    assert [each.detail for each in found.unpriced] == unpriced
    assert found.groups[0].incomplete == bool(unpriced)

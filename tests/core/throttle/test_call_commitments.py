"""Budgets commit the remaining hold of a background call, but do not count it as spent."""

from dataclasses import replace
from itertools import count

import pytest

from raftalloc.api.v1.throttle_pb2 import DrawRequest
from raftalloc.core.model.events import BudgetReached
from raftalloc.core.model.throttling.throttle import LimitSpec, SetRateLimit
from raftalloc.core.query.throttle import explain
from raftalloc.server.convert.throttle_requests import parse_draw
from raftalloc.service.billing_zone import due_calendars
from tests.core.support.budgets import set_prices, set_quota, spent
from tests.core.support.harness import DAY, HOUR
from tests.core.throttle.harness import NAME, ThrottleHarness, caller, cost, rate
from tools.money.ledger import period_bounds
from tools.support.released_rules import required_rules

_sequence = count(1)


def report(holder="h", **totals):
    bills = {name: {"tokens": tokens} for name, tokens in totals.items() if tokens}
    who = {"name": NAME, "agent_id": "a", "agent_type": "a"}
    return parse_draw(
        DrawRequest(caller=who, holder=holder, sequence=next(_sequence), billing=bills)
    )


def start(budget):
    harness = ThrottleHarness()
    limit = SetRateLimit(NAME, "", LimitSpec((rate(1000),)))
    harness.submit(limit, set_quota("a", budgets={"tokens": budget}))
    harness.submit(report(estimated=10, committed=90))
    return harness


def refusal(harness, tokens):
    found = explain(
        harness.state, caller("a", "a"), cost(1, tokens=tokens), "local", harness.now_ms
    )
    return found if hasattr(found, "code") else None


def test_commitment_outlives_its_holder_and_is_not_spent():
    harness = start("100/day")
    harness.advance(HOUR)
    assert refusal(harness, 1).number("committed_time.tokens") == 90
    assert (spent(harness.state, "a"), harness.events(BudgetReached)) == ([10], [])
    harness.assert_replays()
    harness.submit(report(reported=30))
    assert refusal(harness, 71)
    assert not refusal(harness, 70)


@pytest.mark.parametrize("budget", ["100/day", "100/24h"])
def test_commitment_ends_with_its_period(budget):
    harness = start(budget)
    harness.advance(5 * HOUR)
    assert refusal(harness, 1)
    harness.assert_replays()
    harness.advance(DAY)
    assert not refusal(harness, 100)


def test_release_from_an_earlier_period_frees_no_later_commitment():
    harness = start("100/day")
    harness.advance(DAY)
    harness.submit(report("other", estimated=10, committed=90))
    harness.submit(report(estimated=10))
    assert refusal(harness, 1)


def test_holder_releases_only_its_own_commitments():
    harness = start("100/day")
    harness.submit(report("other", confirmed_committed=90))
    assert refusal(harness, 1)


@pytest.mark.parametrize("field", ["committed", "confirmed_committed"])
def test_commitments_need_rules_13(field):
    assert required_rules(report(**{field: 1})) == 13


@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/Los_Angeles"])
def test_commitment_ends_with_its_period_in_the_billing_zone(zone):
    harness = start("100/month")
    harness.advance(DAY)  # The month has now begun in both zones.
    harness.submit(replace(set_prices({}), timezone=zone))
    harness.submit(*due_calendars(harness.state, harness.now_ms))
    ends_ms = period_bounds("month", harness.now_ms, zone)[1]
    harness.advance(ends_ms - 1 - harness.now_ms)
    assert refusal(harness, 1)
    harness.assert_replays()
    harness.advance(1)
    assert not refusal(harness, 100)

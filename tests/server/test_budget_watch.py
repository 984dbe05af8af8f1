"""Budget warnings name only what has changed, and only what the caller may see."""

import pytest

from raftalloc.core.access.scope import CLUSTER_WIDE, Scope
from raftalloc.core.model.accounting.billing import MeterReading
from raftalloc.core.model.commands import DeleteQuota
from raftalloc.server.budget_warnings import BudgetWatch, describe_missing_quota
from tests.core.support.budgets import set_prices, set_quota
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import DAY, HOUR, Harness
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost


@pytest.fixture
def harness():
    return Harness(
        node("n1", cpu=8_000),
        set_prices({"cpu": 1}),
        *(set_quota(team, budgets={"cost": "100/day,refuse"}) for team in ("lab", "secret")),
    )


def warnings(harness, command, scope=CLUSTER_WIDE):
    watch = BudgetWatch(harness.state, scope)
    assert not harness.advance_and_submit(harness.now_ms + 50, command).rejection
    return watch.describe(harness.state)


def test_tenant_learns_no_other_name_or_figure(harness):
    harness.submit(*(allocate(team, cpu=1_000, duration_ms=HOUR) for team in ("lab", "secret")))
    own, other = warnings(harness, set_prices({"cpu": 500}), Scope(("lab",)))
    assert "cost=100/day of quota lab by 399.9" in own
    assert other == "this change overcommits a budget that you may not see"
    harness.advance(2 * HOUR)
    assert warnings(harness, DeleteQuota("secret"), Scope(("lab",))) == []
    assert "lab has spent 499.9" in warnings(harness, DeleteQuota("lab"), Scope(("lab",)))[0]


def test_tenant_is_offered_only_its_own_quotas(harness):
    (warning,) = describe_missing_quota(harness.state, "secrte", Scope(("lab",)))
    assert warning.endswith("is lab")
    assert describe_missing_quota(harness.state, "secrte", Scope(("secrte",))) == []


def test_rise_in_a_later_period_overcommits(harness):
    harness.submit(allocate("lab", cpu=1_000, duration_ms=3 * DAY))
    (warning,) = warnings(harness, set_prices({"cpu": 1}, None, (DAY, {"cpu": 10}, {})))
    assert "of quota lab by 140;" in warning


@pytest.mark.parametrize("start_ms", [HOUR, 3 * DAY])
def test_price_rise_overcommits_a_booked_window(harness, start_ms):
    harness.submit(reserve("lab", cpu=8_000, start_ms=start_ms, duration_ms=10 * HOUR))
    assert warnings(harness, set_prices({"cpu": 1.25})) == []
    (warning,) = warnings(harness, set_prices({"cpu": 2}))
    assert "of quota lab by 60;" in warning


def test_dearer_tokens_overcommit_the_calls_in_flight():
    harness = ThrottleHarness()
    harness.submit(
        set_prices({}, {NAME: {"tokens": 10_000}}), set_quota("lab", budgets={"cost": "10/day"})
    )
    held = cost(1, tokens=900)
    reading = MeterReading(True, need=held, want=held, least=held)
    assert (
        Holder(harness, caller("lab", "lab")).request_tokens(need=cost(1), billing=reading).granted
    )
    watch = BudgetWatch(harness.state, CLUSTER_WIDE)
    rise = (harness.now_ms + 1, {}, {NAME: {"tokens": 20_000}})
    harness.submit(set_prices({}, {NAME: {"tokens": 10_000}}, rise))
    harness.advance(1)
    (warning,) = watch.describe(harness.state)
    assert "of quota lab by 8;" in warning


def test_open_ended_spending_is_not_blamed_on_a_change(harness):
    harness.submit(allocate("lab", cpu=1_000, duration_ms=20 * HOUR), allocate("lab", cpu=7_000))
    harness.advance(15 * HOUR)
    assert warnings(harness, set_quota("other")) == []


def test_new_period_forgets_nothing(harness):
    harness.submit(allocate("lab", cpu=1_000))
    harness.advance(HOUR)
    assert warnings(harness, set_quota("lab", budgets={"cost": "700/week"})) == []

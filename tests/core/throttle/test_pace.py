"""A 429 lowers the observed rate, however far that is below the configured one."""

from dataclasses import replace

import pytest

from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import AdaptivePolicy, ResumeProvider
from raftalloc.core.query.throttle import describe, sample_providers
from tests.core.support.commands import quota
from tests.core.support.harness import HOUR, SECOND
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost, rate

RISK = replace(caller("risk-0", "risk"), model="large")
TRADING = replace(caller("trading-0", "trading"), model="large")


def refuse(harness, accepted=40, refused=1, scope=throttle.STOPS_LIMIT):
    """Make calls at once, report their 429s one by one, and wait until the pause is over."""
    harness.acquire(accepted + refused, who=RISK)
    harness.restart()
    for _ in range(refused):
        Holder(harness, RISK).report(rate_limited=1, scope=scope)
    harness.advance(SECOND)


def pace(harness):
    return harness.state.throttle.provider(NAME).health.pace


@pytest.fixture
def harness():
    harness = ThrottleHarness(rate(10_000))
    harness.submit(quota("risk"), quota("trading"))
    yield harness
    harness.restart()
    harness.assert_replays()


@pytest.mark.parametrize("scope", [throttle.STOPS_LIMIT, throttle.STOPS_MODEL])
def test_the_observed_rate_is_halved(harness, scope):
    refuse(harness, scope=scope)
    assert harness.exhaust(TRADING) == 20
    assert "to 1230 calls a minute" in describe(harness.state, NAME, harness.why(who=RISK))


@pytest.mark.parametrize("scope", [throttle.STOPS_LIMIT, throttle.STOPS_MODEL])
def test_a_teams_own_account_is_slowed_alone(harness, scope):
    harness.set(rate(10_000), scope="quota:risk", own_account=True)
    refuse(harness, scope=scope)
    assert harness.exhaust(RISK) == 20
    assert harness.admits(1_000, who=TRADING)


def test_refused_calls_do_not_count(harness):
    refuse(harness, accepted=19, refused=141)
    assert harness.exhaust(RISK) == 10


def test_released_grants_do_not_count(harness):
    holder = Holder(harness, RISK)
    holder.request_tokens(want=cost(5_000))
    harness.advance(SECOND)
    holder.request_tokens()
    refuse(harness)
    assert harness.exhaust(RISK) == 20


def test_a_batch_above_the_burst_goes_and_delays_later_calls(harness):
    refuse(harness)
    assert harness.admits(100, who=RISK)
    assert harness.why(who=RISK).retry_after_ms > 3 * SECOND


def test_a_backlog_regains_the_configured_rate_in_steps(harness):
    refuse(harness, accepted=999)
    paces = []
    while calls := pace(harness) // 60:
        paces.append(calls)
        harness.advance(SECOND)
        assert harness.admits(calls, who=RISK)
        harness.advance(4 * SECOND)
    assert paces == [500, 600, 700, 800, 900, 1_800, 3_600, 7_200]


def test_nothing_remains_of_an_unused_pace(harness):
    refuse(harness)
    harness.advance(25 * SECOND)
    assert pace(harness) == 0
    harness.advance(HOUR)
    assert list(harness.state.throttle.provider(NAME).limits) == [throttle.PROVIDER_SCOPE]


def test_resuming_ends_the_pace(harness):
    refuse(harness)
    harness.submit(ResumeProvider(NAME))
    assert pace(harness) == 0


def test_a_raised_minimum_ends_a_lower_pace_and_bounds_the_next(harness):
    refuse(harness)
    harness.set(rate(10_000), adaptive=AdaptivePolicy(min_percent=20))
    assert pace(harness) == 0
    harness.advance(HOUR)
    refuse(harness)
    assert pace(harness) == 2_000 * 60


def test_the_gauge_shows_a_slowed_model_but_not_one_agents_breaker(harness):
    Holder(harness, TRADING).report(failures=20)
    assert harness.why(who=TRADING).reason == throttle.BREAKER_OPEN
    refuse(harness, scope=throttle.STOPS_MODEL)
    assert sample_providers(harness.state)[0].lowest_percent == 50


def test_older_rules_cut_only_the_configured_rate():
    harness = ThrottleHarness(rate(10_000), rules=5)
    refuse(harness)
    assert harness.admits(5_000)
    assert not harness.state.throttle.provider(NAME).traffic


@pytest.mark.parametrize(("served", "percent"), [([TRADING], 50), ([TRADING, RISK], 25), ([], 25)])
def test_a_caller_cuts_the_rate_again_unless_only_others_are_served(harness, served, percent):
    refuse(harness)
    harness.restart()
    harness.advance(2 * SECOND)
    for each in served:
        Holder(harness, each).report(successes=1)
    Holder(harness, RISK).report(rate_limited=1)
    assert harness.state.throttle.provider(NAME).health.percent == percent

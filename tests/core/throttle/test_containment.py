"""One caller's or model's errors stop no one else, and long stops lift themselves."""

from dataclasses import replace

import pytest

from raftalloc.core.model.commands import SwitchRules
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import Feedback, ResumeProvider, SettlePermit
from raftalloc.core.query.throttle import describe, limit_statuses
from tests.core.support.commands import quota
from tests.core.support.harness import DAY, MINUTE, SECOND
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost, rate

RISK, RISK_2, TRADING = caller("r1", "risk"), caller("r2", "risk"), caller("t1", "trading")
A, B, C = caller("a"), caller("b"), caller("c")
LARGE, SMALL = replace(A, model="large"), replace(A, model="small")
BILLING, LONG_PAUSE = {"billing_error": "no_credit"}, {"rate_limited": 1, "retry_after_ms": DAY}
FAILURES = {"failures": 21}


@pytest.fixture
def harness():
    harness = ThrottleHarness(rate(1000))
    harness.submit(quota("risk"), quota("trading"))
    yield harness
    harness.restart()
    harness.assert_replays()


def call(harness, who, **feedback):
    """Make one call and report its outcome. Return whether it was admitted."""
    permit = next(harness.ids)
    is_admitted = harness.admits(who=who, permit=permit)
    if is_admitted:
        harness.submit(
            SettlePermit(NAME, permit, feedback=Feedback(**feedback or {"successes": 1}))
        )
    return is_admitted


def stopped(harness, *callers):
    return [who for who in callers if harness.why(who=who)]


def test_a_failing_caller_is_stopped_alone_while_another_succeeds():
    harness = ThrottleHarness(rate(1000))
    call(harness, B)
    assert sum(call(harness, A, failures=1) for _ in range(30)) == 20
    assert stopped(harness, A, B, C) == [A]
    harness.advance(30 * SECOND)
    assert all(call(harness, A) for _ in range(3))
    harness.advance(11 * MINUTE)
    assert harness.state.throttle.provider(NAME).circuits == {}


@pytest.mark.parametrize("model", ["large", "small", ""])
def test_a_success_on_any_model_confines_a_lone_callers_failures(model):
    harness = ThrottleHarness(rate(1000))
    second, third = replace(B, model="large"), replace(C, model="large")
    call(harness, replace(B, model=model))
    call(harness, LARGE, **FAILURES)
    assert stopped(harness, LARGE, second, third) == [LARGE]
    call(harness, second, **FAILURES)
    assert stopped(harness, third, SMALL) == [third]


def test_limiters_without_an_agent_id_are_told_apart(harness):
    good, bad = Holder(harness, caller("")), Holder(harness, caller(""))
    good.report(successes=1)
    assert bad.report(**FAILURES).reason == "BREAKER_OPEN"
    assert good.request_tokens(need=cost(1)).granted


def test_the_only_caller_opens_the_breaker_until_another_reports_success(harness):
    call(harness, A, **FAILURES)
    assert stopped(harness, A, B) == [A, B]
    Holder(harness, B).report(successes=1)
    assert stopped(harness, A, B) == [A]


def test_an_outage_opens_the_breaker_although_idle_callers_had_succeeded(harness):
    for number in range(30):
        call(harness, caller(f"early{number}"))
    assert sum(call(harness, caller(f"late{n}"), failures=1) for n in range(50)) == 30
    assert stopped(harness, A, TRADING) == [A, TRADING]


def test_one_agent_of_a_quota_does_not_stop_another_that_has_yet_to_call(harness):
    call(harness, RISK, **FAILURES)
    assert stopped(harness, RISK, RISK_2, TRADING) == [RISK]


def test_many_agents_of_one_quota_stop_only_that_quota(harness):
    for number in range(21):
        call(harness, caller(f"agent{number}", "risk"), failures=1)
    assert stopped(harness, RISK, TRADING, A) == [RISK]


def test_a_failing_model_leaves_an_unused_fallback_model_open(harness):
    call(harness, LARGE, **FAILURES)
    other = replace(B, model="large")
    assert stopped(harness, LARGE, other, SMALL, A) == [LARGE, other]
    assert "llm (model large) is open" in describe(harness.state, NAME, harness.why(who=LARGE))
    assert limit_statuses(harness.state, NAME, harness.now_ms)[0].health.breaker == "open"
    call(harness, SMALL)
    assert limit_statuses(harness.state, NAME, harness.now_ms)[0].health.breaker == "closed"


@pytest.mark.parametrize("error", [BILLING, LONG_PAUSE])
def test_a_long_stop_is_probed_once_a_minute_and_lifts_itself(harness, error):
    call(harness, A, **error)
    harness.advance(59 * SECOND)
    assert not call(harness, B)
    harness.advance(SECOND)
    assert call(harness, B, **error)
    harness.advance(59 * SECOND)
    assert stopped(harness, A, B, C) == [A, B, C]
    harness.advance(SECOND)
    assert harness.admits(who=C, permit="probe")
    assert not call(harness, B)
    harness.submit(SettlePermit(NAME, "probe", feedback=Feedback(successes=1)))
    assert all(harness.admits(who=who) for who in (A, B, C))


@pytest.mark.parametrize("error", [BILLING, LONG_PAUSE, FAILURES])
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(("bad", "good"), [(A, B), (RISK, TRADING)])
def test_a_persistent_error_stops_the_others_only_once(harness, error, is_first, bad, good):
    call(harness, bad, **error)
    harness.advance(MINUTE)
    if not is_first:
        call(harness, good)
    for _ in range(12):
        call(harness, bad, **error)
        assert call(harness, good)
        harness.advance(20 * SECOND)


def test_a_model_that_stays_exhausted_is_paused_alone(harness):
    call(harness, LARGE, **LONG_PAUSE)
    harness.advance(MINUTE)
    assert call(harness, SMALL)
    call(harness, replace(B, model="large"), **LONG_PAUSE)
    assert stopped(harness, LARGE, SMALL) == [LARGE]


def test_an_ordinary_429_pauses_everyone_although_others_succeed(harness):
    call(harness, TRADING)
    call(harness, RISK, rate_limited=1)
    assert stopped(harness, TRADING, LARGE) == [TRADING, LARGE]


@pytest.mark.parametrize("error", [BILLING, {"rate_limited": 1}])
@pytest.mark.parametrize(
    ("scope", "expected"),
    [
        (throttle.STOPS_QUOTA, [RISK, RISK_2]),
        (throttle.STOPS_CALLER, [RISK]),
        (throttle.STOPS_MODEL, [LARGE]),
    ],
)
def test_a_scoped_error_stops_its_scope_and_keeps_the_providers_rate(
    harness, error, scope, expected
):
    call(harness, replace(RISK, model="large"), **error, scope=scope)
    assert stopped(harness, RISK, RISK_2, TRADING, LARGE, SMALL) == expected
    assert harness.free() == [999]
    harness.submit(ResumeProvider(NAME))
    assert stopped(harness, *expected) == []


@pytest.mark.parametrize("error", [BILLING, LONG_PAUSE, FAILURES, {"rate_limited": 1}])
@pytest.mark.parametrize("own_account", [True, False])
def test_teams_with_separate_accounts_do_not_stop_each_other(harness, error, own_account):
    harness.set(rate(100), scope="quota:risk", own_account=own_account)
    harness.set(rate(100), scope="quota:trading")
    if not own_account:
        harness.delete()
    call(harness, RISK, **error)
    assert stopped(harness, RISK, TRADING) == [RISK]
    call(harness, TRADING, **error)
    harness.advance(10)  # A 429 empties the shared bucket.
    harness.submit(ResumeProvider(NAME, ("risk",)))
    assert stopped(harness, RISK, TRADING) == [TRADING]


def test_only_a_covered_caller_can_report(harness):
    former = Holder(harness, RISK)
    former.request_tokens()
    harness.set(rate(100), scope="quota:trading")
    harness.delete()
    feedback = Feedback(**BILLING)
    harness.submit(former.command(feedback=feedback))
    harness.submit(SettlePermit(NAME, "unknown", feedback=feedback))
    harness.submit(SettlePermit(NAME, "other", feedback=feedback, caller=RISK))
    assert stopped(harness, TRADING) == []
    harness.submit(SettlePermit(NAME, "expired", feedback=feedback, caller=TRADING))
    assert stopped(harness, TRADING) == [TRADING]


def test_a_block_from_the_released_rules_is_probed_after_the_switch():
    harness = ThrottleHarness(rate(100), rules=2)
    call(harness, A, **BILLING)
    harness.advance(DAY)
    assert not call(harness, B)
    harness.submit(SwitchRules(3))
    harness.advance(MINUTE)
    assert call(harness, B)


@pytest.mark.parametrize("name", ["a", "a, model:b", "a,", ",, :"])
def test_a_label_identifies_its_circuit(name):
    circuit = throttle.Circuit(name, "", name)
    assert throttle.Circuit.from_label(circuit.label) == circuit

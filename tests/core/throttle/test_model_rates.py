"""A 429 for one model lowers the rate of that model alone."""

from collections import Counter
from dataclasses import replace

import pytest

from raftalloc.core.model.commands import HIGH, LOW, SwitchRules
from raftalloc.core.model.scheduling import blockers
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import AdaptivePolicy, ResumeProvider
from raftalloc.core.model.throttling.throttle_events import CallThrottled, RateAdapted
from raftalloc.core.query.throttle import describe, limit_statuses
from raftalloc.core.throttle.sleepers import sleep_ms
from tests.core.support.commands import allocate, provider, quota
from tests.core.support.harness import HOUR, MINUTE, SECOND
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost, rate


def to_model(model, *arguments, **options):
    return replace(caller(*arguments, **options), model=model)


BUSY = to_model("busy")
OTHER = to_model("other")


def refuse(harness, who=BUSY):
    """Report a 429 for a model, and wait until its pause is over."""
    Holder(harness, who).report(rate_limited=1, scope=throttle.STOPS_MODEL)
    harness.advance(SECOND)


def wait_in_line(harness, who, requests=1, *, sleep=True):
    holder = Holder(harness, who)
    holder.request_tokens(need=cost(requests), want=cost(requests), wait=True, sleep=sleep)
    return holder


@pytest.fixture
def harness():
    harness = ThrottleHarness(rate(600, MINUTE))
    harness.submit(quota("risk"), quota("trading"))
    yield harness
    harness.restart()
    harness.assert_replays()


def test_the_model_gets_half_the_rate_and_others_keep_the_rest(harness):
    refuse(harness)
    assert harness.exhaust(BUSY) == 5
    assert harness.exhaust(OTHER) == 595


def test_simultaneous_429s_cut_the_rate_once_and_it_recovers(harness):
    for _ in range(20):
        Holder(harness, BUSY).report(rate_limited=1, scope=throttle.STOPS_MODEL)
    harness.advance(MINUTE)
    assert [event.percent for event in harness.events(RateAdapted)] == [50, 60, 70, 80, 90, 100]
    assert harness.exhaust(BUSY) == 600


def test_nothing_remains_of_a_recovered_model(harness):
    refuse(harness)
    harness.advance(HOUR)
    state = harness.state.throttle.provider(NAME)
    assert list(state.limits) == [throttle.PROVIDER_SCOPE]
    assert state.circuits == {}


@pytest.mark.parametrize("model", ["busy", "a, quota:risk"])
def test_status_and_explanation_name_the_model(harness, model):
    who = to_model(model)
    refuse(harness, who)
    harness.exhaust(who)
    (status,) = limit_statuses(harness.state, NAME, harness.now_ms)
    assert [(circuit.model, health.percent) for circuit, health in status.stopped] == [(model, 50)]
    assert "lowered the model's rate to 50%" in describe(harness.state, NAME, harness.why(who=who))


def test_the_wait_is_attributed_to_the_provider_and_not_to_the_limit(harness):
    refuse(harness)
    harness.exhaust(BUSY)
    cause = blockers.Blocker(blockers.PROVIDER_HEALTH, throttle.PAUSED, NAME)
    assert harness.events(CallThrottled)[-1].blocker == cause.encode()


def test_a_higher_priority_goes_first(harness):
    refuse(harness)
    harness.exhaust(BUSY)
    low = wait_in_line(harness, to_model("busy", "low", priority=LOW), 5)
    high = wait_in_line(harness, to_model("busy", "high", priority=HIGH), 5)
    harness.advance(SECOND)
    assert sleep_ms(harness.state, high.record, harness.now_ms) == 0
    assert sleep_ms(harness.state, low.record, harness.now_ms) > 0


@pytest.mark.parametrize("sleep", [True, False])
def test_a_backlog_for_the_model_does_not_delay_the_teams_other_calls(harness, sleep):
    harness.set(rate(100, MINUTE), scope="quota:risk")
    refuse(harness)
    wait_in_line(harness, to_model("busy", "r1", "risk"), 100, sleep=sleep)
    assert harness.exhaust(to_model("other", "r2", "risk")) == 100


@pytest.mark.parametrize("sleep", [True, False])
def test_a_team_that_waits_for_its_own_limit_does_not_delay_the_model(harness, sleep):
    harness.set(rate(5, MINUTE), scope="quota:risk")
    harness.exhaust(to_model("other", "r1", "risk"))
    refuse(harness)
    wait_in_line(harness, to_model("busy", "r1", "risk", HIGH), 5, sleep=sleep)
    assert harness.exhaust(to_model("busy", "t1", "trading")) == 5


def test_a_large_call_does_not_starve_between_the_model_and_its_teams_limit(harness):
    harness.set(rate(5, burst=20), scope="quota:risk")
    harness.exhaust(to_model("other", "r2", "risk"))
    refuse(harness)
    waiter = Holder(harness, to_model("busy", "r1", "risk", HIGH))
    for _ in range(12):
        record = waiter.request_tokens(need=cost(20), want=cost(20), wait=True, sleep=True)
        if record.granted:
            break
        harness.exhaust(to_model("busy", "t1", "trading", LOW))
        harness.exhaust(to_model("other", "r2", "risk", LOW))
        harness.advance(SECOND)
    assert record.granted == cost(20)


def test_grants_from_before_the_cut_do_not_count_against_the_model(harness):
    holders = [Holder(harness, to_model("busy", f"a{number}")) for number in range(10)]
    for holder in holders:
        holder.request_tokens(need=cost(30), want=cost(30))
    refuse(harness)
    for holder in holders:
        holder.request_tokens(used=cost(20), keep=cost(10))
        holder.request_tokens(used=cost(10))
    assert harness.exhaust(BUSY) == 5


def test_an_allocations_calls_are_slowed_down_too(harness):
    harness.submit(provider("gateway", api_quota__llm=600_000))
    granted = harness.submit(allocate(api_quota__llm=500_000))
    owner = to_model("busy", allocation=granted.subject)
    refuse(harness, owner)
    assert harness.exhaust(owner) == 5
    waiter = wait_in_line(harness, owner, 5)
    assert sleep_ms(harness.state, waiter.record, harness.now_ms) == SECOND


def test_a_team_with_its_own_account_keeps_its_rate(harness):
    harness.set(rate(100, MINUTE), scope="quota:risk", own_account=True)
    refuse(harness)
    assert harness.exhaust(to_model("busy", "r1", "risk")) == 100


def test_resuming_restores_the_rate(harness):
    refuse(harness)
    harness.submit(ResumeProvider(NAME))
    assert harness.exhaust(BUSY) == 600


def test_disabling_the_adaptive_rate_restores_it_and_prevents_cuts(harness):
    refuse(harness)
    harness.set(rate(600, MINUTE), adaptive=AdaptivePolicy(disabled=True))
    refuse(harness)
    assert harness.exhaust(BUSY) == 600


def test_older_rules_only_pause_the_model():
    harness = ThrottleHarness(rate(600, MINUTE), rules=4)
    refuse(harness)
    assert harness.events(RateAdapted) == []
    harness.submit(SwitchRules(5))
    refuse(harness)
    assert harness.exhaust(BUSY) == 5


def run_backlog(accepted_per_second, scope, seconds=60):
    """Count the answers of a provider to 20 callers that try once a second."""
    harness = ThrottleHarness(rate(1_200, MINUTE))
    answers = Counter()
    for _ in range(seconds):
        sent = sum(harness.admits(who=BUSY) for _ in range(20))
        refused = max(sent - accepted_per_second, 0)
        answers.update(accepted=sent - refused, refused=refused)
        if refused:
            Holder(harness, BUSY).report(rate_limited=refused, scope=scope)
        harness.advance(SECOND)
    return answers


def test_a_backlog_gets_the_same_answers_as_when_the_whole_provider_is_slowed():
    assert run_backlog(5, throttle.STOPS_MODEL) == run_backlog(5, throttle.STOPS_LIMIT)

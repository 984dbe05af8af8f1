"""Calls that wait for other calls' budget holds go in order of priority, and then of arrival."""

from dataclasses import replace

import pytest

from raftalloc.core.model.commands import HIGH, LOW, TakeLead
from raftalloc.core.model.throttling.throttle import DropClaims
from raftalloc.core.throttle.sleepers import sleep_ms
from tests.core.support.budgets import set_quota
from tests.core.support.harness import HOUR, SECOND
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost


def member(priority, workflow="audit", name=NAME):
    return replace(
        caller("risk-7d9f8b6c5-x2x4q", "risk", priority, name=name), workflow_id=workflow
    )


def ask(holder, tokens=60, calls=1, *, sleep=True):
    want = cost(calls, tokens=calls * tokens)
    holder.request_tokens(need=cost(1, tokens=tokens), want=want, wait=True, sleep=sleep)
    return holder


def start(harness, priority, *arguments, **options):
    return ask(Holder(harness, member(priority)), *arguments, **options)


def is_due(holder):
    return sleep_ms(holder.harness.state, holder.record, holder.harness.now_ms) == 0


def budgeted(**options):
    harness = ThrottleHarness(**options)
    harness.submit(set_quota("risk", workflow_budgets={"tokens": 100}))
    return harness


@pytest.fixture
def harness():
    yield (harness := budgeted())
    harness.restart()
    harness.assert_replays()


@pytest.mark.parametrize("sleep", [True, False])
def test_a_higher_priority_goes_first_after_a_restart(harness, sleep):
    running, low, high = (start(harness, each, sleep=sleep) for each in (LOW, LOW, HIGH))
    harness.restart()
    running.request_tokens()
    assert not ask(low, sleep=sleep).record.granted
    assert ask(high, sleep=sleep).record.granted


def test_only_the_next_waiter_is_woken(harness):
    running, *waiters = (start(harness, each) for each in (LOW, LOW, HIGH, HIGH))
    assert [is_due(each) for each in waiters] == [False, False, False]
    running.request_tokens()
    assert [is_due(each) for each in waiters] == [False, True, False]


def test_a_waiter_is_woken_when_the_budget_is_spent(harness):
    running, waiter = start(harness, LOW), start(harness, LOW)
    running.request_tokens(used=cost(1, tokens=60))
    assert is_due(waiter)


def test_small_calls_leave_room_for_an_earlier_large_one(harness):
    running, _ = start(harness, LOW), start(harness, LOW, 90)
    assert not harness.admits(1, 10, who=member(LOW))
    running.request_tokens()
    assert harness.admits(1, 10, who=member(LOW))


def test_a_waiter_delays_other_providers_calls_but_no_other_workflow(harness):
    start(harness, LOW)
    harness.acquire(1, 60, who=member(HIGH), wait=True)
    assert not harness.admits(1, 10, who=member(LOW, name="other"))
    assert harness.admits(1, 10, who=member(LOW, "other"))


def test_a_limiter_with_further_calls_stays_ahead_of_lower_priorities(harness):
    running, high = start(harness, LOW, 100), start(harness, HIGH, 40, calls=2)
    running.request_tokens()
    assert ask(high, 40, calls=2).record.granted == cost(1, tokens=40)
    assert not harness.admits(1, 40, who=member(LOW))
    harness.advance(SECOND)
    assert harness.admits(1, 40, who=member(LOW))


@pytest.mark.parametrize("sleep", [True, False])
def test_a_dead_waiter_loses_its_place(harness, sleep):
    start(harness, LOW)
    dead = start(harness, HIGH, sleep=sleep)
    harness.advance(2 * SECOND)
    harness.submit(DropClaims(NAME, (dead.id,)))
    assert harness.admits(1, 10, who=member(LOW))


def test_older_rules_serve_whoever_asks_first():
    harness = budgeted(rules=5)
    running, low, _ = (start(harness, each) for each in (LOW, LOW, HIGH))
    running.request_tokens()
    assert ask(low).record.granted


@pytest.mark.parametrize("sleep", [True, False])
def test_a_waiter_keeps_its_place_across_a_clock_step(harness, sleep):
    start(harness, LOW)
    start(harness, HIGH, sleep=sleep)
    harness.submit_at(harness.now_ms + HOUR, TakeLead("r1", HOUR, step=True))
    assert not harness.admits(1, 10, who=member(LOW))

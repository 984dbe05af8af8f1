"""Concurrent allocations share a cap on requests per period."""

from functools import partial

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted, Preempting
from raftalloc.core.model.quotas.periods import DAY, ROLLING
from raftalloc.core.model.quotas.quota_spec import Budget
from raftalloc.core.model.records import DONE, GRANTED, QUEUED
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.state.root import RULES_VERSION
from tests.core.quota.support import HOUR, budgets
from tests.core.support.budgets import set_prices, set_quota
from tests.core.support.commands import allocate, code_of, node, provider, reserve, vector
from tests.core.support.harness import Harness
from tools.support.choices import SeededRandom

REQUEST = 60_000
"""Unit-seconds of one request."""
RATE = 16_666
"""1000/hour."""
DAILY = Budget("api_quota", 10_000 * REQUEST, DAY)
HOURLY = Budget("api_quota", 10_000 * REQUEST, ROLLING, HOUR)
ONE_HOUR = allocate(api_quota=RATE, duration_ms=HOUR)


def capped(budget=DAILY, rules=RULES_VERSION):
    harness = Harness(rules=rules)
    harness.submit_at(0, provider("llm", api_quota=10**9))
    harness.submit_at(0, budgets("team", budget), budgets("a", parent="team"))
    return harness


def granted(harness, at_ms, requests):
    harness.submit_at(at_ms, *requests)
    return [outcome for outcome in harness.result.outcomes if outcome.status == GRANTED]


def release(outcome):
    return commands.Release(outcome.subject, outcome.token, "a")


@pytest.mark.parametrize(("rules", "count"), [(1, 30), (RULES_VERSION, 10)])
@pytest.mark.parametrize("budget", [DAILY, HOURLY])
def test_concurrent_requests_share_the_cap_only_from_rules_2(budget, rules, count):
    assert len(granted(capped(budget, rules), 1, [ONE_HOUR] * 30)) == count


@pytest.mark.slow
def test_ten_requests_fit_in_turn_and_the_next_fits_tomorrow():
    harness = capped()
    assert [hour for hour in range(25) if granted(harness, hour * HOUR, [ONE_HOUR])] == [
        *range(10),
        24,
    ]


def test_a_job_array_stops_at_the_cap():
    harness = capped()
    harness.submit_at(1, allocate(api_quota=RATE, duration_ms=HOUR, count=100, wait_ms=HOUR))
    assert len(harness.last_events(Granted)) == 10


def test_allocations_from_before_the_switch_count():
    harness = capped(rules=1)
    harness.submit_at(1, *[ONE_HOUR] * 6, commands.SwitchRules(RULES_VERSION))
    assert len(granted(harness, 2, [ONE_HOUR] * 6)) == 4


def test_early_releases_unblock_a_pending_request():
    harness = capped()
    first, second, *_ = granted(harness, 0, [ONE_HOUR] * 10)
    assert (
        harness.submit_at(0, allocate(api_quota=RATE, duration_ms=HOUR, wait_ms=HOUR)).status
        == QUEUED
    )
    harness.submit_at(HOUR // 2, release(first))
    assert not harness.last_events(Granted)
    harness.submit_at(HOUR // 2, release(second))
    assert harness.last_events(Granted)


@pytest.mark.slow
def test_batched_releases_return_their_commitments():
    harness, requests = capped(), [allocate(api_quota=RATE, duration_ms=HOUR // 5)] * 60
    harness.submit_at(1, *map(release, granted(harness, 1, requests)))
    assert harness.replicas.batched
    assert len(granted(harness, 1, requests)) == 50


def test_extensions_and_resizes_are_committed():
    harness = capped()
    held = granted(harness, 1, [ONE_HOUR] * 7)[0]
    extend = commands.Renew(held.subject, held.token, "a", HOUR)
    double = commands.Resize(held.subject, held.token, "a", vector({"api_quota": 2 * RATE}))
    assert harness.submit_at(1, extend).status == harness.submit_at(1, double).status == DONE
    assert (
        code_of(harness.submit_at(1, extend))
        == code_of(harness.submit_at(1, ONE_HOUR))
        == "BUDGET_EXCEEDED"
    )


def test_a_long_allocation_commits_one_period():
    assert (
        len(granted(capped(HOURLY), 1, [allocate(api_quota=RATE, duration_ms=50 * HOUR)] * 11))
        == 10
    )


def test_a_long_allocation_can_be_extended_while_its_rate_fits():
    harness = capped()
    (held,) = granted(harness, 1, [allocate(api_quota=RATE // 3, duration_ms=48 * HOUR)])
    extend = commands.Renew(held.subject, held.token, "a", 24 * HOUR)
    assert harness.submit_at(1, extend).status == DONE
    harness.submit_at(1, budgets("team", Budget("api_quota", 5_000 * REQUEST, DAY)))
    assert code_of(harness.submit_at(1, extend)) == "BUDGET_EXCEEDED"


def test_a_reservation_does_not_bypass_the_cap():
    harness = capped()
    booking = harness.submit_at(1, reserve(api_quota=20 * RATE, start_ms=HOUR, duration_ms=HOUR))
    draw = allocate(api_quota=RATE, reservation_id=booking.subject)
    assert len(granted(harness, HOUR, [draw] * 11)) == 10


def test_a_migration_commits_its_budget_once():
    harness = capped()
    harness.submit_at(1, node("n1", cpu=100), node("n2", cpu=100))
    first, second, *_ = granted(harness, 1, [allocate(cpu=1, api_quota=RATE, duration_ms=HOUR)] * 9)
    assert harness.submit_at(2, commands.Migrate(first.subject, grace_ms=1000)).rejection is None
    assert len(granted(harness, 2, [ONE_HOUR] * 2)) == 1
    assert harness.submit_at(2, commands.Migrate(second.subject, grace_ms=1000)).rejection is None
    # The replacements take over the commitments when the originals end.
    assert code_of(harness.submit_at(1002, ONE_HOUR)) == "BUDGET_EXCEEDED"


def test_delegated_use_is_counted_once():
    harness, amounts = capped(), vector({"api_quota": 4000 * REQUEST})
    harness.submit_at(1, commands.DelegateBudget("token", "a", "a", amounts, HOUR))
    delegated = allocate(api_quota=RATE, duration_ms=HOUR, terms=PlacementSpec(budget="token"))
    assert len(granted(harness, 1, [delegated] * 2)) == 2
    assert len(granted(harness, 1, [ONE_HOUR] * 10)) == 6
    assert len(granted(harness, 1, [delegated] * 3)) == 2
    assert (
        code_of(harness.submit_at(1, commands.DelegateBudget("more", "a", "a", amounts, HOUR)))
        == "BUDGET_EXCEEDED"
    )


@pytest.mark.heavy
@pytest.mark.parametrize("budget", [DAILY, HOURLY])
def test_restored_replicas_decide_alike(budget):
    harness, rng, now_ms, held = capped(budget), SeededRandom(1), 1, []
    for _ in range(80):
        now_ms += rng.choice((0, 1, budget.longest_ms // 7))
        duration_ms = rng.choice((0, HOUR // 3, HOUR, budget.longest_ms, 2 * budget.longest_ms))
        request = allocate(
            api_quota=rng.choice((2000, 3 * RATE)), duration_ms=duration_ms, wait_ms=9 * HOUR
        )
        held += granted(harness, now_ms, [request])
        changes = [budgets("a", parent=rng.choice(("team", "team", "root")))]
        for each in held[-2:]:
            changes += [release(each), commands.Renew(each.subject, each.token, "a", HOUR)]
        harness.submit_at(now_ms, rng.choice(changes))
    assert 5 < len(held) < 80


def test_open_ended_request_passes_a_longer_one_that_its_budget_blocks():
    harness = Harness(node("n", cpu=1_000), set_quota("a", budgets={"cpu": "10h/day"}))
    holder = harness.submit(allocate(cpu=1_000))
    harness.submit(
        *(allocate(cpu=1_000, duration_ms=each, wait_ms=9 * HOUR) for each in (8 * HOUR, 0))
    )
    harness.advance(5 * HOUR)
    harness.submit(release(holder))
    assert [each.ends_ms for each in harness.last_events(Granted)] == [0]


def priced(**settings):
    return Harness(
        node("small", devices=("T4",)),
        node("large", devices=("H100",)),
        set_prices({"gpu": {"t4": 1, "h100": 4}}),
        set_quota("a", **settings),
    )


@pytest.mark.parametrize("setting", ["budgets", "workflow_budgets"])
def test_cost_budget_must_pay_for_the_dearest_node_that_a_request_could_get(setting):
    harness = priced(**{setting: {"cost": "100/month"}})
    job = partial(allocate, gpu=1_000, duration_ms=100 * HOUR)
    assert code_of(harness.submit(job())) == "BUDGET_EXCEEDED"
    assert code_of(harness.submit(job(gpu_models=("H100",)))) == "BUDGET_EXCEEDED"
    assert harness.submit(job(gpu_models=("T4",))).status == GRANTED
    assert code_of(harness.submit(job(duration_ms=1_000))) == "BUDGET_EXCEEDED"


@pytest.mark.parametrize(("option", "notices"), [("", 1), (",refuse", 0)])
def test_open_ended_work_is_preempted_unless_the_budget_only_refuses(option, notices):
    harness = priced(budgets={"gpu": f"100h/month{option}"})
    harness.submit(allocate(gpu=1_000, duration_ms=60 * HOUR))
    open_ended = harness.submit(allocate(gpu=1_000))
    harness.advance(40 * HOUR - 1)
    assert not harness.events(Preempting)
    harness.advance(1)
    assert harness.values(Preempting, "allocation_id") == [open_ended.subject] * notices


def test_hours_in_the_next_period_preempt_nothing_in_this_one():
    harness = Harness(node("n", cpu=8_000), set_quota("a", budgets={"cpu": "100h/day"}))
    harness.advance(24 * HOUR - harness.now_ms - 2 * HOUR)
    harness.submit(allocate(cpu=2_000), allocate(cpu=6_000, duration_ms=16 * HOUR + HOUR // 2))
    assert len(harness.events(Granted)) == 2
    harness.advance(2 * HOUR)
    assert not harness.events(Preempting)
    harness.advance(6 * HOUR + HOUR // 2)  # Of the new day's hours, 87 are committed.
    assert len(harness.events(Preempting)) == 1


def test_long_allocation_commits_only_its_part_of_its_last_period():
    harness = Harness(node("n", cpu=8_000), set_quota("a", budgets={"cpu": "30h/day"}))
    harness.advance(24 * HOUR - harness.now_ms - HOUR)
    harness.submit(allocate(cpu=1_000, duration_ms=26 * HOUR))
    harness.advance(25 * HOUR)
    assert code_of(harness.submit(allocate(cpu=2_000, duration_ms=15 * HOUR))) == "BUDGET_EXCEEDED"
    assert harness.submit(allocate(cpu=2_000, duration_ms=14 * HOUR)).status == GRANTED


def test_commitments_of_the_next_period_refuse_only_work_that_reaches_it():
    harness = Harness(node("n", cpu=8_000), set_quota("a", budgets={"cpu": "24h/day"}))
    harness.advance(24 * HOUR - harness.now_ms - 2 * HOUR)
    assert harness.submit(allocate(cpu=1_000, duration_ms=48 * HOUR)).status == GRANTED
    assert harness.submit(allocate(cpu=1_000, duration_ms=2 * HOUR)).status == GRANTED
    assert harness.submit(allocate(cpu=1_000)).status == GRANTED
    assert code_of(harness.submit(allocate(cpu=1_000, duration_ms=3 * HOUR))) == "BUDGET_EXCEEDED"

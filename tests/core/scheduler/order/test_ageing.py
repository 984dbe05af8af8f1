"""A backlog earns no rank, and starved work starts within a small share of the fleet."""

from dataclasses import replace

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import CRITICAL, HIGH, LOW, Cordon, SetQueue, SwitchRules
from raftalloc.core.model.events import Aged, Granted
from raftalloc.core.query import views
from raftalloc.core.query.explanation.explain import explain_pending
from tests.core.support.commands import allocate, node, quota
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tools.bench.scheduling import backlog

MONTH = 30 * DAY
with_and_without_durations = pytest.mark.parametrize("is_timed", [False, True])


def waiting(agent, **fields):
    return allocate(agent, **{"cpu": 1, "duration_ms": HOUR, "wait_ms": MONTH, **fields})


def start_hours(harness, agent):
    grants = harness.timed_events(Granted)
    return [at_ms // HOUR for at_ms, grant in grants if grant.agent_id == agent]


def overtaking(harness, request):
    blockers = explain_pending(harness.state, request.subject).blockers
    return {each.rule: each.requested for each in blockers if each.code == "OVERTAKEN"}


@with_and_without_durations
@pytest.mark.parametrize("jobs", [1_000, 10_000])
def test_critical_job_starts_at_the_next_release_behind_an_old_batch(jobs, is_timed):
    assert backlog.low_starts_before_critical(jobs, 310 * MINUTE, is_timed=is_timed) == 0


@with_and_without_durations
def test_few_small_grants_overtake_a_critical_request_on_a_provider(is_timed):
    assert backlog.grants_before_critical(1, is_timed=is_timed) <= 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("order", "is_timed"), [(commands.PRIORITY_WITH_FAIRSHARE, False), (commands.FAIR_TREE, True)]
)
def test_backlogged_teams_get_their_weighted_shares(order, is_timed):
    assert backlog.share_error(1, order, days=1, is_timed=is_timed) <= 5


@pytest.mark.slow
def test_reclaim_does_not_evict_what_the_queue_has_just_chosen():
    without_ageing = backlog.reclaim_preemptions(0, 6, is_timed=False)
    assert without_ageing > 0
    assert backlog.reclaim_preemptions(HOUR, 6, is_timed=False) <= 2 * without_ageing


@pytest.mark.slow
@pytest.mark.parametrize(("teams", "cores"), [(1, 1), (20, 1), (20, 8)])
def test_starved_teams_together_get_about_a_tenth_of_the_fleet(teams, cores):
    high = replace(backlog.job("high"), priority=HIGH, count=2_000)
    low = [
        replace(backlog.job(f"low{team}", 1_000 * cores), priority=LOW, count=50)
        for team in range(teams)
    ]
    simulation = backlog.Simulation(
        *backlog.cpu_nodes(1, 10), high, *low, run_ms=lambda _: 2 * HOUR
    )
    simulation.run_until(5 * DAY)
    used = simulation.core_hours(DAY, 5 * DAY)
    assert 0.04 < 1 - used["high"] / sum(used.values()) < 0.13


def test_overdue_array_starts_one_member_and_returns_to_its_priority():
    harness = Harness(node("n1", cpu=2), waiting("high", priority=HIGH, count=99), now_ms=0)
    harness.submit(waiting("low", priority=LOW, count=9))
    harness.advance_to(4 * HOUR + MINUTE)
    assert start_hours(harness, "low") == [4]
    assert start_hours(harness, "high").count(4) == 1


def test_shorter_request_does_not_inherit_the_rank_of_its_buckets_head():
    harness = Harness(node("n1", cpu=2), waiting("high", priority=HIGH, count=99), now_ms=0)
    head = harness.submit(waiting("low", priority=LOW, cpu=2))
    harness.submit(waiting("low", priority=LOW, cpu=2, duration_ms=MINUTE))
    harness.advance_to(4 * HOUR)
    assert harness.values(Aged, "request_id") == [head.subject]
    assert start_hours(harness, "low") == [4]


@pytest.mark.slow
def test_team_with_long_jobs_does_not_become_overdue_while_it_gets_its_share():
    harness = Harness(node("n1", cpu=2), waiting("first", cpu=2), now_ms=0)
    harness.submit(waiting("long", duration_ms=3 * HOUR, count=9), waiting("short", count=99))
    harness.advance_to(13 * HOUR)
    assert not harness.events(Aged)
    assert start_hours(harness, "long") == [1, 4, 7, 10, 13]


def test_service_ahead_in_the_line_does_not_starve_a_request():
    harness = Harness(node("n1", cpu=2), waiting("first", cpu=2), now_ms=0)
    harness.submit(waiting("a", duration_ms=0), waiting("a"), waiting("b", count=99))
    harness.advance_to(6 * HOUR)
    assert start_hours(harness, "a") == [1, 5]


def test_request_held_back_by_its_own_quota_does_not_become_overdue():
    setup = node("n1", cpu=9), quota("a", cpu=1), waiting("a", duration_ms=DAY), waiting("a")
    harness = Harness(*setup, waiting("b", count=99, cpu=8), now_ms=0)
    harness.advance_to(9 * HOUR)
    assert not harness.events(Aged)


def test_request_that_can_no_longer_start_gives_up_the_rank():
    harness = Harness(node("n1", cpu=4), node("n2", cpu=1), now_ms=0)
    large = harness.submit(allocate("holder", cpu=2, duration_ms=DAY), waiting("large", cpu=4))
    harness.submit(waiting("high", priority=HIGH, count=99))
    harness.advance_to(3 * HOUR)
    harness.submit(Cordon("n1"))
    harness.advance(HOUR)
    levels = [each.level for each in harness.events(Aged) if each.request_id == large.subject]
    assert levels == [4, 0]


def test_raising_the_rules_takes_back_the_rank_of_an_old_backlog():
    harness = Harness(node("n1", cpu=1), waiting("low", priority=LOW, count=99), rules=3, now_ms=0)
    harness.advance_to(5 * HOUR + MINUTE)
    critical = harness.submit(SwitchRules(4), waiting("audit", priority=CRITICAL))
    assert views.pending_request(harness.state, critical.subject).position == 1


def test_later_work_overtakes_only_until_the_earlier_holders_have_ended():
    harness = Harness(node("n1", cpu=4), allocate("service", cpu=1))
    large = harness.submit(allocate("large", cpu=4, wait_ms=DAY))
    first = harness.submit(allocate("small", cpu=1))
    assert overtaking(harness, large) == {"share": 1}
    harness.release(1)
    harness.submit(allocate("large", cpu=1, wait_ms=DAY))
    harness.release(first.subject)
    assert harness.last_events(Granted)[0].request_id == large.subject


@pytest.mark.parametrize(
    ("settings", "agent", "priority", "rule"),
    [
        (SetQueue(), "b", HIGH, "priority"),
        (SetQueue(), "b", LOW, "backfill"),
        (SetQueue(), "a", commands.MEDIUM, "backfill"),
        (SetQueue(order=commands.FAIR_SHARE), "b", HIGH, "share"),
    ],
)
def test_explain_names_the_rule_that_let_others_overtake(settings, agent, priority, rule):
    harness = Harness(node("n1", cpu=4), node("other", memory=9), settings, waiting("a"))
    large = harness.submit(waiting("a", cpu=4))
    harness.submit(allocate("unrelated", memory=1))
    assert overtaking(harness, large) == {}
    harness.submit(waiting(agent, priority=priority, count=2, duration_ms=MINUTE))
    assert overtaking(harness, large) == {rule: 2}


def test_explain_names_an_overdue_overtaker():
    harness = Harness(node("n1", cpu=1), waiting("high", priority=HIGH, count=99), now_ms=0)
    harness.submit(waiting("low", priority=LOW))
    harness.advance_to(4 * HOUR - MINUTE)
    critical = harness.submit(waiting("audit", priority=CRITICAL))
    harness.advance_to(4 * HOUR)
    assert overtaking(harness, critical) == {"overdue": 1}

"""Nominal quota, contested holdings and agents' turns in the queue order."""

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Aged, Granted, Preempting
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE, SetPool
from raftalloc.core.model.rules import RULES_4
from raftalloc.core.state.queue import agent_turns
from raftalloc.core.state.root import RULES_VERSION
from tests.core.fairshare.support import FAIR_ORDERS, job, order, serve, share, team
from tests.core.support.commands import allocate, node, provider
from tests.core.support.harness import HOUR, Harness

OWN_POOL = ((POOL_ATTRIBUTE, "own"),)


# Nominal quota


@pytest.mark.parametrize("queue_order", FAIR_ORDERS)
def test_work_within_nominal_goes_before_a_borrower_that_holds_less(queue_order):
    harness = Harness(c.SetQueue(order=queue_order), node("n", cpu=8), team("a", cpu=7))
    harness.submit(job("a", cpu=6), job("x", cpu=2), job("b", cpu=1), job("a", cpu=1))
    assert order(harness) == ["a", "b"]


@pytest.mark.parametrize(
    ("rules", "queue_order"),
    [(RULES_4, c.PRIORITY_WITH_FAIRSHARE), (RULES_VERSION, c.FIFO), (RULES_VERSION, c.PRIORITY)],
)
def test_older_rules_and_other_orders_ignore_nominal_and_turns(rules, queue_order):
    harness = Harness(
        c.SetQueue(order=queue_order), node("n", cpu=8), team("a", cpu=9), rules=rules
    )
    harness.submit(job("a_1", cpu=8), job("b", cpu=1), job("a_1", cpu=1), job("a_2", cpu=1))
    assert order(harness) == ["b", "a_1", "a_2"]


def test_priority_comes_before_nominal():
    harness = Harness(node("n", cpu=8), team("a", cpu=8), job("x", cpu=8), oracle=True)
    harness.submit(job("a", cpu=1), job("b", cpu=1, priority=c.HIGH))
    assert order(harness) == ["b", "a"]


def test_request_that_would_exceed_the_nominal_borrows():
    harness = Harness(node("n", cpu=16), team("a", cpu=8), team("b", cpu=8), oracle=True)
    harness.submit(job("a", cpu=6), job("b", cpu=7), job("x", cpu=3))
    harness.submit(job("a", cpu=4), job("b", cpu=1))
    assert order(harness) == ["b", "a"]


def test_small_requests_within_nominal_do_not_pass_their_teams_large_one():
    harness = Harness(node("n", cpu=8), team("a", cpu=8), oracle=True)
    harness.submit(job("a_1", cpu=1, count=8), job("a_2", cpu=4), job("a_1", cpu=1, count=50))
    assert "a_2" in serve(harness, 12)


def test_own_nominal_goes_before_a_siblings_use_of_the_parents():
    harness = Harness(node("n", cpu=8), team("org", cpu=9), team("a", "org", cpu=5), oracle=True)
    harness.submit(team("b", "org"), job("a", cpu=4), job("x", cpu=4))
    harness.submit(job("x", cpu=1), job("b", cpu=1), job("a", cpu=1))
    assert order(harness) == ["a", "b", "x"]


def test_nominal_of_default_covers_the_unconfigured_types():
    harness = Harness(node("n", cpu=8), team("default", "", cpu=6), team("a", cpu=2), oracle=True)
    harness.submit(job("a", cpu=3), job("x", cpu=5), job("a", cpu=1), job("x", cpu=1))
    assert order(harness) == ["x", "a"]


def test_oversubscribed_nominals_scale_down_in_proportion():
    harness = Harness(node("n", cpu=8), team("a", cpu=12), team("b", cpu=4), oracle=True)
    harness.submit(job("b", cpu=1, count=99), job("a", cpu=1, count=99))
    serve(harness, 16)
    assert [grant.agent_id for grant in harness.live_grants()].count("a") == 6


def test_nominal_cores_give_no_precedence_on_another_teams_gpus():
    harness = Harness(node("n", ("A",), cpu=64), team("a", cpu=60), team("b", gpu=1000))
    harness.submit(job("x", gpu=1000), job("a", cpu=1, gpu=1000), job("b", cpu=1, gpu=1000))
    assert order(harness) == ["b", "a"]


def test_starved_borrower_starts_but_takes_little_of_the_nominal():
    harness = Harness(node("n", cpu=4), team("a", cpu=4), job("a", cpu=1, count=999), replicas=None)
    harness.submit(job("b", cpu=1, count=99))
    for _ in range(13 * 4):
        harness.advance(HOUR // 4)
        harness.release(*(grant.allocation_id for grant in harness.live_grants()))
    assert 1 <= harness.values(Granted, "agent_id").count("b") <= 3


def test_share_counts_only_what_is_borrowed():
    harness = Harness(node("n", cpu=10), team("a", cpu=6), job("a", cpu=8), job("b", cpu=2))
    assert share(harness, "a") == 200_000


# Contested holdings


@pytest.fixture
def database():
    """`a` holds the whole database and fewer cores than `b`. Both wait for cores."""
    harness = Harness(node("n", cpu=10), provider("db", db_connections=5), oracle=True)
    harness.submit(job("a", db_connections=5), job("a", cpu=4), job("b", cpu=6))
    harness.submit(job("b", cpu=1), job("a", cpu=1))
    return harness


def test_kind_that_no_other_team_wants_does_not_count(database):
    assert order(database) == ["a", "b"]
    assert share(database, "a") == 400_000


def test_kind_counts_while_another_team_requests_it(database):
    rival = database.submit(job("x", db_connections=1))
    assert share(database, "a") == 1_000_000
    database.submit(c.Cancel(rival.subject, "x"))
    assert share(database, "a") == 400_000


def test_new_request_contests_its_own_kinds():
    harness = Harness(node("n", cpu=10, disk=9), job("x", disk=1), oracle=True)
    harness.submit(job("a", cpu=6, duration_ms=HOUR), job("a", cpu=10))
    harness.submit(allocate("a", cpu=1, duration_ms=1000))  # This plans the large request.
    assert harness.submit(allocate("b", cpu=1)).token


def test_brief_use_by_another_team_makes_a_kind_count_in_the_history():
    settings = c.SetQueue(order=c.FAIR_SHARE, half_life_ms=HOUR, past_weight=1000)
    harness = Harness(settings, node("n", cpu=10_000, disk=8000), team("b"))
    harness.submit(job("a", disk=7000), job("a", cpu=1000), job("x", cpu=1000))
    before = share(harness, "a")
    visitor = harness.submit(job("b", disk=1000)).subject
    harness.advance(60_000)
    harness.release(visitor)
    assert share(harness, "a") > 2 * before


def test_own_pool_does_not_count():
    pool = SetPool("own", dedicated_to=("a",)), node("own", cpu=30, attributes=OWN_POOL)
    harness = Harness(node("n", cpu=10), *pool, job("a", cpu=30), job("a", cpu=4), job("b", cpu=6))
    assert share(harness, "a") == 100_000


@pytest.mark.parametrize("dedicated_to", [("org",), ("a", "b")])
def test_teams_that_share_a_pool_compete_for_it(dedicated_to):
    pool = SetPool("own", dedicated_to=dedicated_to), node("own", cpu=8, attributes=OWN_POOL)
    harness = Harness(*pool, team("org"), team("a", "org"), team("b", "org"))
    harness.submit(job("a", cpu=6), job("b", cpu=2))
    assert share(harness, "a") == 750_000
    assert share(harness, "org") == 0


def test_fair_reclaim_ignores_an_uncontested_kind():
    harness = Harness(c.SetQueue(reclaim=c.RECLAIM_FAIR, min_run_ms=0), node("n", cpu=8))
    harness.submit(provider("db", db_connections=5), job("a", db_connections=5))
    harness.submit(job("b", cpu=1, count=8), job("a", cpu=1))
    assert harness.values(Preempting, "agent_id") == ["b"]


# Agents


@pytest.mark.parametrize("cores", [1, 2], ids=["same bucket", "own bucket"])
def test_agent_that_holds_least_goes_first(cores):
    harness = Harness(node("n", cpu=4), job("a_1", cpu=2, count=2), oracle=True)
    harness.submit(job("a_1", cpu=1), job("a_1", cpu=1), job("a_2", cpu=cores))
    assert order(harness) == ["a_2", "a_1", "a_1"]
    assert serve(harness, 1)[0] == "a_2"


def test_types_with_equal_shares_keep_the_order_of_arrival():
    harness = Harness(node("n", cpu=2), job("a", cpu=2), oracle=True)
    harness.submit(job("x", cpu=2, priority=c.HIGH), job("a", cpu=2), job("b", cpu=2))
    assert serve(harness, 3) == ["x", "a", "b"]


def test_agents_that_hold_nothing_take_turns():
    harness = Harness(node("n", cpu=1), oracle=True)
    harness.submit(*(job(f"a_{number}", cpu=1, count=9) for number in (1, 2, 3)))
    assert serve(harness, 6) == ["a_2", "a_3", "a_1"] * 2


def test_agent_that_submits_one_job_at_a_time_does_not_always_go_first():
    harness = Harness(node("n", cpu=1), job("a_1", cpu=1, count=9), oracle=True)
    harness.submit(job("a_2", cpu=1), job("a_3", cpu=1))
    serve(harness, 2)
    harness.submit(job("a_2", cpu=1))
    assert serve(harness, 1) == ["a_1"]


def test_holdings_of_other_kinds_do_not_delay_an_agent():
    harness = Harness(node("n", cpu=3), provider("db", db_connections=5), oracle=True)
    harness.submit(job("a_1", db_connections=5), job("a_1", cpu=1), job("a_2", cpu=2))
    harness.submit(job("a_2", cpu=1), job("a_1", cpu=1))
    assert order(harness) == ["a_1", "a_2"]


def test_agent_that_newcomers_keep_passing_becomes_overdue():
    harness = Harness(node("n", cpu=20), job("a_old", cpu=19), job("a_0", cpu=1), oracle=True)
    harness.advance(1)
    starved = harness.submit(job("a_old", cpu=1)).subject
    for number in range(1, 6):
        harness.submit(job(f"a_{number}", cpu=1))
        harness.advance(HOUR)
        harness.release(harness.live_grants()[1].allocation_id)
    assert starved in harness.values(Aged, "request_id")
    assert starved in harness.values(Granted, "request_id")


def test_preemptor_keeps_its_claim_when_another_agent_gets_the_turn():
    settings = c.SetQueue(preemption=c.LOWER_PRIORITY, min_run_ms=0)
    harness = Harness(settings, node("n", cpu=5), job("a_1", cpu=1, priority=c.HIGH))
    harness.submit(job("x", cpu=4, priority=c.LOW))
    preemptor = harness.submit(job("a_1", cpu=4, priority=c.HIGH)).subject
    harness.submit(job("a_2", cpu=4, priority=c.HIGH))
    harness.advance(30_000)
    assert [grant.allocation_id for grant in harness.last_events(Granted)] == [preemptor]


def test_prioritized_request_takes_its_agents_turn_in_the_new_bucket():
    harness = Harness(node("n", cpu=2), job("a_1", cpu=1, count=2))
    moved = harness.submit(job("a_1", cpu=1), job("a_3", cpu=1)).subject
    harness.submit(job("a_1", cpu=1, priority=c.HIGH), c.Prioritize(moved, c.HIGH))
    assert serve(harness, 1) == ["a_3"]


@pytest.mark.parametrize(
    ("rules", "queue_order", "change"),
    [
        (RULES_4, c.FAIR_SHARE, c.SwitchRules(RULES_VERSION)),
        (RULES_VERSION, c.FIFO, c.SetQueue(order=c.FAIR_SHARE)),
    ],
)
def test_agents_that_already_wait_begin_to_take_turns(rules, queue_order, change):
    harness = Harness(c.SetQueue(order=queue_order), node("n", cpu=2), rules=rules)
    harness.submit(job("a_1", cpu=1, count=9), job("a_2", cpu=1))
    harness.submit(change)
    assert serve(harness, 1) == ["a_2"]


def test_distinct_agents_share_one_bucket_and_leave_bounded_state(monkeypatch):
    monkeypatch.setattr(agent_turns, "REMEMBERED_MAX", 3)
    harness = Harness(node("n", cpu=1), *(job(f"a_{number}", cpu=1) for number in range(12)))
    queue = harness.state.queue
    assert len(queue.buckets.by_key) == 1
    serve(harness, 10)
    assert len(queue.turns.remembered) == 3
    serve(harness, 1)
    assert queue.turns.services() == []

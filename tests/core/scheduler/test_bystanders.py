"""A request that competes with no waiter does not pay for the queue."""

from collections import Counter

import pytest

from raftalloc.core.fairshare import contested
from raftalloc.core.invariants import check
from raftalloc.core.model.commands import HIGH, LOW
from raftalloc.core.model.events import Granted, Promised
from raftalloc.core.model.rules import RULES_8
from raftalloc.core.scheduler import admission
from raftalloc.core.scheduler.backfill import lane_scan, shapes
from raftalloc.core.scheduler.order.pairs import QueueRank
from raftalloc.core.scheduler.order.ranking_resources.index import RankingResourceIndex
from raftalloc.core.state.quotas.shares import ShareCache
from tests.core.support.commands import allocate, node, provider, quota
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

TEAMS = ("vision", "speech")
SHORTAGES = {
    "gpu": ([node("cards", ("A100",) * 2, cpu=8)], {"gpu": 1000, "cpu": 1}),
    "api": ([provider("llm", api_quota=2)], {"api_quota": 1, "cpu": 1}),
    "quota": ([quota("department", cpu=2)], {"cpu": 1}),
}
"""The set-up, and a request of which two fit."""
QUEUE_WORK = (
    (admission._AdmissionPass, "run"),
    (lane_scan.LaneScan, "_searchable_slots"),
    (shapes.QueueShapes, "__init__"),
    (RankingResourceIndex, "refresh"),
    (contested, "refresh"),
)


def start_queue(shortage, **options):
    """Return a fleet on which two teams wait, and the first waiter has a plan."""
    setup, single = SHORTAGES[shortage]
    nodes = (node(f"n{number}", cpu=8) for number in range(8))
    harness = Harness(*nodes, quota("department"), quota("other", cpu=40), *setup, **options)
    harness.submit(*(quota(team, "department") for team in TEAMS))
    harness.submit(allocate("vision", duration_ms=HOUR, **single))
    double = {kind: 2 * amount for kind, amount in single.items()}
    harness.submit(*(allocate(team, priority=HIGH, wait_ms=DAY, **double) for team in TEAMS))
    harness.submit(allocate("speech", priority=LOW, duration_ms=MINUTE, **single))
    assert harness.events(Promised)
    harness.submit(allocate("other", cpu=1))
    return harness


def grant_and_release(harness):
    outcome = harness.submit(allocate("other-7d9f8b6c5-x2k9p", agent_type="other", cpu=2))
    harness.release(outcome.subject)


def count_calls(monkeypatch, functions):
    calls = Counter()

    def count(owner, name):
        original = getattr(owner, name)

        def counted(*args):
            calls[f"{owner.__name__}.{name}"] += 1
            return original(*args)

        monkeypatch.setattr(owner, name, counted)

    for owner, name in functions:
        count(owner, name)
    return calls


@pytest.mark.parametrize("shortage", SHORTAGES)
def test_unrelated_grant_and_release_do_no_queue_work(shortage, monkeypatch):
    harness = start_queue(shortage, replicas=None)
    for _ in range(2):  # Fill the caches.
        grant_and_release(harness)
    calls = count_calls(monkeypatch, QUEUE_WORK)
    grant_and_release(harness)
    assert calls == {}


@pytest.mark.parametrize("shortage", SHORTAGES)
def test_waiter_starts_on_time_beside_unrelated_work(shortage):
    harness = start_queue(shortage)
    first_id = min(harness.state.queue.requests)
    for _ in range(3):
        grant_and_release(harness)
    harness.advance(HOUR)
    assert first_id in harness.values(Granted, "request_id")


def start_sole_users_queue(**options):
    """Return a fleet whose only user waits for an API of which too little is free, and has a plan."""
    fleet = node("n0", cpu=8), provider("llm", api_quota=3)
    harness = Harness(*fleet, quota("department"), quota("other"), **options)
    harness.submit(*(quota(team, "department") for team in TEAMS))
    harness.submit(allocate("vision", duration_ms=HOUR, api_quota=1, cpu=1))
    harness.submit(*(allocate(team, wait_ms=DAY, api_quota=3, cpu=2) for team in TEAMS))
    harness.submit(allocate("speech", priority=LOW, duration_ms=MINUTE, api_quota=1, cpu=1))
    assert harness.events(Promised)
    return harness


@pytest.mark.parametrize(
    "function",
    [(contested, "_common_positions"), (admission._AdmissionPass, "run"), (QueueRank, "is_behind")],
    ids=lambda function: function[1],
)
def test_only_rival_comes_and_goes_without_queue_work(function, monkeypatch):
    harness = start_sole_users_queue(replicas=None)
    for _ in range(2):
        grant_and_release(harness)
    calls = count_calls(monkeypatch, [function, (ShareCache, "clear_shares")])
    grant_and_release(harness)
    assert calls == {"ShareCache.clear_shares": 2}


def test_release_of_exactly_the_least_need_starts_a_waiter():
    harness = Harness(provider("llm", api_quota=5))
    held = [harness.submit(allocate("holder", api_quota=1)).subject for _ in range(5)]
    harness.submit(allocate("waiter", api_quota=5, wait_ms=DAY))
    small = harness.submit(allocate("waiter", api_quota=2, wait_ms=DAY)).subject
    harness.release(held[0])
    assert small in harness.state.queue.requests
    harness.release(held[1])
    assert small not in harness.state.queue.requests


@pytest.mark.parametrize(("cores", "is_granted"), [(5, True), (6, False)])
def test_grant_leaves_a_plan_its_cores(cores, is_granted):
    harness = start_sole_users_queue()
    harness.advance(2 * MINUTE)
    harness.submit(allocate("vision", priority=LOW, cpu=1))
    outcome = harness.submit(allocate("other", priority=LOW, cpu=cores))
    assert (outcome.rejection is None) == is_granted


def plans_after_a_grant_of_cores(cores, **options):
    """Return the plans of a GPU waiter after a grant that fits on the small node only up to 4 cores."""
    harness = Harness(node("small", cpu=4), node("cards", ("A100",), cpu=16), **options)
    harness.submit(allocate("holder", gpu=1000, cpu=1, duration_ms=HOUR))
    harness.submit(allocate("waiter", gpu=1000, cpu=12, priority=HIGH, wait_ms=DAY))
    harness.submit(allocate("other", cpu=cores))
    return harness.events(Promised)


def test_grant_on_another_node_plans_no_waiter():
    assert not plans_after_a_grant_of_cores(4)


def test_grant_on_the_waiters_node_plans_it_first():
    assert plans_after_a_grant_of_cores(8)


def test_rules_8_plan_for_every_node_on_which_a_grant_fits():
    assert plans_after_a_grant_of_cores(4, rules=RULES_8)


def test_invariants_notice_stale_shapes():
    harness = start_queue("api", replicas=None)
    (shape,) = harness.state.caches.shapes.shapes
    shape.slots = shape.slots[:1]
    assert "the shapes of the queue are stale" in check(harness.state)


def test_invariants_notice_a_blocker_that_was_changed_directly():
    harness = start_queue("gpu", replicas=None)
    for _ in range(2):
        grant_and_release(harness)
    buckets = harness.state.queue.buckets
    buckets.status[buckets.occupied()] = 1
    assert "the summary of the queue's blockers is stale" in check(harness.state)


def test_invariants_notice_stale_sole_users():
    harness = start_queue("api", replicas=None)
    harness.state.caches.shares.sole_users.clear()
    assert "the sole users of the kinds are stale" in check(harness.state)

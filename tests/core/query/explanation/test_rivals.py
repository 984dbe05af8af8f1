"""Advice never names the requests that wait for something else."""

from dataclasses import replace

import pytest

from raftalloc.core.model.commands import HIGH, LOW, LOWER_PRIORITY, MEDIUM, SetQueue
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query.explanation.blockers import find_blocker_sets
from raftalloc.core.query.explanation.explain import explain_pending
from raftalloc.core.query.explanation.rivals import add_rivals
from tests.core.support.commands import allocate, node, provider, quota, quota_with, reserve, vector
from tests.core.support.harness import Harness

DAY_MS = 86_400_000
WHOLE_NODE = {"cpu": 8000, "db_connections": 1000}
FLEET = (
    node("n1", cpu=8000),
    node("n2", ("T4",), cpu=8000),
    provider("postgresql", db_connections=1000),
    provider("redis", db_connections=2000),
    provider("openai", api_quota=2000),
    quota("capped", cpu=2000),
)


def job(team, database="", **demand):
    if database:
        demand |= {"db_connections": 1000, "terms": PlacementSpec(providers=(database,))}
    return allocate(team, cpu=1000, wait_ms=DAY_MS, **demand)


@pytest.mark.parametrize("bookings", [0, 1])
@pytest.mark.parametrize(
    "other",
    [
        job("b", "redis"),
        job("b", "redis", duration_ms=60_000),
        job("b", api_quota=1000),
        job("capped"),
        job("b", gpu=1000),
    ],
    ids=["named provider", "planned", "other kind", "quota", "gpu"],
)
def test_release_alone_admits_a_request_behind_another_backlog(other, bookings):
    booking = reserve(cpu=1000, start_ms=DAY_MS, duration_ms=60_000)
    harness = Harness(*FLEET, *[booking] * bookings, *[other] * 30, replicas=None)
    holder, waiter = (harness.submit(job("etl", "postgresql")).subject for _ in range(2))
    state = harness.state
    queued = state.queue.requests[waiter].queued
    changes = add_rivals(state, queued, find_blocker_sets(state, queued)).changes
    assert [(each.what, each.subject) for each in changes] == [("FREE", "postgresql")]
    harness.release(holder)
    assert waiter not in harness.state.queue.requests


def test_raising_a_quota_alone_admits_a_request_behind_the_backlog_of_an_api():
    backlog = [job("b", api_quota=1000, duration_ms=60_000)] * 30
    harness = Harness(*FLEET, *backlog, job("capped"), job("capped"), replicas=None)
    waiter = harness.submit(job("capped")).subject
    assert named_rivals(harness, waiter) == []
    harness.submit(quota("capped", cpu=3000))
    assert waiter not in harness.state.queue.requests


@pytest.mark.parametrize("duration_ms", [0, 60_000])
def test_backlog_of_an_api_is_unnamed_beside_a_queue_for_nodes(duration_ms):
    backlog = [job("b", api_quota=1000, duration_ms=duration_ms)] * 30
    harness = Harness(*FLEET, node("n3", cpu=7000), *backlog, replicas=None)
    harness.submit(replace(job("etl", "postgresql"), demand=vector(WHOLE_NODE)))
    large = [harness.submit(allocate("c", cpu=8000, wait_ms=DAY_MS)).subject for _ in range(9)]
    waiter = harness.submit(job("etl", "postgresql")).subject
    assert named_rivals(harness, waiter) == [
        each for each in large if each in harness.state.queue.requests
    ]


def test_backlog_of_a_full_api_is_no_rival_for_a_short_node():
    harness = Harness(*FLEET, *[job("b", api_quota=1000)] * 30, replicas=None)
    harness.submit(allocate("c", cpu=5000, count=2))
    waiter = harness.submit(allocate("etl", cpu=4000, wait_ms=DAY_MS)).subject
    assert waiter in harness.state.queue.requests
    assert named_rivals(harness, waiter) == []


def test_work_on_another_provider_does_not_count_as_overtaking():
    harness = Harness(*FLEET, job("etl", "postgresql"), replicas=None)
    waiter = harness.submit(job("etl", "postgresql")).subject
    harness.submit_at(5000, job("b", "redis"))
    assert [each.code for each in explain_pending(harness.state, waiter).blockers] == [
        "NO_PROVIDER"
    ]


def named_rivals(harness, request_id):
    state = harness.state
    queued = state.queue.requests[request_id].queued
    changes = add_rivals(state, queued, find_blocker_sets(state, queued)).changes
    return [each for change in changes for each in change.request_ids]


def test_request_that_lacks_a_kind_on_the_short_node_is_no_rival():
    harness = Harness(node("large", cpu=8000), node("small", cpu=1000, disk=1024))
    harness.submit(allocate("etl", cpu=8000), allocate("b", cpu=1000, disk=1024))
    harness.submit(job("b", disk=1024))
    waiter = harness.submit(allocate("c", cpu=8000, wait_ms=DAY_MS)).subject
    assert named_rivals(harness, waiter) == []
    harness.release(1)
    assert waiter not in harness.state.queue.requests


def full_nodes(limit, priority=MEDIUM):
    """Fill a small node by `acme` (allocation 1), which is at its limit, and a large one by `etl` (2)."""
    harness = Harness(node("small", cpu=2000), limit, allocate("acme", cpu=2000, priority=priority))
    harness.submit(node("large", cpu=8000), allocate("etl", cpu=8000, priority=HIGH))
    return harness


@pytest.mark.parametrize("priority", [MEDIUM, HIGH])
@pytest.mark.parametrize(
    "limit",
    [
        quota("acme", cpu=2000),
        quota_with("acme", allocations_max=1),
        quota_with("acme", agent_limits=(("cpu", 2000),)),
    ],
    ids=["limit", "allocations", "per agent"],
)
def test_request_that_waits_only_for_its_quota_is_no_rival(limit, priority):
    harness = full_nodes(limit)
    harness.submit(job("acme", priority=priority))
    waiter = harness.submit(allocate("b", cpu=8000, wait_ms=DAY_MS)).subject
    assert named_rivals(harness, waiter) == []
    harness.release(2)
    assert waiter not in harness.state.queue.requests


def test_request_is_a_rival_if_the_release_may_free_its_quota():
    harness = Harness(node("n", cpu=8000), quota("acme", cpu=4000))
    harness.submit(allocate("acme", cpu=4000), allocate("etl", cpu=4000))
    rival = harness.submit(job("acme")).subject
    waiter = harness.submit(allocate("b", cpu=4000, wait_ms=DAY_MS)).subject
    assert named_rivals(harness, waiter) == [rival]
    harness.release(1)
    assert waiter in harness.state.queue.requests


def test_request_is_a_rival_if_it_may_preempt_for_its_quota():
    harness = full_nodes(quota("acme", cpu=2000), priority=LOW)
    harness.submit(SetQueue(preemption=LOWER_PRIORITY))
    rival = harness.submit(job("acme", priority=HIGH)).subject
    waiter = harness.submit(allocate("b", cpu=8000, wait_ms=DAY_MS)).subject
    assert named_rivals(harness, waiter) == [rival]

"""Requests that wait for something else do not let lower priorities pass, and cost a grant nothing."""

import pytest

from raftalloc.core.model.commands import HIGH, IN, LOW, MEDIUM, Constraint, Cordon, SetQueue
from raftalloc.core.model.events import Granted, Promised, PromiseDropped, Unpromised
from raftalloc.core.model.quotas.quota_spec import Budget
from raftalloc.core.state.queue.search_budget import SEARCHES_PER_SECOND
from tests.core.support.commands import allocate, node, provider, quota, quota_with
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tests.core.support.replicas import FastPathReplica

TASK_MS = 20 * MINUTE
IN_EU = (Constraint("zone", IN, ("eu",)),)
GPU_NODE = node("other", ("A100",), memory=64)
API = provider("llm", api_quota=10)
SHORTAGES = {
    "gpu": ([GPU_NODE], {"gpu": 1000}, {"gpu": 1000, "memory": 8}),
    "cordoned gpu": ([GPU_NODE, Cordon("other")], {"disk": 1}, {"gpu": 1000, "memory": 8}),
    "gpu and cores": ([node("other", ("A100",), cpu=4)], {"gpu": 1000}, {"gpu": 1000, "cpu": 1}),
    "same node": ([], {"disk": 1}, {"disk": 1, "cpu": 1}),
    "zone": (
        [node("other", cpu=7, attributes=(("zone", "eu"),))],
        {"cpu": 4, "constraints": IN_EU},
        {"cpu": 6, "constraints": IN_EU},
    ),
    "larger node": ([node("other", cpu=16)], {"cpu": 16}, {"cpu": 16}),
    "api": ([API], {"api_quota": 10}, {"api_quota": 5}),
    "api and cores": ([API], {"api_quota": 10}, {"api_quota": 5, "cpu": 4}),
    "quota": ([quota_with("department", allocations_max=1)], {"disk": 1}, {"cpu": 4}),
    "budget": (
        [API, quota_with("department", budgets=(Budget("api_quota", 10 * 86_400),))],
        {"api_quota": 9, "duration_ms": DAY},
        {"api_quota": 1, "cpu": 4, "duration_ms": 2 * DAY},
    ),
}
"""The set-up, the allocation that takes the scarce thing for good, and the requests that wait for it."""


def minutes_until_start(shortage, waiting, priority, **options):
    """Return the wait of a MEDIUM request for a whole node, on which LOW tasks end one by one."""
    setup, holder, waiter = SHORTAGES[shortage]
    teams = [f"team{number}" for number in range(waiting)]
    harness = Harness(node("n1", cpu=8, disk=1), quota("department"), *setup, **options)
    harness.submit(*(quota(team, "department") for team in ("holder", *teams)))
    harness.submit(allocate("holder", priority=HIGH, **holder))

    def submit_task(number):
        pod = f"batch-7d9f8b6c5-{number}"
        harness.submit(allocate(pod, agent_type="batch", cpu=2, priority=LOW, wait_ms=DAY))

    def advance():
        harness.advance(5 * MINUTE)
        live = harness.live_grants()
        for at_ms, grant in harness.timed_events(Granted):
            if grant in live and grant.priority == LOW and at_ms + TASK_MS <= harness.now_ms:
                harness.release(grant.allocation_id)

    for number in range(4):
        advance()
        submit_task(number)
    for number in range(4, 16):
        submit_task(number)
    harness.submit(*(allocate(team, priority=priority, wait_ms=DAY, **waiter) for team in teams))
    assert set(teams) <= {each.queued.agent_type for each in harness.state.queue.requests.values()}
    large = harness.submit(allocate("large", cpu=8, wait_ms=DAY)).subject
    queued_ms = harness.now_ms
    while large in harness.state.queue.requests:
        advance()
    return (harness.now_ms - queued_ms) // MINUTE


@pytest.mark.parametrize("shortage", SHORTAGES)
@pytest.mark.parametrize(
    ("waiting", "priority"),
    [(4, MEDIUM), (20, HIGH), pytest.param(300, HIGH, marks=pytest.mark.slow)],
)
def test_unrelated_waiters_do_not_let_lower_priorities_pass(shortage, waiting, priority):
    assert minutes_until_start(shortage, waiting, priority, replicas=None) == 20


def test_restored_replicas_protect_the_same_lanes():
    assert minutes_until_start("quota", 6, HIGH) == 20


def test_rules_6_count_the_depth_over_the_whole_queue():
    assert minutes_until_start("gpu", 4, HIGH, rules=6, replicas=None) > 60


def test_a_provider_waiter_is_planned_only_once_its_last_node_is_at_stake():
    harness = Harness(API, *(node(f"n{number}", cpu=4) for number in range(3)))
    harness.submit(allocate("holder", api_quota=10, duration_ms=HOUR))
    waiter = harness.submit(allocate(api_quota=5, cpu=4, priority=HIGH, wait_ms=DAY)).subject
    harness.submit(allocate("b", cpu=4), allocate("b", cpu=4))
    assert not harness.events(Promised, Unpromised)
    assert harness.submit(allocate("b", cpu=4)).rejection
    harness.advance(HOUR)
    assert waiter in harness.values(Granted, "request_id")


def test_another_lane_cannot_use_up_the_searches_of_a_second():
    harness = Harness(SetQueue(depth=SEARCHES_PER_SECOND), API, node("n1", cpu=8))
    harness.submit(allocate("holder", api_quota=9, cpu=2, duration_ms=HOUR))
    for number in range(SEARCHES_PER_SECOND):
        harness.submit(
            allocate(f"t{number}", api_quota=5, priority=HIGH, duration_ms=HOUR, wait_ms=DAY)
        )
    harness.submit(allocate("brief", api_quota=1, duration_ms=MINUTE))
    assert len(harness.events(Promised)) == SEARCHES_PER_SECOND
    harness.submit(allocate("large", cpu=8, wait_ms=DAY))
    assert harness.submit(allocate("batch", cpu=2, priority=LOW)).rejection


def test_fast_path_drops_a_surplus_plan_at_the_same_command():
    nodes = node("c", cpu=100), node("m", memory=100), node("d", disk=100)
    harness = Harness(*nodes, SetQueue(depth=8), replicas=FastPathReplica)
    unrelated = allocate("holder", disk=1)
    waits = {"wait_ms": DAY, "duration_ms": HOUR}
    passes = {"priority": LOW, "duration_ms": TASK_MS}
    harness.submit(unrelated)
    for kind in ("cpu", "memory"):
        harness.submit(allocate("holder", duration_ms=HOUR, **{kind: 90}))
        harness.submit(
            *(allocate(f"{kind}{number}", **waits, **{kind: 100}) for number in range(8))
        )
        harness.submit(allocate("batch", **passes, **{kind: 1}))
        harness.advance(2_000)
    harness.submit(allocate("urgent", cpu=100, priority=HIGH, **waits))
    demotion = allocate("cpu0", disk=5)
    harness.submit(
        allocate("batch", cpu=1, **passes), *[unrelated] * 20, demotion, *[unrelated] * 20
    )
    assert harness.last_events(PromiseDropped)


@pytest.mark.parametrize("gang", [False, True])
@pytest.mark.parametrize("count", [40, 70, 130])
def test_fast_path_stops_before_a_provider_waiter_needs_a_plan(count, gang):
    nodes = (node(f"n{number}", cpu=64) for number in range(3))
    harness = Harness(API, *nodes, replicas=FastPathReplica)
    harness.submit(allocate("b", api_quota=10, duration_ms=HOUR))
    harness.submit(allocate(api_quota=5, cpu=4, priority=HIGH, wait_ms=DAY))
    harness.submit(allocate("b", cpu=1, count=count, gang=gang))
    assert bool(harness.events(Promised)) == (gang or count == 130)

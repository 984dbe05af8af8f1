"""A plan keeps a provider that its request is not short of only once it needs it."""

from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc.core.model.commands import HIGH, LOW, MEDIUM, Origin
from raftalloc.core.model.events import Granted, Promised
from raftalloc.core.model.records import FITS_NOW, GRANTED, MUST_WAIT, REJECTED
from raftalloc.core.query.explanation.explain import explain
from tests.core.support.commands import allocate, node, provider, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tests.marks import campaign

FLEET = node("n", ("A",), cpu=8), provider("api", api_quota=1000), provider("db", db_connections=10)


def task(agent="task", **fields):
    """Build a request that ends after five minutes without declaring it."""
    defaults = {"agent_type": "a", "cpu": 1, "api_quota": 300, "lease_ttl_ms": 5 * MINUTE}
    return allocate(agent, **defaults | fields)


def waiting_for_gpu(*setup, held_ms, **fields):
    """Return a harness in which a request waits for allocation 1, which has the only GPU."""
    harness = Harness(*FLEET, allocate("holder", gpu=1000, duration_ms=held_ms), *setup, now_ms=0)
    harness.submit(allocate(gpu=1000, api_quota=800, priority=HIGH, wait_ms=2 * DAY, **fields))
    return harness


def waits(harness, agent):
    return [each.waited_ms for each in harness.events(Granted) if each.agent_id == agent]


@pytest.mark.parametrize("setup", [(), (quota("a", api_quota=1000),)])
@pytest.mark.parametrize("held_ms", [DAY, 0])
def test_wait_for_a_gpu_leaves_the_provider_in_use(held_ms, setup):
    harness = waiting_for_gpu(*setup, held_ms=held_ms)
    harness.submit(task(count=6, wait_ms=DAY))
    harness.advance(6 * MINUTE)
    assert waits(harness, "task") == [0] * 3 + [5 * MINUTE] * 3
    assert harness.values(Promised, "spare_kinds") == [("api_quota",)]


def test_provider_that_is_busy_today_is_not_kept_for_tomorrow():
    harness = waiting_for_gpu(task(), held_ms=DAY)
    assert harness.submit(task()).status == GRANTED


@pytest.mark.parametrize(("priority", "status"), [(MEDIUM, GRANTED), (HIGH, REJECTED)])
def test_only_an_urgent_hold_empties_a_provider_before_its_node(priority, status):
    harness = Harness(*FLEET, allocate("holder", gpu=1000, api_quota=300, priority=LOW))
    harness.submit(allocate(gpu=1000, api_quota=800, priority=priority, wait_ms=DAY))
    assert harness.submit(task(priority=LOW)).status == status


@pytest.mark.parametrize(("duration_ms", "status"), [(4 * HOUR, GRANTED), (5 * HOUR, REJECTED)])
def test_hold_admits_durations_of_up_to_four_intervals(duration_ms, status):
    assert waiting_for_gpu(held_ms=0).submit(task(duration_ms=duration_ms)).status == status


def test_provider_that_is_short_is_kept():
    harness = waiting_for_gpu(allocate("b", api_quota=300, duration_ms=DAY), held_ms=3 * HOUR)
    assert harness.submit(task()).status == REJECTED


def test_provider_is_emptied_in_time_for_the_start():
    harness = waiting_for_gpu(held_ms=80 * MINUTE)
    harness.submit(task(count=99, wait_ms=DAY, lease_ttl_ms=7 * MINUTE))
    harness.advance(80 * MINUTE)
    assert waits(harness, "task")[-1] == 14 * MINUTE
    assert waits(harness, "a") == [80 * MINUTE]


@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("held_ms", [DAY, 0])
def test_provider_is_kept_once_the_other_kinds_are_free(held_ms, elsewhere):
    harness = waiting_for_gpu(held_ms=held_ms)
    for _ in range(3):
        harness.submit(task())
        harness.advance(MINUTE)
    harness.submit(task(count=99, wait_ms=DAY))
    if elsewhere:
        harness.submit(node("m", ("A",)))
    else:
        harness.release(1)
    harness.advance(10 * MINUTE)
    assert waits(harness, "a") == [7 * MINUTE]


def test_second_provider_stays_in_use_while_the_first_is_emptied():
    harness = waiting_for_gpu(held_ms=0, db_connections=8)
    harness.submit(task())
    harness.release(1)
    assert harness.submit(task()).status == REJECTED
    assert harness.submit(allocate("b", db_connections=4)).status == GRANTED


def test_request_that_would_run_past_the_start_waits_and_hides_no_other():
    harness = waiting_for_gpu(held_ms=DAY)
    harness.submit(task(api_quota=1000))
    harness.submit(task("long", duration_ms=2 * DAY, wait_ms=DAY), task("next", wait_ms=DAY))
    harness.advance(5 * MINUTE)
    assert waits(harness, "long") == []
    assert waits(harness, "next") == [5 * MINUTE]


def test_near_start_lets_only_the_awaited_agent_use_the_provider():
    harness = waiting_for_gpu(held_ms=30 * MINUTE)
    assert explain(harness.state, task()).verdict == MUST_WAIT
    assert explain(harness.state, task("holder")).verdict == FITS_NOW
    assert harness.submit(task()).status == REJECTED
    assert harness.submit(task("holder"), origin=Origin(principal="other")).status == REJECTED
    assert harness.submit(task("holder")).status == GRANTED


def test_nested_request_passes_the_blocked_ones_in_its_bucket():
    harness = waiting_for_gpu(held_ms=30 * MINUTE)
    harness.submit(task("holder", api_quota=1000))
    harness.submit(task(wait_ms=DAY), task("holder", wait_ms=DAY))
    harness.advance(5 * MINUTE)
    assert waits(harness, "task") == []
    assert waits(harness, "holder") == [0, 0, 5 * MINUTE]


@pytest.mark.parametrize("duration_ms", [0, DAY])
def test_hold_does_not_block_the_agent_that_it_awaits(duration_ms):
    harness = Harness(*FLEET, allocate("holder", cpu=2))
    harness.submit(allocate(cpu=8, db_connections=8, priority=HIGH, wait_ms=DAY))
    nested = allocate("holder", db_connections=4, duration_ms=duration_ms)
    assert harness.submit(nested).status == GRANTED


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=3, long=40)))
def test_replicas_agree_on_nested_requests_for_mixed_kinds(seed):
    rng = Random(seed)
    harness = Harness(*FLEET, quota("a", api_quota=900))
    harness.submit(reserve("r", cpu=6, start_ms=rng.choice((2 * HOUR, DAY)), duration_ms=HOUR))
    if rng.random() < 0.5:
        harness.submit(reserve("b", gpu=1000, start_ms=0, duration_ms=3 * HOUR, shared_with=("b",)))
    shapes = (
        {"cpu": 2},
        {"api_quota": 300},
        {"db_connections": 4},
        {"cpu": 7, "db_connections": 8},
        {"gpu": 500, "cpu": 1},
        {"gpu": 1000, "api_quota": 800, "db_connections": 7},
    )
    for _ in range(60):
        request = allocate(
            f"pod-{rng.randrange(4)}",
            agent_type=rng.choice("ab"),
            priority=rng.choice((LOW, MEDIUM, MEDIUM, HIGH)),
            duration_ms=rng.choice((0, 0, 0, 3, 40, 150)) * MINUTE,
            wait_ms=3 * HOUR,
            **rng.choice(shapes),
        )
        harness.submit_at(harness.now_ms + rng.randrange(8 * MINUTE), request)
        if (live := harness.live_grants()) and rng.random() < 0.6:
            harness.release(rng.choice(live).allocation_id)
    assert harness.events(Promised)

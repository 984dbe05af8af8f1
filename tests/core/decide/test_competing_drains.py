"""A drain competes with requests for freed capacity, victims and new nodes."""

import pytest

from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    MEDIUM,
    PRIORITIES,
    Drain,
    Release,
    Resize,
    SetQueue,
    Tick,
    Uncordon,
)
from raftalloc.core.model.events import Ended, Granted, Preempting, Spared
from raftalloc.core.model.fleet.pools import DRAIN, MoveNodes
from raftalloc.core.model.records import GRANTED
from raftalloc.core.model.scheduling.waits import CapacityAwaited
from raftalloc.core.query.explanation.explain import AWAITED, explain
from tests.core.pools.harness import PoolHarness, elastic, pool, waiting
from tests.core.support.commands import allocate, node, provider, quota, reserve
from tests.core.support.harness import HOUR, MINUTE, SECOND, Harness
from tests.marks import campaign
from tools.simulation.rng import RandomSource

DRAIN_A = Drain("a", HOUR, moves=True)
PREEMPTION = SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0)


def service_on_a(*later, priority=CRITICAL, cpu=2, oracle=True, **settings):
    """Run a service from ID 1 on node `a`, which it fills. Node `b` has 8 CPUs."""
    service = allocate("service", cpu=cpu, priority=priority, protected=True, **settings)
    return Harness(
        node("a", cpu=cpu * service.count), service, node("b", cpu=8), *later, oracle=oracle
    )


def moves(harness):
    return [(each.replaces, each.node_id) for each in harness.events(Granted) if each.replaces]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "moved_by_ms"),
    [((), 8 * MINUTE), ((SetQueue(preemption=LOWER_PRIORITY),), 3 * MINUTE)],
)
def test_critical_work_moves_before_a_low_backlog_continues(settings, moved_by_ms):
    backlog = waiting(cpu=2, count=200, priority=LOW, duration_ms=7 * MINUTE)
    harness = service_on_a(*settings, backlog, DRAIN_A)
    harness.advance_to(moved_by_ms)
    assert harness.events(Granted)[5].replaces == 1
    assert len(harness.events(Preempting)) == len(settings)
    harness.advance_to(HOUR)
    assert "DRAINED" not in harness.values(Ended, "reason")


@pytest.mark.parametrize("priority", [LOW, MEDIUM])
def test_small_releases_add_up_for_a_large_allocation(priority):
    harness = service_on_a(
        waiting(cpu=2, count=20, priority=priority), DRAIN_A, cpu=6, priority=MEDIUM
    )
    for each in (2, 3, 4):
        assert not moves(harness)
        harness.release(each)
    assert moves(harness) == [(1, "b")]
    assert not harness.state.waits.by_id


def test_a_hold_is_explained_and_stops_only_lower_priorities():
    harness = service_on_a(allocate(cpu=4), DRAIN_A, cpu=6, priority=HIGH)
    assert [each.code for each in explain(harness.state, allocate(cpu=1)).blockers] == [AWAITED]
    assert harness.submit(allocate(cpu=1)).rejection.field == "priority"
    assert harness.submit(Resize(2, 2, "a", (("cpu", 5),))).rejection.field == "priority"
    assert harness.submit(allocate(cpu=1, priority=CRITICAL)).status == GRANTED
    harness.submit(waiting("later", cpu=1))
    harness.release(1)
    assert harness.live_grants()[-1].agent_id == "later"


def test_freed_capacity_goes_to_requests_and_migrations_in_order_of_priority():
    queue = waiting("low", cpu=4, priority=LOW), waiting("high", cpu=4, priority=HIGH)
    harness = service_on_a(allocate(cpu=8), *queue, DRAIN_A, cpu=4, priority=MEDIUM)
    harness.release(2)
    harness.advance(SECOND)
    assert harness.values(Granted, "agent_id")[2:] == ["high", "service"]


def test_of_two_drains_the_higher_priority_moves():
    other = node("c", cpu=8), allocate(cpu=8, priority=HIGH), Drain("c", HOUR, moves=True)
    harness = service_on_a(allocate(cpu=8), DRAIN_A, cpu=9, priority=LOW)
    harness.submit(*other)
    harness.submit(node("d", cpu=9))
    harness.advance(MINUTE)
    assert moves(harness) == [(3, "d")]


@pytest.mark.slow
def test_a_hold_leaves_a_node_whose_work_does_not_end():
    harness = service_on_a(
        allocate(cpu=8), node("c", cpu=8), waiting(cpu=4, count=50), DRAIN_A, cpu=8
    )
    assert harness.state.waits.by_id[1].nodes == ("b",)
    for lease in range(3, 12):
        harness.advance(5 * MINUTE)
        if not moves(harness):
            harness.release(lease)
    assert moves(harness) == [(1, "c")]


def test_nothing_is_held_behind_a_long_running_service_but_its_release_is_noticed():
    harness = service_on_a(allocate(cpu=4), cpu=8)
    harness.submit_at(5 * HOUR, Drain("a", moves=True))
    short = harness.submit(allocate(cpu=4, priority=LOW))
    assert short.status == GRANTED
    harness.submit(waiting(cpu=8))
    harness.release(short.subject, 2)
    assert moves(harness) == [(1, "b")]


@pytest.mark.parametrize(("size", "victims"), [(1, 6), (2, 3), (8, 1)])
def test_migrations_preempt_only_what_they_need_even_at_their_quota(size, victims):
    backlog = waiting(cpu=size, count=20, priority=LOW, requeue=True)
    harness = service_on_a(PREEMPTION, quota("service", cpu=6), backlog, DRAIN_A, count=3)
    harness.advance(30 * SECOND)
    assert (len(moves(harness)), len(harness.events(Preempting))) == (3, victims)


@pytest.mark.parametrize("change", [Uncordon("a"), node("c", cpu=2)])
def test_victims_are_spared_once_they_are_not_needed(change):
    harness = service_on_a(PREEMPTION, allocate(cpu=8), DRAIN_A)
    harness.submit(change)
    assert harness.values(Spared, "allocation_id") == [2]


@pytest.mark.parametrize(("duration_ms", "deadline_ms"), [(MINUTE, HOUR), (0, 20 * SECOND)])
def test_no_victim_is_taken_in_vain(duration_ms, deadline_ms):
    drain = Drain("a", deadline_ms, moves=True)
    harness = service_on_a(PREEMPTION, allocate(cpu=8), drain, duration_ms=duration_ms)
    harness.advance(2 * MINUTE)
    drained = [] if duration_ms else [1]
    assert harness.values(Preempting, "allocation_id") == drained


def test_the_drain_of_a_provider_competes():
    harness = Harness(provider("a", api_quota=4), allocate(api_quota=4), provider("b", api_quota=4))
    harness.submit(waiting(api_quota=2, count=9, priority=LOW), DRAIN_A)
    harness.release(2, 3)
    assert moves(harness) == [(1, "")]


def test_a_pool_move_competes():
    harness = service_on_a(pool("p", "x"), waiting(cpu=2, count=9), cpu=4, oracle=False)
    harness.submit(MoveNodes(node_ids=("a",), pool="p", running=DRAIN))
    harness.release(2, 3)
    assert moves(harness) == [(1, "b")]


def test_a_drain_grows_a_pool_by_what_its_work_needs():
    harness = PoolHarness(
        elastic("p", max_nodes=10), quota("a", cpu=4000), waiting(cpu=2000, count=2)
    )
    harness.scale("p")
    harness.submit(Drain(harness.placed()[0], HOUR, moves=True))
    assert [harness.scale("p"), harness.scale("p")] == [1, 0]
    harness.advance_to(HOUR)
    assert harness.values(Ended, "reason") == ["MIGRATED"] * 2


def random_command(rng, harness):
    size = rng.choice(
        ({"cpu": 1}, {"cpu": 2}, {"cpu": 3}, {"cpu": 1, "gpu": 500}, {"cpu": 2, "api_quota": 2})
    )
    terms = {**size, "priority": rng.choice(PRIORITIES)}
    run = {
        "duration_ms": rng.choice((0, 0, MINUTE, 9 * MINUTE)),
        "wait_ms": rng.choice((0, 9 * MINUTE)),
    }
    request = allocate(rng.choice("xy"), **terms, **run)
    held = rng.choice(harness.live_grants() or [None])
    node_id, later_ms = rng.choice("aabbp"), harness.now_ms + rng.choice((1, 12)) * MINUTE
    return rng.choice(
        (
            *[request] * 6,
            *[Release(held.allocation_id, held.token, held.agent_id) if held else Tick()] * 2,
            Drain(node_id, later_ms, moves=True),
            *[Uncordon(node_id)] * 2,
            reserve(**terms, start_ms=later_ms, duration_ms=MINUTE),
        )
    )


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=2, long=4)))
def test_random_drains_of_a_full_fleet_agree_with_the_reference_model(seed):
    rng = RandomSource(seed, "competing drains")
    fleet = [node(each, ("A",), cpu=4) for each in "abc"] + [
        provider(each, api_quota=3) for each in "pq"
    ]
    harness = Harness(*fleet, *[PREEMPTION] * (seed % 2), oracle=True)
    for _ in range(80):
        harness.now_ms += rng.choice((0, SECOND, 30 * SECOND))
        harness.submit(*(random_command(rng, harness) for _ in range(3)))
    assert any(harness.values(CapacityAwaited, "suppliers"))

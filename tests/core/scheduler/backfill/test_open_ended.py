"""A distant window changes no wait today, and a late timer costs no turn."""

import pytest

from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    NO_PREEMPTION,
    Drain,
    SetQueue,
    Tick,
)
from raftalloc.core.model.events import Granted, Promised
from raftalloc.core.model.records import DONE
from tests.core.support.commands import allocate, node, provider, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND, Harness

LATER = {"start_ms": 5 * DAY, "duration_ms": HOUR}
WINDOWS = {
    "node maintenance": Drain("n", **LATER),
    "provider maintenance": Drain("db", **LATER),
    "node reservation": reserve("r", cpu=8, **LATER),
    "partial reservation": reserve("r", cpu=5, **LATER),
    "provider reservation": reserve("r", db_connections=10, **LATER),
}
FLEET = node("n", ("A",) * 8, cpu=8), provider("db", db_connections=10)
# The lease stands for an agent that releases after a time that it did not declare.
TASK = {"cpu": 1, "db_connections": 1, "lease_ttl_ms": 16 * MINUTE, "wait_ms": DAY}


def waits_beside_backlog(*setup, priority=CRITICAL, **task):
    """Return the waits of two large requests, beside a backlog of staggered LOW tasks."""
    harness = Harness(*FLEET, replicas=None)
    for command in setup:
        assert harness.submit(command).status == DONE
    for _ in range(8):
        harness.submit(allocate(priority=LOW, **TASK, **task))
        harness.advance(2 * MINUTE - SECOND)
    for cpu in (6, 7):
        harness.submit(allocate("large", agent_type="a", priority=priority, **TASK | {"cpu": cpu}))
    harness.submit(*[allocate(priority=LOW, **TASK, **task)] * 60)
    harness.advance(90 * MINUTE)
    return [each.waited_ms for each in harness.events(Granted) if each.agent_id == "large"]


@pytest.mark.parametrize("priority", [CRITICAL, LOW])
@pytest.mark.parametrize("window", WINDOWS)
def test_distant_window_changes_no_wait(window, priority):
    without = waits_beside_backlog(priority=priority)
    assert len(without) == 2
    assert waits_beside_backlog(WINDOWS[window], priority=priority) == without


def test_distant_booking_of_quota_changes_no_wait():
    setup = node("m", cpu=64), quota("a", cpu=8)
    without = waits_beside_backlog(*setup)
    assert len(without) == 2
    assert waits_beside_backlog(*setup, reserve(cpu=8, **LATER)) == without


@pytest.mark.parametrize("naming", [{}, {"reservation_id": 1}])
def test_draws_from_a_long_window_do_not_starve_a_request_for_their_unreserved_kinds(naming):
    booking = reserve(gpu=8000, start_ms=0, duration_ms=5 * DAY, shared_with=("a",))
    assert waits_beside_backlog(booking, gpu=1000, **naming) == waits_beside_backlog(gpu=1000)


@pytest.mark.parametrize("naming", [{}, {"reservation_id": 1}])
def test_draws_from_a_long_window_do_not_starve_a_request_for_their_quota(naming):
    setup = node("m", cpu=64), quota("a", cpu=8)
    booking = reserve(gpu=8000, start_ms=0, duration_ms=5 * DAY, shared_with=("a",))
    without = waits_beside_backlog(*setup, gpu=1000)
    assert len(without) == 2
    assert waits_beside_backlog(*setup, booking, gpu=1000, **naming) == without


def test_named_draws_on_another_node_do_not_starve_a_request():
    setup = (
        node("coreless", ("B",) * 8, memory=1),
        reserve(gpu=8000, memory=1, start_ms=0, duration_ms=5 * DAY),
    )
    assert waits_beside_backlog(*setup, gpu=1000, reservation_id=1) == waits_beside_backlog(
        gpu=1000
    )


@pytest.mark.parametrize("preemption", [NO_PREEMPTION, LOWER_PRIORITY])
def test_plan_avoids_tonights_reservation_despite_a_providers_distant_window(preemption):
    harness = Harness(node("n", cpu=8), provider("db", db_connections=10))
    harness.submit(reserve("r", cpu=8, start_ms=9 * HOUR, duration_ms=HOUR), node("m", cpu=8))
    harness.submit(SetQueue(preemption=preemption), WINDOWS["provider maintenance"])
    harness.submit(allocate(cpu=7, count=2, priority=LOW))
    harness.advance(HOUR)
    harness.submit(allocate(priority=HIGH, **TASK | {"cpu": 8}), allocate(cpu=1, priority=LOW))
    assert harness.values(Promised, "nodes") == [("m",)]


def test_grant_still_shows_its_imposed_end():
    harness = Harness(*FLEET, WINDOWS["provider maintenance"], allocate(**TASK))
    assert harness.values(Granted, "ends_ms") == [5 * DAY]


@pytest.mark.parametrize("late_ms", [1, 10 * SECOND])
@pytest.mark.parametrize("count", [1, 3])
def test_late_timers_cost_no_turn_against_a_lower_booking(late_ms, count):
    harness = Harness(node("n", cpu=8), allocate(cpu=8, duration_ms=2 * SECOND))
    harness.submit(*[allocate(cpu=8, priority=HIGH, duration_ms=HOUR, wait_ms=9 * DAY)] * count)
    booking = reserve("r", cpu=8, priority=LOW, start_ms=0, duration_ms=2 * DAY, earliest=True)
    assert harness.submit(booking).status == DONE
    for _ in range(count):
        harness.submit_at(harness.events(Granted)[-1].ends_ms + late_ms, Tick())
    assert len(harness.events(Granted)) == 1 + count


def test_plan_that_starts_with_a_claim_does_not_count_on_its_victims():
    preemption = SetQueue(preemption=LOWER_PRIORITY, grace_ms=MINUTE, min_run_ms=0)
    fleet = node("n", cpu=8), node("m", cpu=2), provider("db", db_connections=10)
    harness = Harness(*fleet, preemption)
    harness.submit(allocate("victim", priority=LOW, cpu=8))
    harness.submit(allocate("timed", priority=LOW, cpu=2, duration_ms=MINUTE))
    harness.submit(allocate("preemptor", priority=CRITICAL, cpu=7, wait_ms=DAY))
    harness.submit(allocate("waiter", priority=LOW, cpu=1, db_connections=1, wait_ms=DAY))
    harness.submit(allocate("overtaker", priority=LOW, db_connections=1))
    claim, plan = harness.events(Promised)
    assert plan.start_ms == claim.start_ms
    assert plan.nodes == ("m",)

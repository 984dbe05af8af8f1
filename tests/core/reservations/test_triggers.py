"""Conditional reservations: by name, and on the start or end of a workflow."""

import pytest

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import (
    HIGH,
    LOW,
    LOWER_PRIORITY,
    Cancel,
    CancelReservation,
    Drain,
    SetQueue,
)
from raftalloc.core.model.events import Ended, ReservationEnded, ReservationMade
from raftalloc.core.model.records import GRANTED
from raftalloc.core.model.reservation_templates import (
    ON_NAME,
    ON_WORKFLOW_END,
    ON_WORKFLOW_START,
    FireTrigger,
    ReservationNotBooked,
    ReservationTriggered,
)
from tests.core.support.commands import allocate, code_of, node, reserve
from tests.core.support.timed_cluster import HOUR, MINUTE, TimedCluster

N1 = node("n1", cpu=8)


def conditional(on=ON_NAME, **settings):
    defaults = {"start_ms": 0, "duration_ms": HOUR, "wait_ms": HOUR, "cpu": 4}
    return reserve(trigger="etl", trigger_on=on, **{**defaults, **settings})


def step(**settings):
    return allocate(**{"workflow_id": "etl", "cpu": 1, **settings})


def fired(cluster):
    return cluster.values(ReservationTriggered, "reservation_id")


def test_a_name_fires_once_and_the_id_then_stands_for_the_booking():
    cluster = TimedCluster(N1, conditional())
    assert code_of(cluster.run(FireTrigger("other"))) == rejections.UNKNOWN_TRIGGER
    assert code_of(cluster.run(FireTrigger("etl"), FireTrigger("etl"))) == "UNKNOWN_TRIGGER"
    assert fired(cluster) == [1]
    assert cluster.run(allocate(cpu=4, reservation_id=1)).status == GRANTED
    cluster.run(CancelReservation(1))
    assert cluster.state.allocations.tombstones.get(1).reason == "CANCELLED"


def test_names_and_workflows_do_not_fire_each_other():
    cluster = TimedCluster(N1, conditional(), conditional(ON_WORKFLOW_END), step())
    cluster.run(FireTrigger("etl"))
    assert fired(cluster) == [1]


def test_the_highest_priority_gets_the_earliest_window():
    cluster = TimedCluster(N1, conditional(cpu=8, priority=LOW), conditional(cpu=8, priority=HIGH))
    assert cluster.run(FireTrigger("etl")).count == 2
    booked = [(each.template_id, each.start_ms) for each in cluster.events(ReservationMade)]
    assert booked == [(2, 1000), (1, 1000 + HOUR)]


def test_the_window_does_not_begin_before_the_given_start():
    cluster = TimedCluster(N1, conditional(start_ms=5 * HOUR), FireTrigger("etl"))
    assert cluster.values(ReservationMade, "start_ms") == [5 * HOUR]


@pytest.mark.parametrize("on", [ON_NAME, ON_WORKFLOW_START, ON_WORKFLOW_END])
def test_it_expires_if_it_is_not_triggered_in_time(on):
    cluster = TimedCluster(N1, conditional(on))
    cluster.now_ms += HOUR
    cluster.run(FireTrigger("etl"), step())
    assert (fired(cluster), cluster.values(ReservationEnded, "reason")) == ([], ["EXPIRED"])


@pytest.mark.parametrize("is_freed", [True, False])
def test_one_that_fits_nowhere_is_reported_and_retried_until_it_expires(is_freed):
    cluster = TimedCluster(N1, conditional(wait_ms=MINUTE), allocate(cpu=8), FireTrigger("etl"))
    assert cluster.values(ReservationNotBooked, "code") == [rejections.NO_CAPACITY]
    assert code_of(cluster.run(FireTrigger("etl"))) == rejections.UNKNOWN_TRIGGER
    if is_freed:
        cluster.release(2)
    cluster.advance_to(2 * MINUTE)
    assert (fired(cluster), len(cluster.events(ReservationMade))) == ([1], is_freed)
    assert cluster.values(ReservationEnded, "reason") == ([] if is_freed else ["EXPIRED"])


def test_a_workflow_starts_with_its_first_grant_even_within_a_batch():
    cluster = TimedCluster(N1, conditional(ON_WORKFLOW_START), allocate(cpu=1))
    outcome = cluster.run(allocate(cpu=1), step(), step(), allocate(cpu=1))
    assert (fired(cluster), code_of(outcome)) == ([1], rejections.NO_CAPACITY)


def test_a_waiting_workflow_has_not_started_but_a_running_one_has():
    cluster = TimedCluster(N1, allocate(cpu=8), step(wait_ms=HOUR), conditional(ON_WORKFLOW_START))
    assert fired(cluster) == []
    cluster.release(1)
    late_id = cluster.run(conditional(ON_WORKFLOW_START, cpu=1)).subject
    assert fired(cluster) == [3, late_id]


def test_a_workflow_ends_with_its_last_allocation_before_the_queue_is_served():
    cluster = TimedCluster(N1, conditional(ON_WORKFLOW_END, cpu=8))
    cluster.run(step(count=7, duration_ms=MINUTE), step(duration_ms=2 * MINUTE))
    cluster.run(allocate(cpu=8, wait_ms=HOUR))
    cluster.advance_to(1000 + MINUTE)
    assert fired(cluster) == []
    cluster.advance_to(1000 + 2 * MINUTE)
    assert cluster.values(ReservationMade, "start_ms") == [1000 + 2 * MINUTE]


def test_a_workflow_that_still_waits_has_not_ended():
    cluster = TimedCluster(N1, allocate(cpu=4), step(), step(cpu=8, wait_ms=HOUR))
    cluster.run(conditional(ON_WORKFLOW_END))
    cluster.release(2)
    assert fired(cluster) == []
    cluster.run(Cancel(3, "a"))
    assert fired(cluster) == [4]


@pytest.mark.slow
def test_neither_requeueing_nor_migration_ends_a_workflow():
    cluster = TimedCluster(N1, SetQueue(preemption=LOWER_PRIORITY, grace_ms=1000, min_run_ms=0))
    cluster.run(conditional(ON_WORKFLOW_END), step(cpu=8, priority=LOW, requeue=True, wait_ms=HOUR))
    cluster.run(allocate(cpu=8, priority=HIGH, wait_ms=HOUR, duration_ms=1000))
    cluster.advance_to(5000)
    cluster.run(node("n2", cpu=8), Drain("n1", 6000, moves=True))
    cluster.advance_to(MINUTE)
    assert cluster.values(Ended, "reason") == ["PREEMPTED", "DURATION_ENDED", "MIGRATED"]
    assert fired(cluster) == []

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
from raftalloc.core.model.scheduling.reservation_templates import (
    ON_NAME,
    ON_WORKFLOW_END,
    ON_WORKFLOW_START,
    FireTrigger,
    ReservationNotBooked,
    ReservationTriggered,
)
from tests.core.support.commands import allocate, code_of, node, reserve
from tests.core.support.harness import HOUR, MINUTE, Harness

N1 = node("n1", cpu=8)


def conditional(on=ON_NAME, **settings):
    defaults = {"start_ms": 0, "duration_ms": HOUR, "wait_ms": HOUR, "cpu": 4}
    return reserve(trigger="etl", trigger_on=on, **{**defaults, **settings})


def step(**settings):
    return allocate(**{"workflow_id": "etl", "cpu": 1, **settings})


def fired(harness):
    return harness.values(ReservationTriggered, "reservation_id")


def test_a_name_fires_once_and_the_id_then_stands_for_the_booking():
    harness = Harness(N1, conditional())
    assert code_of(harness.submit(FireTrigger("other"))) == rejections.UNKNOWN_TRIGGER
    assert code_of(harness.submit(FireTrigger("etl"), FireTrigger("etl"))) == "UNKNOWN_TRIGGER"
    assert fired(harness) == [1]
    assert harness.submit(allocate(cpu=4, reservation_id=1)).status == GRANTED
    harness.submit(CancelReservation(1))
    assert harness.state.allocations.tombstones.get(1).reason == "CANCELLED"


def test_names_and_workflows_do_not_fire_each_other():
    harness = Harness(N1, conditional(), conditional(ON_WORKFLOW_END), step())
    harness.submit(FireTrigger("etl"))
    assert fired(harness) == [1]


def test_the_highest_priority_gets_the_earliest_window():
    harness = Harness(N1, conditional(cpu=8, priority=LOW), conditional(cpu=8, priority=HIGH))
    assert harness.submit(FireTrigger("etl")).count == 2
    booked = [(each.template_id, each.start_ms) for each in harness.events(ReservationMade)]
    assert booked == [(2, 1000), (1, 1000 + HOUR)]


def test_the_window_does_not_begin_before_the_given_start():
    harness = Harness(N1, conditional(start_ms=5 * HOUR), FireTrigger("etl"))
    assert harness.values(ReservationMade, "start_ms") == [5 * HOUR]


@pytest.mark.parametrize("on", [ON_NAME, ON_WORKFLOW_START, ON_WORKFLOW_END])
def test_untriggered_reservation_expires(on):
    harness = Harness(N1, conditional(on))
    harness.now_ms += HOUR
    harness.submit(FireTrigger("etl"), step())
    assert (fired(harness), harness.values(ReservationEnded, "reason")) == ([], ["EXPIRED"])


@pytest.mark.parametrize("is_freed", [True, False])
def test_unplaceable_reservation_is_reported_and_retried_until_it_expires(is_freed):
    harness = Harness(N1, conditional(wait_ms=MINUTE), allocate(cpu=8), FireTrigger("etl"))
    assert harness.values(ReservationNotBooked, "code") == [rejections.NO_CAPACITY]
    assert code_of(harness.submit(FireTrigger("etl"))) == rejections.UNKNOWN_TRIGGER
    if is_freed:
        harness.release(2)
    harness.advance_to(2 * MINUTE)
    assert (fired(harness), len(harness.events(ReservationMade))) == ([1], is_freed)
    assert harness.values(ReservationEnded, "reason") == ([] if is_freed else ["EXPIRED"])


def test_a_workflow_starts_with_its_first_grant_even_within_a_batch():
    harness = Harness(N1, conditional(ON_WORKFLOW_START), allocate(cpu=1))
    outcome = harness.submit(allocate(cpu=1), step(), step(), allocate(cpu=1))
    assert (fired(harness), code_of(outcome)) == ([1], rejections.NO_CAPACITY)


def test_a_waiting_workflow_has_not_started_but_a_running_one_has():
    harness = Harness(N1, allocate(cpu=8), step(wait_ms=HOUR), conditional(ON_WORKFLOW_START))
    assert fired(harness) == []
    harness.release(1)
    late_id = harness.submit(conditional(ON_WORKFLOW_START, cpu=1)).subject
    assert fired(harness) == [3, late_id]


def test_a_workflow_ends_with_its_last_allocation_before_the_queue_is_served():
    harness = Harness(N1, conditional(ON_WORKFLOW_END, cpu=8))
    harness.submit(step(count=7, duration_ms=MINUTE), step(duration_ms=2 * MINUTE))
    harness.submit(allocate(cpu=8, wait_ms=HOUR))
    harness.advance_to(1000 + MINUTE)
    assert fired(harness) == []
    harness.advance_to(1000 + 2 * MINUTE)
    assert harness.values(ReservationMade, "start_ms") == [1000 + 2 * MINUTE]


def test_a_workflow_that_still_waits_has_not_ended():
    harness = Harness(N1, allocate(cpu=4), step(), step(cpu=8, wait_ms=HOUR))
    harness.submit(conditional(ON_WORKFLOW_END))
    harness.release(2)
    assert fired(harness) == []
    harness.submit(Cancel(3, "a"))
    assert fired(harness) == [4]


@pytest.mark.slow
def test_neither_requeueing_nor_migration_ends_a_workflow():
    harness = Harness(N1, SetQueue(preemption=LOWER_PRIORITY, grace_ms=1000, min_run_ms=0))
    harness.submit(
        conditional(ON_WORKFLOW_END), step(cpu=8, priority=LOW, requeue=True, wait_ms=HOUR)
    )
    harness.submit(allocate(cpu=8, priority=HIGH, wait_ms=HOUR, duration_ms=1000))
    harness.advance_to(5000)
    harness.submit(node("n2", cpu=8), Drain("n1", 6000, moves=True))
    harness.advance_to(MINUTE)
    assert harness.values(Ended, "reason") == ["PREEMPTED", "DURATION_ENDED", "MIGRATED"]
    assert fired(harness) == []

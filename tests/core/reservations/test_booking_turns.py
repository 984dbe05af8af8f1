"""A new booking never passes waiting work of a higher priority."""

import pytest

from raftalloc.core.model.commands import ALL_NODES, CRITICAL, HIGH, LOW, CancelReservation
from raftalloc.core.model.events import Granted, Preempting, ReservationMade
from raftalloc.core.model.records import DONE
from raftalloc.core.model.rejections import NO_CAPACITY
from raftalloc.core.model.rules import RULES_4
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries, FireTrigger
from raftalloc.core.scheduler.reservations.booking import backlog
from raftalloc.core.scheduler.reservations.booking.plans_ahead import LATE_START_MS
from tests.core.support.commands import allocate, code_of, node, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tools.simulation.rng import RandomSource


def busy_for_an_hour(**settings):
    running = allocate("running", cpu=8, count=2, duration_ms=HOUR)
    return Harness(node("a", cpu=8), node("b", cpu=8), running, **settings)


def urgent(**settings):
    defaults = {"cpu": 8, "priority": CRITICAL, "duration_ms": HOUR, "wait_ms": 7 * DAY}
    return allocate("urgent", **{**defaults, **settings})


def low(**settings):
    defaults = {"cpu": 8, "priority": LOW, "start_ms": 0, "duration_ms": 2 * DAY, "earliest": True}
    return reserve("low", **{**defaults, **settings})


def start_times(harness, agent="urgent"):
    return [at_ms for at_ms, grant in harness.timed_events(Granted) if grant.agent_id == agent]


@pytest.mark.parametrize("count", [1, 2, 5])
def test_waiting_requests_start_as_they_would_without_the_bookings(count):
    starts = []
    for bookings in ([], [low(), low()]):
        harness = busy_for_an_hour()
        harness.submit(*[urgent()] * count)
        harness.advance(10 * MINUTE)
        assert all(harness.submit(each).status == DONE for each in bookings)
        harness.advance_to(4 * HOUR)
        starts.append(start_times(harness))
    assert len(starts[0]) == count
    assert starts[1] == starts[0]


def test_rules_4_let_a_booking_pass_a_request_that_has_waited_briefly():
    harness = busy_for_an_hour(rules=RULES_4)
    harness.submit(urgent(), low(), low())
    harness.advance_to(4 * HOUR)
    assert not start_times(harness)


def test_a_booking_takes_the_node_that_the_request_does_not_need():
    harness = busy_for_an_hour()
    harness.submit(urgent(), low(), low())
    assert harness.values(ReservationMade, "start_ms") == [
        1000 + HOUR,
        1000 + 2 * HOUR + LATE_START_MS,
    ]


def test_a_fixed_window_is_rejected_with_the_waiting_requests_as_its_cause():
    harness = busy_for_an_hour()
    harness.submit(urgent(count=2))
    outcome = harness.submit(low(start_ms=90 * MINUTE, earliest=False))
    assert code_of(outcome) == NO_CAPACITY
    assert outcome.rejection.field == "start_ms"


def test_a_booking_of_the_same_priority_is_not_held_back():
    harness = busy_for_an_hour()
    harness.submit(urgent(count=2))
    booking = low(start_ms=90 * MINUTE, earliest=False, priority=CRITICAL)
    assert harness.submit(booking).status == DONE


def test_a_request_without_a_duration_gets_no_end_from_a_lower_booking():
    harness = busy_for_an_hour()
    harness.submit(urgent(duration_ms=0), low(), low())
    harness.advance_to(5 * DAY)
    assert start_times(harness) == [1000 + HOUR]
    assert not harness.events(Preempting)


def test_a_request_behind_work_without_an_end_keeps_the_rest_of_its_node():
    harness = Harness(node("a", cpu=8), allocate("running", cpu=4), urgent())
    assert code_of(harness.submit(low(cpu=4))) == NO_CAPACITY


def test_a_backlog_that_only_its_quota_blocks_leaves_the_fleet_open():
    harness = Harness(node("a", cpu=8), node("b", cpu=8), quota("urgent", cpu=1))
    harness.submit(urgent(cpu=1, count=200))
    harness.submit(low())
    assert harness.values(ReservationMade, "start_ms") == [1000]


def test_a_triggered_reservation_takes_its_turn():
    harness = busy_for_an_hour()
    harness.submit(low(earliest=False, nodes=2, trigger="go", wait_ms=DAY))
    harness.submit(urgent())
    harness.submit(FireTrigger("go"))
    assert harness.values(ReservationMade, "start_ms") == [1000 + 2 * HOUR + LATE_START_MS] * 2


@pytest.mark.parametrize(("is_older", "booked"), [(True, 2), (False, 0)])
def test_a_series_keeps_its_windows_only_against_later_requests(is_older, booked):
    harness = busy_for_an_hour()
    series = low(earliest=False, nodes=2, duration_ms=HOUR, cron="30 1 * * *")
    for command in [series, urgent()] if is_older else [urgent(), series]:
        harness.submit(command)
    (series_id,) = harness.state.templates.by_id
    harness.submit(ExtendSeries(series_id, (90 * MINUTE,)))
    assert len(harness.events(ReservationMade)) == booked


def test_an_accepted_booking_keeps_its_window():
    harness = busy_for_an_hour()
    made = harness.submit(low(nodes=2))
    harness.submit(urgent())
    harness.advance_to(3 * HOUR)
    assert not start_times(harness)
    harness.submit(CancelReservation(made.subject))
    assert start_times(harness) == [3 * HOUR]


@pytest.mark.parametrize("seed", range(3))
def test_a_backlog_beyond_the_searches_runs_before_a_booking_of_all_nodes(seed, monkeypatch):
    monkeypatch.setattr(backlog, "SEARCHES_MAX", 8)
    rng = RandomSource(seed, "backlog")
    nodes = [node(f"n{number}", cpu=8) for number in range(4)]
    requests = [
        urgent(cpu=rng.choice((1, 4, 8)), priority=HIGH, duration_ms=rng.choice((1, 2, 6)) * HOUR)
        for _ in range(40)
    ]
    harness = Harness(*nodes, *requests, replicas=None)
    harness.submit(low(nodes=ALL_NODES))
    harness.advance_to(harness.values(ReservationMade, "start_ms")[0])
    assert len(start_times(harness)) == len(requests)

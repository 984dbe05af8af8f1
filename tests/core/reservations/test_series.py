"""Recurring reservations. The leader evaluates the schedule; the core books what it is sent."""

import pytest

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import CancelReservation, CommandEnvelope, Origin
from raftalloc.core.model.events import Granted, ReservationEnded, ReservationMade
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries, ReservationNotBooked
from raftalloc.core.query.reservations import count_unbooked, reservations, template
from tests.core.support.commands import allocate, code_of, node, quota, quota_with, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

N1 = node("n1", cpu=8)


def daily(**settings):
    return reserve(**{"start_ms": 0, "duration_ms": HOUR, "cron": "0 0 * * *", **settings})


def test_each_occurrence_is_booked_once_however_often_it_is_sent():
    harness = Harness(N1, daily(cpu=1))
    harness.submit(ExtendSeries(1, (2 * DAY, DAY, DAY)))
    assert harness.submit(ExtendSeries(1, (DAY, 2 * DAY, 3 * DAY))).count == 1
    assert harness.values(ReservationMade, "start_ms") == [DAY, 2 * DAY, 3 * DAY]


def test_the_id_of_the_series_stands_for_its_current_occurrence():
    draw = allocate(cpu=8, reservation_id=1)
    harness = Harness(N1, daily(cpu=8))
    assert code_of(harness.submit(draw)) == rejections.RESERVATION_NOT_OPEN
    harness.submit(ExtendSeries(1, (DAY, 2 * DAY)))
    for harness.now_ms in (DAY - 1, DAY, DAY + HOUR, 2 * DAY):
        harness.submit(draw)
    assert harness.values(Granted, "reservation_id") == [2, 3]


@pytest.mark.parametrize("limit", [quota("a", cpu=8), quota_with("a", agent_limits=(("cpu", 8),))])
def test_occurrences_do_not_add_up_against_a_limit(limit):
    harness = Harness(N1, limit, daily(cpu=8), ExtendSeries(1, (DAY, 2 * DAY)))
    harness.now_ms = DAY
    harness.submit(allocate(cpu=3, reservation_id=1), ExtendSeries(1, (3 * DAY,)))
    assert harness.values(ReservationMade, "start_ms") == [DAY, 2 * DAY, 3 * DAY]


@pytest.mark.slow
def test_a_conflict_is_reported_once_ahead_of_time_and_booked_when_it_ends():
    harness = Harness(N1, daily(cpu=8), reserve(start_ms=DAY, duration_ms=MINUTE, cpu=1))
    harness.submit(ExtendSeries(1, (DAY, 2 * DAY)))
    shown = [(each.reservation_id, each.code) for each in template(harness.state, 1).occurrences]
    assert shown == [(0, rejections.NO_CAPACITY), (3, "")]
    harness.advance_to(2 * HOUR)
    harness.submit(CancelReservation(2))
    harness.advance_to(4 * HOUR)
    assert harness.values(ReservationNotBooked, "start_ms") == [DAY]
    assert [each.reservation_id for each in template(harness.state, 1).occurrences] == [4, 3]


def test_the_rest_of_an_occurrence_is_booked_when_capacity_returns():
    harness = Harness(N1, daily(cpu=8), allocate(cpu=1, duration_ms=2 * MINUTE))
    harness.submit(ExtendSeries(1, (MINUTE,)))
    harness.advance_to(3 * MINUTE)
    (made,) = harness.events(ReservationMade)
    assert 2 * MINUTE < made.start_ms <= 3 * MINUTE
    assert made.end_ms == MINUTE + HOUR


def test_an_occurrence_that_is_never_booked_is_reported_as_missed_at_its_end():
    harness = Harness(N1, daily(cpu=8, duration_ms=10_000), allocate(cpu=1))
    harness.submit(ExtendSeries(1, (MINUTE,)))
    harness.advance_to(MINUTE + 10_000)
    codes = harness.values(ReservationNotBooked, "code")
    assert codes == [rejections.NO_CAPACITY, rejections.WINDOW_PAST]
    assert (count_unbooked(harness.state), harness.state.templates.by_id[1].check_ms) == (0, 0)


def test_an_occurrence_that_passed_during_an_outage_is_reported():
    harness = Harness(N1, daily(cpu=8))
    harness.now_ms = DAY + HOUR
    harness.submit(ExtendSeries(1, (DAY, 2 * DAY)))
    (missed,) = harness.events(ReservationNotBooked)
    assert (missed.start_ms, missed.code) == (DAY, rejections.WINDOW_PAST)
    assert harness.values(ReservationMade, "start_ms") == [2 * DAY]


def test_an_unused_or_cancelled_occurrence_leaves_the_series_alone():
    harness = Harness(N1, daily(cpu=8, idle_ms=MINUTE))
    harness.submit(ExtendSeries(1, (DAY, 2 * DAY, 3 * DAY)), CancelReservation(3))
    harness.advance_to(DAY + MINUTE)
    harness.submit(ExtendSeries(1, (DAY, 2 * DAY, 3 * DAY)))
    assert harness.values(ReservationEnded, "reason") == ["CANCELLED", "UNUSED"]
    assert [each.start_ms for each in template(harness.state, 1).occurrences] == [3 * DAY]


def test_only_its_owner_cancels_a_series_with_all_its_occurrences():
    harness = Harness(N1, node("n2", cpu=8), daily(nodes=2), ExtendSeries(1, (DAY, 2 * DAY)))
    applied = harness.apply(1000, [CommandEnvelope(CancelReservation(1), Origin("other"))])
    assert code_of(applied.outcomes[0]) == rejections.WRONG_OWNER
    harness.submit(CancelReservation(1), ExtendSeries(1, (3 * DAY,)))
    assert (reservations(harness.state), template(harness.state, 1)) == ([], None)


@pytest.mark.parametrize(
    ("settings", "code"),
    [
        ({"cpu": 9}, rejections.UNSATISFIABLE),
        ({"cpu": 1, "nodes": 2}, rejections.UNSATISFIABLE),
        ({"cpu": 5, "agent": "small"}, rejections.QUOTA_EXCEEDED),
        ({"cpu": 5, "agent": "b"}, rejections.QUOTA_EXCEEDED),
        ({"memory__hbm": 1}, rejections.UNKNOWN_KIND),
    ],
)
def test_a_series_that_could_never_be_booked_is_rejected(settings, code):
    harness = Harness(N1, quota("small", cpu=4), quota_with("b", agent_limits=(("cpu", 4),)))
    assert code_of(harness.submit(daily(**settings))) == code
    assert not harness.state.templates.by_id

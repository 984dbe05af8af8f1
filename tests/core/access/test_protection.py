"""Without `non-preemptible`, no mix of reservations covers over 31 of any 42 days."""

import numpy as np
import pytest

from raftalloc.core.access.protection import peak_coverage_ms
from raftalloc.core.model.cluster.access import Bind
from raftalloc.core.model.commands import HIGH, CancelReservation, Origin, Tick
from raftalloc.core.model.events import ReservationEnded, ReservationOpened
from raftalloc.core.model.records import DONE
from raftalloc.core.model.scheduling.reservation_templates import FireTrigger, ReservationNotBooked
from raftalloc.core.state.reservations.protected_time import (
    WINDOWS_MAX,
    merge_windows,
    record_window,
)
from raftalloc.service.series import due_extensions
from tests.core.support.commands import code_of, node, quota, reserve
from tests.core.support.harness import Harness
from tests.marks import campaign, heavy_after_first, slow_after_first
from tools.support.choices import SeededRandom

pytestmark = pytest.mark.slow

HOUR = 3_600_000
DAY = 24 * HOUR
AGENT = Origin("agent")


def cluster(**options):
    bind = Bind("agent", "agent", "risk", "", HIGH)
    harness = Harness(node("n", cpu=4), quota("risk"), bind, **options)
    harness.advance_to(DAY)
    return harness


def book(harness, **fields):
    defaults = {"cpu": 1, "start_ms": 0, "duration_ms": 7 * DAY, "limited_protection": True}
    return harness.submit(reserve("risk", **defaults | fields), origin=AGENT)


def half_days(hour):
    return {"cron": f"0 {hour} * * *", "timezone": "UTC", "duration_ms": 12 * HOUR}


def pass_days(harness, days):
    for _ in range(days):
        harness.submit(Tick(), *due_extensions(harness.state, harness.now_ms))
        harness.advance(DAY)


def most_hours_covered(windows):
    is_covered = np.zeros(400 * 24)
    for start_ms, end_ms in windows:
        is_covered[start_ms // HOUR : end_ms // HOUR] = 1
    return np.convolve(is_covered, np.ones(42 * 24)).max()


@pytest.mark.parametrize("fields", [{}, {"name": "week"}, {"earliest": True}, {"tentative": True}])
def test_ended_windows_count_until_they_leave_the_period(fields):
    harness = cluster()
    for _ in range(4):
        assert book(harness, **fields).status == DONE
        harness.advance(7 * DAY)
    assert code_of(book(harness, **fields)) == "PROTECTION_LIMIT"
    harness.advance(11 * DAY)
    assert book(harness, **fields).status == DONE


def test_cancelled_window_counts_only_while_it_was_open():
    harness = cluster()
    for _ in range(10):
        booked = book(harness)
        assert booked.status == DONE
        harness.advance(DAY)
        harness.submit(CancelReservation(booked.subject), origin=AGENT)
        harness.advance(4 * DAY)


def test_other_windows_cannot_displace_a_series():
    harness = cluster(replicas=None)
    book(harness, **half_days(0))
    pass_days(harness, 1)
    booked = [book(harness, start_ms=(20 + 7 * week) * DAY).status == DONE for week in range(3)]
    assert booked == [True, True, False]
    pass_days(harness, 70)
    assert not harness.events(ReservationNotBooked)


def test_granting_the_permission_lifts_the_limit_on_existing_series():
    harness = cluster(replicas=None)
    for hour in (0, 12):
        book(harness, **half_days(hour))
    pass_days(harness, 20)
    assert set(harness.values(ReservationNotBooked, "code")) == {"PROTECTION_LIMIT"}
    harness.submit(Bind("agent", "operator", "risk", "", HIGH))
    pass_days(harness, 1)
    assert not any(each.unbooked for each in harness.state.templates.by_id.values())


def greedy_hours(seed, **fields):
    """Book in every way for two months, and measure the open time from the events."""
    rng, harness = SeededRandom(seed), cluster(replicas=None)
    for _ in range(60):
        shapes = (
            {"duration_ms": rng.choice([1, 30, 168]) * HOUR},
            {"start_ms": harness.now_ms + rng.choice(range(40)) * DAY, "tentative": True},
            {"earliest": True, "cpu": 4},
            {"name": "moving", "start_ms": harness.now_ms},
            {"trigger": "go", "wait_ms": 1_000, "cpu": 4},
            {"name": rng.choice("ab"), **half_days(rng.choice([0, 12]))},
        )
        book(harness, **rng.choice(shapes), **fields)
        cancelled = rng.choice([0, *harness.state.reservations.by_id])
        harness.submit(FireTrigger("go"), CancelReservation(cancelled), origin=AGENT)
        book(harness, duration_ms=DAY, **fields)
        pass_days(harness, 1)
    ends = {each.reservation_id: at_ms for at_ms, each in harness.timed_events(ReservationEnded)}
    return most_hours_covered(
        (at_ms, ends.get(each.reservation_id, harness.now_ms))
        for at_ms, each in harness.timed_events(ReservationOpened)
    )


@pytest.mark.parametrize("seed", heavy_after_first(range(campaign(short=2, long=50))))
def test_no_sequence_of_bookings_exceeds_the_limit(seed):
    assert 14 * 24 < greedy_hours(seed) <= 31 * 24


@pytest.mark.heavy
def test_property_fails_without_the_limit():
    assert greedy_hours(0, limited_protection=False) > 31 * 24


@pytest.mark.parametrize("seed", slow_after_first(range(20)))
def test_peak_coverage_equals_a_count_of_hours(seed):
    rng = SeededRandom(seed)
    starts = (rng.choice(range(3_000)) * HOUR for _ in range(30))
    windows = [(each, each + rng.choice(range(169)) * HOUR) for each in starts]
    assert peak_coverage_ms(merge_windows(windows)) == most_hours_covered(windows) * HOUR


def test_history_of_many_windows_is_bounded_and_never_undercounts():
    history = {"gone": [(0, HOUR)]}
    for hour in range(0, 200 * 24, 2):
        record_window(history, "busy", (hour * HOUR, (hour + 1) * HOUR))
    assert list(history) == ["busy"]
    assert len(history["busy"]) == WINDOWS_MAX
    assert 21 * DAY <= peak_coverage_ms(history["busy"]) <= 22 * DAY

"""Cron schedules, time zones and the horizon of a series."""

from datetime import UTC, datetime
from itertools import islice

import pytest

from raftalloc.core.model.events import ReservationMade
from raftalloc.core.model.scheduling.reservation_templates import ReservationNotBooked
from raftalloc.errors import InvalidRequest
from raftalloc.service import cron, series
from raftalloc.values.zones import parse_zone
from tests.core.support.commands import node, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness


def starts(schedule, after, count):
    after_ms = int(datetime.fromisoformat(after + "Z").timestamp()) * 1000
    found = islice(cron.starts_after(schedule, "Europe/Berlin", after_ms), count)
    return [f"{datetime.fromtimestamp(each / 1000, UTC):%d %H:%M}" for each in found]


@pytest.mark.parametrize(
    ("schedule", "after", "expected_utc"),
    [
        ("0 9 * * 1-5", "2027-03-25T12:00", ["26 08:00", "29 07:00"]),
        ("30 2 * * *", "2027-03-27T12:00", ["28 01:00", "29 00:30"]),
        ("0,30 2,3 * * *", "2027-03-27T12:00", ["28 01:00", "28 01:30", "29 00:00"]),
        ("30 2 * * *", "2027-10-30T12:00", ["31 00:30", "01 01:30"]),
        ("30 2 * * *", "2027-10-31T01:10", ["01 01:30"]),
        ("30 * * * *", "2027-03-28T00:00", ["28 00:30", "28 01:30"]),
        ("30 * * * *", "2027-10-31T00:00", ["31 00:30", "31 01:30", "31 02:30"]),
    ],
    ids=["offset", "gap", "gap once", "repeat", "second pass", "hourly gap", "hourly repeat"],
)
def test_schedule_follows_daylight_saving_changes(schedule, after, expected_utc):
    assert starts(schedule, after, len(expected_utc)) == expected_utc


@pytest.mark.parametrize(
    "text",
    [
        "",
        "* * * * * *",
        "61 * * * *",
        "*/0 * * * *",
        "0 0 31 4 *",
        "@reboot",
        "0 0 * * \x1b",
        "² * * * *",
        "1," * 200 + "1 * * * *",
    ],
)
def test_invalid_schedule_is_rejected(text):
    with pytest.raises(InvalidRequest) as caught:
        cron.parse_schedule(text)
    assert caught.value.field == "cron"


@pytest.mark.parametrize("name", ["../../etc/passwd", "localtime", "Berlin", "+02:00"])
def test_unknown_time_zone_is_rejected(name):
    with pytest.raises(InvalidRequest) as caught:
        parse_zone(name)
    assert caught.value.field == "timezone"
    assert name != "Berlin" or "Europe/Berlin" in caught.value.remedy


@pytest.mark.parametrize(
    ("schedule", "gap_ms"),
    [
        ("* * * * *", MINUTE),
        ("0 0,23 1,31 * *", HOUR),
        ("0 0 1 * *", 28 * DAY),
        ("0 9 * * 1-5", DAY),
    ],
)
def test_shortest_gap_between_occurrences_is_found(schedule, gap_ms):
    assert cron.shortest_gap_ms(schedule) == gap_ms


def series_cluster(schedule):
    booking = reserve(cpu=1, start_ms=0, duration_ms=MINUTE, cron=schedule, timezone="UTC")
    cluster = Harness(node("n1", cpu=1), booking)
    extend(cluster)
    return cluster


def extend(cluster):
    cluster.submit(*series.due_extensions(cluster.state, cluster.now_ms))
    assert series.due_extensions(cluster.state, cluster.now_ms) == []


@pytest.mark.parametrize(
    ("schedule", "booked"), [("0 * * * *", 32), ("0 0 * * *", 14), ("0 0 1 1 *", 1)]
)
def test_series_is_booked_up_to_the_horizon(schedule, booked):
    assert len(series_cluster(schedule).values(ReservationMade, "start_ms")) == booked


def test_after_an_outage_a_missed_occurrence_is_reported_and_the_rest_are_booked():
    cluster = series_cluster("0 0 1 * *")
    cluster.now_ms = (31 + 28 + 31) * DAY + 1000
    cluster.submit(*series.due_extensions(cluster.state, cluster.now_ms))
    extend(cluster)
    assert cluster.values(ReservationMade, "end_ms") == [n * DAY + MINUTE for n in (31, 90, 120)]
    assert cluster.values(ReservationNotBooked, "start_ms") == [59 * DAY]

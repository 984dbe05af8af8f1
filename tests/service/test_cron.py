"""Cron schedules, time zones and the horizon of a series."""

import random  # noqa: TID251 - seeded
from datetime import UTC, datetime, timedelta
from itertools import islice, pairwise, takewhile
from zoneinfo import ZoneInfo, available_timezones

import pytest

from raftalloc.core.model.events import ReservationMade
from raftalloc.core.model.scheduling.reservation_templates import ReservationNotBooked
from raftalloc.errors import InvalidRequest
from raftalloc.service import cron, series
from raftalloc.values.zones import parse_zone
from tests.core.support.commands import node, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tests.marks import campaign

JANUARY_2027_MS = 1_798_761_600_000
UNUSUAL_ZONES = ("Pacific/Chatham", "Australia/Lord_Howe", "Antarctica/Troll", "America/Havana")
"""Their clocks change off the hour, by half an hour, by two hours, and at midnight."""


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


def local_time(at_ms, zone):
    return datetime.fromtimestamp(at_ms // 1000, ZoneInfo(zone))


def clock_changes(zone, year):
    """Yield the start of each day of a year in which the zone's offset changes."""
    first_ms = int(datetime(year, 1, 1, tzinfo=UTC).timestamp()) * 1000
    for day_ms, next_ms in pairwise(range(first_ms, first_ms + 366 * DAY, DAY)):
        if local_time(day_ms, zone).utcoffset() != local_time(next_ms, zone).utcoffset():
            yield day_ms


def draw_field(rng, size, usual):
    """Return a field's text and its values."""
    step = rng.choice((2, 3, 6, 10))
    listed = sorted({rng.choice(usual), rng.choice(usual), rng.randrange(size)})
    plain = ",".join(map(str, listed)), listed
    return rng.choice((("*", range(size)), (f"*/{step}", range(0, size, step)), plain, plain))


def walk_minutes(clock, matches, follows_clock):
    """Return the starts among consecutive minutes, which are `(epoch ms, local time)`."""
    if follows_clock:
        return [at_ms for at_ms, local in clock[1:] if matches(local)]
    starts, latest = [], clock[0][1]
    for at_ms, local in clock:
        first_reached = range(1, (local - latest) // timedelta(minutes=1) + 1)
        if any(matches(latest + timedelta(minutes=each)) for each in first_reached):
            starts.append(at_ms)
        latest = max(latest, local)
    return starts


def check_around_change(rng, zone, day_ms):
    minutes_ms = range(day_ms - 6 * HOUR, day_ms + 30 * HOUR, MINUTE)
    clock = [(each, local_time(each, zone).replace(tzinfo=None)) for each in minutes_ms]
    ((change_ms, changed),) = (
        later for earlier, later in pairwise(clock) if later[1] - earlier[1] != timedelta(minutes=1)
    )
    for _ in range(8):
        minute, minutes = draw_field(rng, 60, (0, 15, 30, 45))
        hour, hours = draw_field(rng, 24, [(changed.hour + each) % 24 for each in (-1, 0, 1, 3)])
        weekday = rng.choice(("*", "*", changed.isoweekday()))
        schedule = f"{minute} {hour} * * {weekday}"

        def matches(local, minutes=minutes, hours=hours, weekday=weekday):
            is_day = weekday in ("*", local.isoweekday())
            return is_day and local.hour in hours and local.minute in minutes

        expected = walk_minutes(clock, matches, follows_clock="*" in minute + hour)
        for after_ms in (minutes_ms[0], change_ms + rng.randrange(-2 * HOUR, 2 * HOUR)):
            found = cron.starts_after(schedule, zone, after_ms)
            found = list(takewhile(lambda each: each <= minutes_ms[-1], found))
            assert found == [each for each in expected if each > after_ms], (schedule, zone, day_ms)


@pytest.mark.parametrize("seed", range(campaign(short=1, long=20)))
def test_schedule_equals_a_walk_over_the_minutes_around_each_clock_change(seed):
    rng = random.Random(seed)
    year = 2027 + seed
    by_changes = {}
    for zone in (*UNUSUAL_ZONES, *sorted(available_timezones())):
        changes = tuple(
            (each, local_time(each, zone).utcoffset()) for each in clock_changes(zone, year)
        )
        by_changes.setdefault(changes, zone)
    assert set(UNUSUAL_ZONES) <= set(by_changes.values())
    for changes, zone in by_changes.items():
        for day_ms, _ in changes:
            check_around_change(rng, zone, day_ms)


@pytest.mark.parametrize(
    ("schedule", "zone", "count"),
    [
        ("* 2 * 3 0L", "Europe/Berlin", 0),
        ("*/60 2 * 10 0L", "Europe/Berlin", 2 * 51),
        ("0 0 */28 2 1#5", "UTC", 2),
    ],
    ids=["always skipped", "always repeated", "every 28 years"],
)
def test_search_for_starts_ends(schedule, zone, count):
    assert len(list(cron.starts_after(schedule, zone, JANUARY_2027_MS))) == count


def test_stored_series_is_extended_past_a_clock_change_off_the_hour():
    schedule = {"cron": "*/10 3 * * 0", "timezone": "Pacific/Chatham"}
    booking = reserve(cpu=1, start_ms=JANUARY_2027_MS, duration_ms=MINUTE, **schedule)
    cluster = Harness(node("n1", cpu=1))
    cluster.submit_at(JANUARY_2027_MS, booking)
    extend(cluster)
    (template,) = cluster.state.templates.by_id.values()
    assert len(template.schedule) > series.KNOWN_MAX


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

"""The bounds of days in a time zone."""

from datetime import UTC, datetime

from raftalloc.values.zones import day_start_ms


def test_last_date_of_the_calendar_has_a_start():
    start_ms = day_start_ms("9999-12-31", [("UTC", 0)], field="effective", now_ms=0)
    assert start_ms == datetime(9999, 12, 31, tzinfo=UTC).timestamp() * 1000

"""Time zones, and the bounds of their calendar months and days."""

import difflib
import re
from collections.abc import Sequence
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import cache
from itertools import pairwise
from typing import Final
from zoneinfo import ZoneInfo, available_timezones

from raftalloc.errors import InvalidRequest
from raftalloc.values.text import quote, tidy
from raftalloc.values.times import DAYS_FROM_TODAY, Timestamp, to_epoch_ms

_MONTHS_AGO: Final = {"this": 0, "last": 1}
_MONTH: Final = re.compile(r"([2-9][0-9]{3})[-/](0?[1-9]|1[0-2])")

type BillingZone = Sequence[tuple[str, int]]
"""The zones that a cluster has had, each with the time at which the next replaces it. The last has 0."""
type Zone = str | BillingZone


def parse_zone(name: str) -> str:
    """Return the IANA spelling of a time zone, ignoring case. Raises InvalidRequest."""
    zones = _zones()
    if name.lower() in zones:
        return zones[name.lower()]
    city = "/" + name[:64].lower().replace(" ", "_")
    close = [key for key in zones if key.endswith(city)]
    close = close or difflib.get_close_matches(name[:64].lower(), zones, n=1)
    remedy = f"did you mean {zones[close[0]]}?" if close else "use a name such as Europe/Berlin"
    raise InvalidRequest("timezone", f"{name[:64]!r} is not a known time zone", remedy)


@cache
def _zones() -> dict[str, str]:
    # `localtime` means something else on each replica.
    return {name.lower(): name for name in sorted(available_timezones() - {"localtime"})}


def month_bounds(text: str, zone: Zone, now_ms: int) -> tuple[int, int]:
    """Return the start and end of `2026-11`, `this` or `last`. Raises InvalidRequest."""
    today = _date(now_ms, zone)
    name = tidy(text).lower()
    current = today.year * 12 + today.month - 1
    if name in _MONTHS_AGO:
        number = current - _MONTHS_AGO[name]
    elif match := _MONTH.fullmatch(name):
        number = int(match[1]) * 12 + int(match[2]) - 1
    else:
        remedy = "use a year and month such as 2026-11, or this or last"
        raise InvalidRequest("month", f"{quote(text)} is not a month", remedy)
    if number > current:
        raise InvalidRequest("month", f"{name} has not begun", f"use {today:%Y-%m} or earlier")
    first, following = (date(each // 12, each % 12 + 1, 1) for each in (number, number + 1))
    return midnight_ms(first, zone), midnight_ms(following, zone)


def day_start_ms(day: Timestamp, zone: Zone, *, field: str, now_ms: int | None) -> int:
    """Return the start in a zone of a bare date, such as `2027-02-01` or `today`. Raises InvalidRequest."""
    if (days := DAYS_FROM_TODAY.get(tidy(str(day)).lower())) is not None:
        today = _date(to_epoch_ms("now", field=field, now_ms=now_ms), zone)
        return midnight_ms(today + timedelta(days), zone)
    return max(0, midnight_ms(_date(to_epoch_ms(day, field=field), "UTC"), zone))


def utc_day_start_ms(at_ms: int, zone: Zone) -> int:
    """Return midnight UTC of the date that a time has in a zone."""
    return midnight_ms(_date(at_ms, zone), "UTC")


def month_name(at_ms: int, zone: Zone) -> str:
    """Return the month that contains a time, such as `2026-11`."""
    return f"{_date(at_ms, zone):%Y-%m}"


def list_days(zone: Zone, from_ms: int, until_ms: int) -> dict[int, str]:
    """Return the date, by its start, of the day that contains `from_ms` and later ones before `until_ms`."""
    day = _date(from_ms, zone)
    days = {midnight_ms(day, zone): day.isoformat()}
    while (start_ms := midnight_ms(day := day + timedelta(days=1), zone)) < until_ms:
        days[start_ms] = day.isoformat()
    return days


def _date(at_ms: int, zone: Zone) -> date:
    if isinstance(zone, str):
        return datetime.fromtimestamp(at_ms // 1000, _load(zone)).date()
    day = datetime.fromtimestamp(at_ms // 1000, UTC).date() + timedelta(days=1)
    while at_ms < midnight_ms(day, zone):
        day -= timedelta(days=1)
    return day


def midnight_ms(day: date, zone: Zone) -> int:
    """Return the start of a day. As for budgets, a new zone moves it only if it has come in neither zone."""
    if isinstance(zone, str):
        return int(datetime.combine(day, time(), _load(zone)).timestamp()) * 1000
    start_ms = midnight_ms(day, zone[0][0])
    for (_, changed_ms), (name, _) in pairwise(zone):
        if changed_ms < min(start_ms, moved_ms := midnight_ms(day, name)):
            start_ms = moved_ms
    return start_ms


def _load(zone: str) -> tzinfo:
    return UTC if zone in ("", "UTC") else ZoneInfo(parse_zone(zone))

"""Convert durations and timestamps to and from milliseconds.

Durations may be in Go, Slurm or ISO 8601 syntax: "1h30m", "01:30:00" or "PT1H30M". Timestamps are
in ISO 8601 or relative to now. The cluster clock counts milliseconds since the Unix epoch.
"""

import math
import re
import time
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from typing import Final

from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.errors import InvalidRequest
from raftalloc.values.numbers import parse_number, remove_noise
from raftalloc.values.text import quote, show, tidy

Duration = int | float | Decimal | timedelta | str
Timestamp = datetime | date | str

SECOND_MS: Final = 1000
MINUTE_MS: Final = 60 * SECOND_MS
HOUR_MS: Final = 60 * MINUTE_MS
DAY_MS: Final = 24 * HOUR_MS
MS_PER_UNIT: Final = {
    **dict.fromkeys(("ms", "msec", "millisecond", "milliseconds"), 1),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), SECOND_MS),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), MINUTE_MS),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), HOUR_MS),
    **dict.fromkeys(("d", "day", "days"), DAY_MS),
    **dict.fromkeys(("w", "wk", "week", "weeks"), 7 * DAY_MS),
}

_NUMBER: Final = r"([0-9]+(?:\.[0-9]+|,[0-9]{1,2})?|\.[0-9]+)"
_SIXTIETHS: Final = r"([0-5]?[0-9](?:\.[0-9]+)?)"
_PART: Final = re.compile(rf"{_NUMBER} ?([a-z]+)(?:,? )?")
_POSITIONAL: Final = (
    (
        rf"p(?:{_NUMBER}w)?(?:{_NUMBER}d)?(?:t(?:{_NUMBER}h)?(?:{_NUMBER}m)?(?:{_NUMBER}s)?)?",
        "wdhms",
    ),
    (rf"([0-9]{{1,3}})-([01]?[0-9]|2[0-3])(?::{_SIXTIETHS})?(?::{_SIXTIETHS})?", "dhms"),
    (rf"(?:([0-9]+) days?,? )?([0-9]+):{_SIXTIETHS}:{_SIXTIETHS}", "dhms"),
    (rf"([0-9]+):{_SIXTIETHS}", "ms"),
)
"""The ISO 8601 and Slurm forms, with the unit of each group."""
_MAYBE_MONTHS: Final = re.compile(r"([1-9]|1[0-2]) ?M")
_UNLIMITED_WORDS: Final = ("forever", "unlimited", "inf", "infinite", "infinity")
_DURATION_HINT: Final = (
    "use 250ms, 90s, 5m, 1h30m, 2d, 01:30:00 or PT1H30M; a bare number is seconds"
)

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
DAYS_FROM_TODAY: Final = {"yesterday": -1, "today": 0, "tomorrow": 1}
_DATE_LIKE: Final = re.compile(
    r"20[0-9]{2}(0[1-9]|1[0-2])?|(19|20)[0-9]{6}(T.*)?|[0-9]{4}[-/]?W.*|[0-9]{4}[-/].*|[0-9]{8}[T ][0-9].*"
)
_BARE_DATE: Final = re.compile(r"[0-9]{4}[-/]?([0-9]{2}[-/]?[0-9]{2}|W[0-9]{2}([-/]?[1-7])?)")
_UNIX_TIME: Final = re.compile(r"@?(1[0-9]{9}|[3-9][0-9]{9}|2[1-9][0-9]{8})(?:\.?([0-9]{3}))?")
"""Seconds or milliseconds. Excludes 20..., which could be a date and an hour."""
_NAMED_ZONE: Final = re.compile(
    r"(.*[0-9]) ?(z|utc|gmt|local|[a-z_]+/[a-z0-9_/+-]+)", re.IGNORECASE
)
_TIME_HINT: Final = "use 2026-12-01, 2026-12-01T09:00:00Z, now, +10m (from now) or -10m (ago)"


def to_duration_ms(value: Duration | None, *, field: str) -> int:
    """Convert a duration of at most ten years to milliseconds, rounding up. None is 0."""
    if value is None:
        return 0
    exact = value * SECOND_MS if type(value) is int else remove_noise(exact_ms(value, field=field))
    if exact < 0:
        raise InvalidRequest(field, f"{show(value)} is negative", "use a duration of 0 or more")
    if exact > DURATION_MS_MAX:
        raise InvalidRequest(field, f"{show(value)} is too long", "the maximum is ten years")
    return math.ceil(exact)


def to_wait_ms(value: Duration | None, *, field: str) -> int:
    """Convert a time in the queue. True, infinity and "forever" give the longest possible one."""
    is_word = isinstance(value, str) and tidy(value).lower() in _UNLIMITED_WORDS
    if is_word or value is True or value in (math.inf, timedelta.max):
        return DURATION_MS_MAX
    return 0 if value is False else to_duration_ms(value, field=field)


def is_endless_wait(wait_ms: int) -> bool:
    """Return whether a wait is what remains of the longest possible one."""
    return wait_ms > DURATION_MS_MAX * 9 // 10


def to_seconds(value: Duration, *, field: str) -> float:
    """Convert a duration to seconds, for timeouts and intervals."""
    return to_duration_ms(value, field=field) / SECOND_MS


def exact_ms(value: Duration, *, field: str) -> Fraction:
    """Return a duration in milliseconds, without rounding or range checks."""
    if isinstance(value, timedelta):
        return Fraction(value // timedelta(microseconds=1), 1000)
    if isinstance(value, str):
        if months := _MAYBE_MONTHS.fullmatch(tidy(value)):
            remedy = f"use {months[1]}m or {int(months[1]) * 30}d"
            raise InvalidRequest(field, f"{quote(value)} could be minutes or months", remedy)
        if parts := _split_duration(tidy(value).lower()):
            lengths = (
                parse_number(count, field=field) * MS_PER_UNIT[unit] for count, unit in parts
            )
            return sum(lengths, Fraction(0))
    try:
        return parse_number(value, field=field) * SECOND_MS
    except InvalidRequest:
        problem = f"{quote(value)} is not a valid duration"
        raise InvalidRequest(field, problem, _DURATION_HINT) from None


def _split_duration(text: str) -> list[tuple[str, str]]:
    """Return the (count, unit) pairs of a duration, or [] if it has no units or is invalid."""
    for pattern, units in _POSITIONAL:
        if match := re.fullmatch(pattern, text):
            return [pair for pair in zip(match.groups(), units, strict=True) if pair[0]]
    parts = _PART.findall(text)
    valid = not _PART.sub("", text) and all(unit in MS_PER_UNIT for _, unit in parts)
    return parts if valid else []


def to_period_ms(text: str, *, field: str) -> int:
    """Parse what follows the slash of a rate: a unit such as "hour" or a duration such as "5m"."""
    period = tidy(text).lower()
    if period in MS_PER_UNIT:
        return MS_PER_UNIT[period]
    if not _split_duration(period):
        remedy = "use s, min, hour, day or a duration such as 5m"
        raise InvalidRequest(field, f"{quote(text)} is not a valid duration", remedy)
    return to_duration_ms(text, field=field)


def to_epoch_ms(
    value: Timestamp, *, field: str, now_ms: int | None = None, past: bool = False
) -> int:
    """Convert a timestamp to epoch milliseconds.

    Text without a zone is UTC, so that a script means the same on every machine. A naive `datetime`
    is local time, as everywhere in Python. Relative times count from `now_ms`, by default this
    machine's clock. An unsigned duration counts backwards if `past` is set.
    """
    if not isinstance(value, (str, date)):
        raise InvalidRequest(field, f"{type(value).__name__} is not a valid timestamp", _TIME_HINT)
    try:
        if isinstance(value, str) and is_relative_time(value):
            now_ms = time.time_ns() // 10**6 if now_ms is None else now_ms
            return _parse_relative(tidy(value), field, now_ms, past)
        moment = value if isinstance(value, datetime) else _parse_absolute(tidy(str(value)))
        epoch_ms = (moment.astimezone(UTC) - _EPOCH) // timedelta(milliseconds=1)
    except ValueError, KeyError, OSError, OverflowError:
        raise InvalidRequest(field, f"{quote(value)} is not a valid time", _TIME_HINT) from None
    if epoch_ms < 0:
        raise InvalidRequest(field, f"{moment.isoformat()} is before 1970", _TIME_HINT)
    return epoch_ms


def is_bare_date(value: object) -> bool:
    """Return whether a timestamp names a day, without a time or a zone."""
    if isinstance(value, str):
        return tidy(value).lower() in DAYS_FROM_TODAY or bool(_BARE_DATE.fullmatch(tidy(value)))
    return isinstance(value, date) and not isinstance(value, datetime)


def is_relative_time(text: str) -> bool:
    """Return whether parsing the timestamp requires the current time."""
    text = tidy(text)
    return not (_DATE_LIKE.fullmatch(text) or _UNIX_TIME.fullmatch(text))


def _parse_relative(text: str, field: str, now_ms: int, past: bool) -> int:
    if text.lower() == "now":
        return now_ms
    if text.lower() in DAYS_FROM_TODAY:
        return max(0, now_ms // DAY_MS + DAYS_FROM_TODAY[text.lower()]) * DAY_MS
    if match := re.fullmatch(r"(?:now ?)?-(.+)|(.+) ago", text, re.IGNORECASE):
        text = match[1] or match[2]
        past = True
    elif match := re.fullmatch(r"(?:(?:now ?)?\+|in )(.+)", text, re.IGNORECASE):
        text = match[1]
        past = False
    elif ":" in text or "-" in text or (text.isdecimal() and not past):
        raise ValueError("a time of day or a partial date must not be read as a duration")
    try:
        exact_ms(text, field=field)
    except InvalidRequest as error:
        raise ValueError(error.problem) from None
    offset_ms = to_duration_ms(text, field=field)
    return max(0, now_ms - offset_ms) if past else now_ms + offset_ms


def _parse_absolute(text: str) -> datetime:
    if unix := _UNIX_TIME.fullmatch(text):
        return _EPOCH + timedelta(seconds=int(unix[1]), milliseconds=int(unix[2] or 0))
    zone: tzinfo | None = UTC
    if named := _NAMED_ZONE.fullmatch(text):
        text, name = named.groups()
        if "/" in name:
            from zoneinfo import ZoneInfo  # Deferred: it is slow to import.

            zone = ZoneInfo(name)
        elif name.lower() == "local":
            zone = None
    text = re.sub(r"(?<=[ T])(?=[0-9]:)", "0", text.replace("/", "-"))
    if re.match(r"[0-9]{4}-?[0-9]{2}-?[0-9]{2} ?[+-]", text):
        raise ValueError("fromisoformat would read an offset after a date as the time of day")
    moment = datetime.fromisoformat(re.sub(r" (?=[+-])", "", text))
    return moment if moment.tzinfo else moment.replace(tzinfo=zone)


def parse_index_or_time(at: int | Timestamp | None, *, field: str) -> tuple[int, int]:
    """Return `(at_index, at_time_ms)` for a log index or timestamp; (0, 0) means now."""
    if at is None:
        return 0, 0
    if isinstance(at, int):
        if not 0 < at < 1 << 63 or isinstance(at, bool):
            raise InvalidRequest(
                field, f"{show(at)} is not a valid log index", "use a 64-bit integer greater than 0"
            )
        return at, 0
    return 0, to_epoch_ms(at, field=field, past=True)


def to_datetime(ms: int) -> datetime | None:
    """Convert epoch milliseconds to a UTC datetime, or None for 0 (unset)."""
    return _EPOCH + timedelta(milliseconds=ms) if ms else None


@lru_cache(maxsize=16)
def iso_time(at_ms: int) -> str:
    """Format Unix milliseconds as an ISO 8601 time in UTC."""
    return f"{datetime.fromtimestamp(at_ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}.{at_ms % 1000:03d}Z"


def format_duration(duration_ms: int) -> str:
    """Format a duration in at most two units (`1h 5m`, `2.5s`, `350ms`), or a dash for 0."""
    if not duration_ms:
        return "-"
    if duration_ms < 0:
        return f"-{format_duration(-duration_ms)}"
    if duration_ms < 1000:
        return f"{duration_ms}ms"
    if duration_ms < 60_000:
        return f"{duration_ms / 1000:.1f}".removesuffix(".0") + "s"
    parts = []
    for unit in "dhms":
        count, duration_ms = divmod(duration_ms, MS_PER_UNIT[unit])
        if count:
            parts.append(f"{count}{unit}")
    return " ".join(parts[:2])


def format_exact_duration(duration_ms: int) -> str:
    """Format a duration in its largest whole unit, so that it parses to the same value."""
    unit = next((each for each in "dhms" if duration_ms % MS_PER_UNIT[each] == 0), "ms")
    return f"{duration_ms // MS_PER_UNIT[unit]}{unit}" if duration_ms else "0s"


def format_exact_time(epoch_ms: int) -> str:
    """Format a time in ISO 8601, so that it parses to the same value."""
    return (_EPOCH + timedelta(milliseconds=epoch_ms)).isoformat().replace("+00:00", "Z")


def to_fixed_epoch_ms(text: str, *, field: str) -> int:
    """Parse a time in a file. A relative one would mean something else on each reading."""
    if is_relative_time(text):
        remedy = "use a date such as 2027-02-01 or 2027-02-01T09:00:00Z"
        raise InvalidRequest(field, f"{quote(text)} is not a fixed time", remedy)
    return to_epoch_ms(text, field=field)

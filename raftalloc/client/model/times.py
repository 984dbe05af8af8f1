"""Convert durations and timestamps to and from milliseconds.

A duration is a number of seconds, a `timedelta` or a string such as "90s", "30m", "24h" or "7d". A
timestamp is a timezone-aware `datetime` or ISO 8601 string ("2026-12-01T09:00:00Z"). The cluster
clock counts milliseconds since the Unix epoch.
"""

from __future__ import annotations

import numbers
import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Final

from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.errors import InvalidRequest

Duration = int | float | Decimal | timedelta | str
Timestamp = datetime | str

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_DURATION_PATTERN: Final = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,3})?)(ms|s|m|h|d|w)")
_MS_PER_UNIT: Final = {
    "ms": 1,
    "s": 1000,
    "m": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
    "w": 7 * 86_400_000,
}


def to_duration_ms(value: Duration | None, *, field: str) -> int:
    """Convert a duration to milliseconds, treating None as 0.

    Raises `InvalidRequest` unless it is a whole number of milliseconds from 0 to ten years.
    """
    if value is None:
        return 0
    exact = _exact_ms(value, field)
    if exact < 0:
        raise InvalidRequest(field, f"{value!s:.40} is negative", "use a duration of 0 or more")
    if exact > DURATION_MS_MAX:
        raise InvalidRequest(field, f"{value!s:.40} is too long", "the maximum is ten years")
    if exact.denominator != 1:
        raise InvalidRequest(
            field,
            f"{value!s:.40} is not a whole number of milliseconds",
            "use seconds with at most three decimal places",
        )
    return exact.numerator


def to_epoch_ms(value: Timestamp, *, field: str) -> int:
    """Truncate a timestamp to epoch milliseconds, or raise `InvalidRequest`."""
    remedy = 'use a string such as "2026-12-01T09:00:00Z", or a datetime with a time zone'
    if isinstance(value, str):
        try:
            timestamp = datetime.fromisoformat(value)
        except ValueError:
            raise InvalidRequest(
                field, f"{value[:40]!r} is not a valid ISO 8601 time", remedy
            ) from None
    elif isinstance(value, datetime):
        timestamp = value
    else:
        raise InvalidRequest(field, f"{type(value).__name__} is not a valid timestamp", remedy)
    if timestamp.tzinfo is None:
        raise InvalidRequest(field, f"{timestamp.isoformat()} has no time zone", remedy)
    epoch_ms = (timestamp - _EPOCH) // timedelta(milliseconds=1)
    if epoch_ms < 0:
        raise InvalidRequest(field, f"{timestamp.isoformat()} is before 1970", remedy)
    return epoch_ms


def parse_index_or_time(at: int | Timestamp | None, *, field: str) -> tuple[int, int]:
    """Return `(at_index, at_time_ms)` for a log index or timestamp; (0, 0) means now."""
    if at is None:
        return 0, 0
    if isinstance(at, int):
        if at <= 0 or isinstance(at, bool):
            raise InvalidRequest(
                field, f"{at} is not a valid log index", "use an integer greater than 0"
            )
        return at, 0
    return 0, to_epoch_ms(at, field=field)


def to_datetime(ms: int) -> datetime | None:
    """Convert epoch milliseconds to a UTC datetime, or None for 0 (unset)."""
    return _EPOCH + timedelta(milliseconds=ms) if ms else None


def _exact_ms(value: Duration, field: str) -> Fraction:
    """Return a duration in milliseconds, without rounding."""
    remedy = 'use seconds (3600), a timedelta or a string such as "24h"'
    if isinstance(value, timedelta):
        return Fraction(value // timedelta(microseconds=1), 1000)
    if isinstance(value, str):
        match = _DURATION_PATTERN.fullmatch(value)
        if match is None:
            raise InvalidRequest(field, f"{value[:40]!r} is not a valid duration", remedy)
        return Fraction(match[1]) * _MS_PER_UNIT[match[2]]
    if isinstance(value, bool) or not isinstance(value, (numbers.Real, Decimal)):
        raise InvalidRequest(field, f"{type(value).__name__} is not a valid duration", remedy)
    if isinstance(value, numbers.Rational):
        return Fraction(int(value.numerator), int(value.denominator)) * 1000
    seconds = Decimal(str(value))
    if not seconds.is_finite() or (seconds and not -20 <= seconds.adjusted() <= 20):
        raise InvalidRequest(field, f"{value!s:.40} is not a valid duration", remedy)
    return Fraction(seconds) * 1000

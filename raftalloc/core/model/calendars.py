"""Calendar period boundaries in integer arithmetic. Times are UTC; weeks start on Monday."""

from __future__ import annotations

from typing import Final

DAILY: Final = 1
WEEKLY: Final = 2
MONTHLY: Final = 3
PERIOD_NAMES: Final = {DAILY: "daily", WEEKLY: "weekly", MONTHLY: "monthly"}
DAY_MS: Final = 86_400_000
_MONDAY: Final = 3
"""The Unix epoch was a Thursday, three days after a Monday."""
_MARCH_0000: Final = 719_468
"""Days from 0000-03-01 to 1970-01-01."""
_DAYS_IN_400_YEARS: Final = 146_097


def next_start(period: int, at_ms: int) -> int:
    """Return the start of the period after the one containing `at_ms`, in epoch ms."""
    day = at_ms // DAY_MS
    match period:
        case 1:
            then = day + 1
        case 2:
            then = day + 7 - (day + _MONDAY) % 7
        case _:
            year, month = _month_of(day)
            then = _first_day(year + month // 12, month % 12 + 1)
    return then * DAY_MS


def _month_of(day: int) -> tuple[int, int]:
    """Convert days since the epoch to (year, month), with months numbered from 1.

    The calculation starts years in March so that leap days come last.
    """
    era, of_era = divmod(day + _MARCH_0000, _DAYS_IN_400_YEARS)
    year = (of_era - of_era // 1460 + of_era // 36_524 - of_era // 146_096) // 365
    of_year = of_era - (365 * year + year // 4 - year // 100)
    month = (5 * of_year + 2) // 153  # 0 is March
    return 400 * era + year + (month >= 10), (month + 2) % 12 + 1


def _first_day(year: int, month: int) -> int:
    """Return the first day of a month, in days since the epoch."""
    year -= month <= 2
    days = 365 * year + year // 4 - year // 100 + year // 400
    return days + (153 * ((month + 9) % 12) + 2) // 5 - _MARCH_0000

"""Calendar period boundaries in integer arithmetic. Times are UTC; weeks start on Monday."""

from typing import Final

DAILY: Final = 1
WEEKLY: Final = 2
MONTHLY: Final = 3
PERIOD_NAMES: Final = {DAILY: "daily", WEEKLY: "weekly", MONTHLY: "monthly"}
DAY_MS: Final = 86_400_000
OFFSET_WARNING_MS: Final = 30_000
"""The difference between two clocks from which operators are warned."""
_EPOCH_WEEKDAY: Final = 3
"""The Unix epoch was a Thursday, three days after a Monday."""
_MARCH_0000: Final = 719_468
"""Days from 0000-03-01 to 1970-01-01."""
_DAYS_IN_400_YEARS: Final = 146_097


def next_period_start(period: int, at_ms: int) -> int:
    """Return the start of the period after the one containing `at_ms`, in epoch ms."""
    day = at_ms // DAY_MS
    match period:
        case 1:
            start_day = day + 1
        case 2:
            start_day = day + 7 - (day + _EPOCH_WEEKDAY) % 7
        case _:
            year, month = _year_and_month(day)
            start_day = _first_day(year + month // 12, month % 12 + 1)
    return start_day * DAY_MS


def format_utc(at_ms: int) -> str:
    """Format epoch ms in ISO 8601, with a fraction only if there is one."""
    day, rest_ms = divmod(at_ms, DAY_MS)
    year, month = _year_and_month(day)
    seconds, millis = divmod(rest_ms, 1000)
    date = f"{year:04}-{month:02}-{day - _first_day(year, month) + 1:02}"
    time = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    return f"{date}T{time}.{millis:03}Z" if millis else f"{date}T{time}Z"


def _year_and_month(day: int) -> tuple[int, int]:
    """Convert days since the epoch to (year, month), with months numbered from 1.

    The calculation starts years in March so that leap days come last.
    """
    era, day_of_era = divmod(day + _MARCH_0000, _DAYS_IN_400_YEARS)
    year = (day_of_era - day_of_era // 1460 + day_of_era // 36_524 - day_of_era // 146_096) // 365
    day_of_year = day_of_era - (365 * year + year // 4 - year // 100)
    month = (5 * day_of_year + 2) // 153  # 0 is March
    return 400 * era + year + (month >= 10), (month + 2) % 12 + 1


def _first_day(year: int, month: int) -> int:
    """Return the first day of a month, in days since the epoch."""
    year -= month <= 2
    days = 365 * year + year // 4 - year // 100 + year // 400
    return days + (153 * ((month + 9) % 12) + 2) // 5 - _MARCH_0000

"""Periods of budgets: the calendar's days, weeks (from Monday) and months in UTC, rolling ones; and amounts in time.

The unit is one canonical unit for one second (UNIT-SECOND). People say `100h` for a hundred unit-hours; of kinds that
are rates they count what comes of a rate in time: requests of api_quota, queries of query_capacity.
"""

from __future__ import annotations

from typing import Final

from raftalloc.core.model.calendars import DAILY, DAY_MS, MONTHLY, WEEKLY, next_start
from raftalloc.core.model.quantities import base_of, scale_of

DAY: Final = DAILY
WEEK: Final = WEEKLY
MONTH: Final = MONTHLY
ROLLING: Final = 4
PERIOD_NAMES: Final = {DAY: "day", WEEK: "week", MONTH: "month", ROLLING: "rolling"}

_WEEK_MS: Final = 7 * DAY_MS
_MONTH_MS_MAX: Final = 31 * DAY_MS
STEPS: Final = 24
"""In which a rolling period goes on."""
ROLLING_MS_MIN: Final = 60_000
ROLLING_MS_MAX: Final = 366 * DAY_MS

ALL: Final = 1000
"""Thousandths: the whole of a budget."""
WARNINGS: Final = (800, 950)
"""Thousandths of a budget at which that is told, where nothing else is said."""
AMOUNT_S_MAX: Final = 1 << 60
"""Of one budget, in unit-seconds."""

HOUR_S: Final = 3600
_COUNTED: Final = {"api_quota": (60, "requests"), "query_capacity": (1, "queries")}
"""Kinds that are rates: the seconds a unit of the rate takes for one, and what is counted."""


def end_after(period: int, length_ms: int, at_ms: int) -> int:
    """When the period (of a rolling one: the step) ends that a moment lies in."""
    if period != ROLLING:
        return next_start(period, at_ms)
    return at_ms + step_ms(length_ms)


def step_ms(length_ms: int) -> int:
    """Of a rolling period; rounded up, so that STEPS of them are no less than it."""
    return -(-length_ms // STEPS)


def longest_ms(period: int, length_ms: int) -> int:
    """How long such a period may be."""
    return {DAY: DAY_MS, WEEK: _WEEK_MS, MONTH: _MONTH_MS_MAX}.get(period, length_ms)


def measure_of(kind: str) -> tuple[int, str]:
    """(unit-seconds of one, what it is): an hour of a unit, or one request of a rate."""
    seconds, counted = _COUNTED.get(base_of(kind), (HOUR_S, ""))
    return seconds * scale_of(kind), counted


def text_of_time(kind: str, unit_s: int) -> str:
    """Unit-seconds for people, cut to thousandths: `1.5h`, `60000`."""
    one, counted = measure_of(kind)
    sign, magnitude = ("-", -unit_s) if unit_s < 0 else ("", unit_s)
    whole, rest = divmod(magnitude * 1000 // one, 1000)
    digits = f".{rest:03}".rstrip("0") if rest else ""
    return f"{sign}{whole}{digits}{'' if counted else 'h'}"


def name_of(period: int, length_ms: int) -> str:
    """`month`, or the length of a rolling period in its largest whole unit: `5h`."""
    if period != ROLLING:
        return PERIOD_NAMES[period]
    for unit, letter in ((DAY_MS, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")):
        if length_ms % unit == 0:
            return f"{length_ms // unit}{letter}"
    return f"{length_ms}ms"

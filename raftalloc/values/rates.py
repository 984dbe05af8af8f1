"""Parse and format rates such as "600/min", "10/s", "1000/hour", "10000/day" and "100/5m"."""

import re
from dataclasses import dataclass
from fractions import Fraction
from typing import Final

from raftalloc.errors import InvalidRequest
from raftalloc.values.numbers import is_ambiguous, parse_number, split_unit, to_plain
from raftalloc.values.text import quote, tidy
from raftalloc.values.times import DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS, to_period_ms
from raftalloc.values.units import MULTIPLIERS

COUNT_MAX: Final = 10**12
PERIOD_MS_MIN: Final = SECOND_MS
PERIOD_MS_MAX: Final = DAY_MS

PER: Final = re.compile(r"/| per ", re.IGNORECASE)

_UNITS: Final = (
    (DAY_MS, "day", "d"),
    (HOUR_MS, "hour", "h"),
    (MINUTE_MS, "min", "m"),
    (SECOND_MS, "s", "s"),
    (1, "ms", "ms"),
)
"""Length of each unit, its name, and its symbol after a number."""
_NOUN: Final = re.compile(r" ?(requests?|req|r|queries|calls|tokens) ?$", re.IGNORECASE)
_EXAMPLES: Final = 'use a count and a period, such as "600/min", "10/s", "10000/day" or "100/5m"'
_PERIODS: Final = "use a period from a second to a day: s, min, hour, day or a multiple such as 5m"


@dataclass(frozen=True, slots=True)
class Rate:
    """`count` units per `period_ms`. `str(rate)` is in the syntax of `parse_rate`."""

    count: int
    period_ms: int

    def __str__(self) -> str:
        unit_ms, name, symbol = next(unit for unit in _UNITS if self.period_ms % unit[0] == 0)
        multiple = self.period_ms // unit_ms
        return f"{self.count}/{name if multiple == 1 else f'{multiple}{symbol}'}"


def parse_rate(text: object, *, field: str) -> Rate:
    """Parse a positive whole count per period, or raise `InvalidRequest` for `field`."""
    try:
        amount, period = PER.split(tidy(text) if isinstance(text, str) else "")
        count = parse_count(amount, field=field)
    except InvalidRequest, ValueError:
        raise InvalidRequest(field, f"{quote(text)} is not a valid rate", _EXAMPLES) from None
    if count.denominator != 1 or ("." in amount and is_ambiguous(_NOUN.sub("", amount).strip())):
        remedy = 'use a whole number and a longer period, such as "30/min" for 0.5 per second'
        raise InvalidRequest(field, f"{quote(text)} has a fractional count", remedy)
    if not 1 <= count <= COUNT_MAX:
        remedy = f"use a count from 1 to {COUNT_MAX}"
        raise InvalidRequest(field, f"{quote(text)} is out of range", remedy)
    try:
        period_ms = to_period_ms(period, field=field)
    except InvalidRequest:
        period_ms = 0
    if not PERIOD_MS_MIN <= period_ms <= PERIOD_MS_MAX:
        raise InvalidRequest(field, f"{quote(text)} has an unsupported period", _PERIODS)
    return Rate(int(count), period_ms)


def parse_count(text: str, *, field: str) -> Fraction:
    """Parse a number of requests or tokens, such as "600", "1,000" or "1.5M"."""
    number, suffix = split_unit(_NOUN.sub("", tidy(text)).strip())
    if suffix not in MULTIPLIERS:
        raise InvalidRequest(field, f"{quote(text)} is not a valid count", "use 600, 10k or 1.5M")
    # A plain count is whole, so the comma in 1,000 separates thousands.
    return (
        parse_number(number if suffix else to_plain(number, "."), field=field) * MULTIPLIERS[suffix]
    )

"""Parse and format rates such as "600/min", "10/s", "1000/hour", "10000/day" and "100/5m"."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from raftalloc.errors import InvalidRequest

COUNT_MAX: Final = 10**12
PERIOD_MS_MIN: Final = 1000
PERIOD_MS_MAX: Final = 86_400_000

_UNITS: Final = (
    (86_400_000, "day", ("d", "day", "days")),
    (3_600_000, "hour", ("h", "hr", "hour", "hours")),
    (60_000, "min", ("m", "min", "minute", "minutes")),
    (1000, "s", ("s", "sec", "second", "seconds")),
    (1, "ms", ("ms",)),
)
"""Length, display name and accepted spellings of each unit. The first spelling follows a number."""
_MS_PER_UNIT: Final = {name: ms for ms, _, spellings in _UNITS for name in spellings}
_RATE: Final = re.compile(r"(-?[0-9]{1,20}(?:\.[0-9]{1,20})?) ?/ ?([0-9]{0,9}) ?([a-z]{1,20})")
_EXAMPLES: Final = 'use a count and a period, such as "600/min", "10/s", "10000/day" or "100/5m"'
_PERIODS: Final = "use a period from a second to a day: s, min, hour, day or a multiple such as 5m"


@dataclass(frozen=True, slots=True)
class Rate:
    """`count` units per `period_ms`. `str(rate)` is in the syntax of `parse_rate`."""

    count: int
    period_ms: int

    def __str__(self) -> str:
        unit_ms, name, spellings = next(unit for unit in _UNITS if self.period_ms % unit[0] == 0)
        multiple = self.period_ms // unit_ms
        return f"{self.count}/{name if multiple == 1 else f'{multiple}{spellings[0]}'}"


def parse_rate(text: object, *, field: str) -> Rate:
    """Parse a positive whole count per period, or raise `InvalidRequest` for `field`."""
    match = _RATE.fullmatch(text.strip()) if isinstance(text, str) else None
    if match is None:
        raise InvalidRequest(field, f"{text!r:.40} is not a valid rate", _EXAMPLES)
    count, multiple, unit = match.groups()
    if "." in count:
        remedy = 'use a whole number and a longer period, such as "30/min" for 0.5 per second'
        raise InvalidRequest(field, f"{text!r:.40} has a fractional count", remedy)
    if not 1 <= int(count) <= COUNT_MAX:
        remedy = f"use a count from 1 to {COUNT_MAX}"
        raise InvalidRequest(field, f"{text!r:.40} is out of range", remedy)
    period_ms = int(multiple or 1) * _MS_PER_UNIT.get(unit, 0)
    if not PERIOD_MS_MIN <= period_ms <= PERIOD_MS_MAX:
        raise InvalidRequest(field, f"{text!r:.40} has an unsupported period", _PERIODS)
    return Rate(int(count), period_ms)

"""Choose billing zones that give a period a day that is not 24 hours long."""

from datetime import datetime
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

_CANDIDATES: Final = (
    "Europe/Berlin",
    "America/New_York",
    "Australia/Sydney",
    "America/Santiago",
    "Africa/Cairo",
)


class BillingZones(NamedTuple):
    """The zone of the first day, and that of the last."""

    first: str
    last: str


def choose_zones(from_ms: int, until_ms: int) -> BillingZones:
    """Return a zone whose clocks change in the period.

    For weeks around each solstice there is none. The company then moves its billing by one zone to
    the east, which also gives it a day of 23 hours.
    """
    for name in _CANDIDATES:
        first, last = (
            datetime.fromtimestamp(ms / 1000, ZoneInfo(name)).utcoffset()
            for ms in (from_ms, until_ms)
        )
        if first != last:
            return BillingZones(name, name)
    return BillingZones("Europe/London", "Europe/Berlin")

"""Bring the offsets of the billing time zone into the log, so that budgets renew in that zone."""

from bisect import bisect_left
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, Final
from zoneinfo import ZoneInfo

from raftalloc.core.model.accounting.price_history import zone_at
from raftalloc.core.model.quotas.billing_calendar import SetCalendar, Zone
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.core.state.root import State

logger = get_logger(__name__)

YEAR_MS: Final = 365 * DAY_MS
YEARS_AHEAD: Final = 5
"""The log has the clock changes of at least this many years. They are topped up once a year."""
_DAY_SECONDS: Final = DAY_MS // 1000


def due_calendars(state: State, now_ms: int) -> list[SetCalendar]:
    """Return the command that brings the budgets' calendar up to date, if it is not."""
    if not state.rules.zoned_budgets or state.recovery.paused_index:
        return []
    name = zone_at(state.prices, now_ms)
    calendar = state.budgets.calendar
    zone = resolve(name, now_ms // YEAR_MS) if name else Zone()
    if zone is None:
        zone = calendar.zone
    if zone == calendar.zone and not calendar.is_outdated(now_ms):
        return []
    return [SetCalendar(name, zone.changes_ms, zone.offsets_ms)]


@lru_cache(16)
def resolve(name: str, year: int) -> Zone | None:
    """Return a zone's offsets around a year since the epoch, or None if this host lacks the zone."""
    try:
        rules = ZoneInfo(name)
    except LookupError:  # An earlier leader had a newer time zone database.
        logger.error("cannot renew budgets in the billing time zone", unknown_timezone=name)  # noqa: TRY400
        return None

    def offset_ms(second: int) -> int:
        offset = datetime.fromtimestamp(second, rules).utcoffset() or timedelta()
        return offset // timedelta(milliseconds=1)

    first, last = (max(0, year + each) * YEAR_MS // 1000 for each in (-1, 1 + YEARS_AHEAD))
    changes_ms: list[int] = []
    offsets_ms = [offset_ms(first)]
    for start, end in pairwise(range(first, last + 1, _DAY_SECONDS)):
        if (offset := offset_ms(end)) != offsets_ms[-1]:
            seconds = range(start, end + 1)
            position = bisect_left(seconds, True, key=lambda at: offset_ms(at) != offsets_ms[-1])
            changes_ms.append(seconds[position] * 1000)
            offsets_ms.append(offset)
    return Zone(tuple(changes_ms), tuple(offsets_ms))

"""Evaluate cron schedules with cronsim, which follows Debian cron.

A schedule with a fixed hour and minute fires once a day across daylight-saving changes: at the end
of a gap that swallows its time, and in the first pass of a repeated hour. One whose hour or minute
starts with `*` follows the clock: it skips the gap and fires in both passes.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, tzinfo
from itertools import islice, pairwise, takewhile
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from raftalloc.core import work
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.errors import InvalidRequest

LENGTH_MAX: Final = 200
_MACROS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_REMEDY: Final = 'give minute, hour, day of month, month and weekday, such as "0 9 * * 1-5"'
_SAMPLE_MS: Final = 5 * 366 * DAY_MS
_SAMPLE_MAX: Final = 1_500
"""Occurrences searched for the shortest gap: more than a day holds."""


def parse_schedule(text: str) -> str:
    """Return a schedule as five fields. Raises InvalidRequest."""
    schedule = _MACROS.get(text.strip().lower(), " ".join(text.split()))
    if len(schedule) > LENGTH_MAX or not (schedule.isascii() and schedule.isprintable()):
        problem = f"must be at most {LENGTH_MAX} printable ASCII characters"
        raise InvalidRequest("cron", problem, _REMEDY)
    if len(schedule.split()) != 5:
        raise InvalidRequest("cron", f"has {len(schedule.split())} fields, not 5", _REMEDY)
    try:
        fires = next(starts_after(schedule, "UTC", 0), None) is not None
    except CronSimError as error:
        problem = f"{schedule!r} is not valid or never fires: {str(error).lower()}"
        raise InvalidRequest("cron", problem, _REMEDY) from error
    if not fires:
        raise InvalidRequest("cron", f"{schedule!r} never fires", "use a date that exists")
    return schedule


def starts_after(schedule: str, zone: str, after_ms: int) -> Iterator[int]:
    """Yield a schedule's times after `after_ms`, in strictly ascending epoch ms."""
    timezone: tzinfo = UTC if zone == "UTC" else ZoneInfo(zone)
    for moment in CronSim(schedule, datetime.fromtimestamp(after_ms // 1000, timezone)):
        work.spend(50)
        start_ms = int(moment.timestamp()) * 1000
        if start_ms > after_ms:  # The first pass of a repeated hour may be over.
            after_ms = start_ms
            yield start_ms


def shortest_gap_ms(schedule: str) -> int:
    """Return the least time between two occurrences, ignoring daylight saving."""
    starts = islice(starts_after(schedule, "UTC", 0), _SAMPLE_MAX)
    sample = takewhile(lambda start_ms: start_ms < _SAMPLE_MS, starts)
    return min((later - earlier for earlier, later in pairwise(sample)), default=_SAMPLE_MS)

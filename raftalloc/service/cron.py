"""Evaluate cron schedules with cronsim, which follows Debian cron.

A schedule with a fixed hour and minute fires once a day across daylight-saving changes: at the end
of a gap that swallows its time, and in the first pass of a repeated hour. One whose hour or minute
starts with `*` follows the clock: it skips the gap and fires in both passes.
"""

from collections import deque
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import filterfalse, islice, pairwise, takewhile
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from raftalloc.core import work
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.errors import InvalidRequest

LENGTH_MAX: Final = 200
SEARCH_YEARS: Final = 50
"""Any day that a schedule can name recurs within 40 years."""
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


def check_fires(schedule: str, zone: str, after_ms: int) -> None:
    """Raise InvalidRequest if clock changes skip every time of a valid schedule."""
    if next(starts_after(schedule, zone, after_ms), None) is None:
        problem = f"{schedule!r} never fires in {zone}, whose clock changes skip those times"
        raise InvalidRequest("cron", problem, "use another hour")


def starts_after(schedule: str, zone: str, after_ms: int) -> Iterator[int]:
    """Yield a schedule's times in the `SEARCH_YEARS` after `after_ms`, in strictly ascending epoch ms."""
    timezone: tzinfo = UTC if zone == "UTC" else ZoneInfo(zone)
    after = datetime.fromtimestamp(after_ms // 1000, timezone)
    minute, hour, *_ = schedule.split()
    follows_clock = minute.startswith("*") or hour.startswith("*")
    resolve = _every_pass if follows_clock else _first_pass
    for start_ms in resolve(_local_times(schedule, after)):
        if start_ms > after_ms:
            after_ms = start_ms
            yield start_ms


def _local_times(schedule: str, after: datetime) -> Iterator[datetime]:
    """Yield the matching local times, including those that a clock change skips.

    cronsim gets no time zone: it assumes changes of whole hours on the hour, and can loop on others.
    """
    # The earlier times of a repeated hour may have a second pass to come.
    repeat_ms = _epoch_ms(after, fold=1) - _epoch_ms(after, fold=after.fold)
    since = after.replace(tzinfo=None) - timedelta(milliseconds=repeat_ms)
    for local in work.counted(CronSim(schedule, since), 50):
        if local.year > after.year + SEARCH_YEARS:
            return
        yield local.replace(tzinfo=after.tzinfo)


def _first_pass(local_times: Iterator[datetime]) -> Iterator[int]:
    for local in local_times:
        while _is_skipped(local):
            local += timedelta(minutes=1)
        yield _epoch_ms(local, fold=0)


def _every_pass(local_times: Iterator[datetime]) -> Iterator[int]:
    second_passes: deque[int] = deque()
    for local in filterfalse(_is_skipped, local_times):
        first_ms = _epoch_ms(local, fold=0)
        while second_passes and second_passes[0] < first_ms:
            yield second_passes.popleft()
        yield first_ms
        if (second_ms := _epoch_ms(local, fold=1)) > first_ms:
            second_passes.append(second_ms)
    yield from second_passes


def _is_skipped(local: datetime) -> bool:
    """Return whether a clock change skips a local time. Its two readings are then reversed (PEP 495)."""
    return _epoch_ms(local, fold=0) > _epoch_ms(local, fold=1)


def _epoch_ms(local: datetime, *, fold: int) -> int:
    return int(local.replace(fold=fold).timestamp()) * 1000


def shortest_gap_ms(schedule: str) -> int:
    """Return the least time between two occurrences, ignoring daylight saving."""
    starts = islice(starts_after(schedule, "UTC", 0), _SAMPLE_MAX)
    sample = takewhile(lambda start_ms: start_ms < _SAMPLE_MS, starts)
    return min((later - earlier for earlier, later in pairwise(sample)), default=_SAMPLE_MS)

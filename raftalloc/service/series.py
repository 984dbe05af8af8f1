"""Bring the occurrences of recurring reservations into the log.

The core cannot evaluate a schedule, because time zone rules depend on the host. The leader does, and
proposes the start times.
"""

from functools import lru_cache
from itertools import islice, takewhile
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.model.scheduling.reservation_templates import TEMPLATES_MAX, ExtendSeries
from raftalloc.core.state.reservations.templates import Template
from raftalloc.core.state.root import State
from raftalloc.service import cron
from raftalloc.telemetry.logs import get_logger

logger = get_logger(__name__)

HORIZON_MS: Final = 14 * DAY_MS
AHEAD_MAX: Final = 32
"""Future occurrences per series. The next one is booked even if it lies beyond the horizon."""
KNOWN_MAX: Final = 400
KNOWN_MS_MAX: Final = 5 * 366 * DAY_MS
"""Bounds on the starts beyond the booked ones that the core knows, so that others can avoid them."""
START_BYTES: Final = 16
"""An upper bound on the encoded size of one start."""
COMMAND_BYTES_MAX: Final = (KNOWN_MAX + 2 * AHEAD_MAX) * START_BYTES


def due_extensions(state: State, now_ms: int, later_max: int = KNOWN_MAX) -> list[ExtendSeries]:
    """Return a command for each series that has new occurrences in range.

    Each also lists up to `later_max` later starts. Subsequent commands add the rest.
    """
    if state.recovery.paused_index:
        return []
    series = [each for each in state.templates.by_id.values() if each.event.cron]
    found = (extension(state, each, now_ms, later_max) for each in work.counted(series, 5))
    return list(filter(None, found))


def next_due_ms(state: State, now_ms: int) -> int:
    """Return the next time at which `due_extensions` may change, or 0 if never."""
    times = []
    for template in work.counted(state.templates.by_id.values(), 5):
        if template.event.cron and (next_ms := _next_start_ms(template, now_ms)):
            times += [next_ms - HORIZON_MS, *_starts_ahead(state, template, now_ms)]
    return min((at_ms for at_ms in times if at_ms > now_ms), default=0)


def extension(
    state: State, template: Template, now_ms: int, later_max: int = KNOWN_MAX
) -> ExtendSeries | None:
    """Return the command that tops up one series, or None if it is up to date."""
    event = template.event
    next_ms = _next_start_ms(template, now_ms)
    until_ms = max(now_ms + HORIZON_MS, next_ms if template.through_ms <= now_ms else 0)
    if not 0 < next_ms <= until_ms:
        return None
    room = AHEAD_MAX - len(_starts_ahead(state, template, now_ms))
    later = cron.starts_after(event.cron, event.timezone, next_ms - 1)
    starts = tuple(takewhile(lambda start_ms: start_ms <= until_ms, islice(later, max(room, 0))))
    if not starts:
        return None
    # After a long outage, the core reports the first missed occurrence on behalf of the rest.
    first_ms = _first_after(event.cron, event.timezone, template.through_ms or next_ms - 1)
    missed = (first_ms,) if first_ms < next_ms else ()
    schedule = _new_schedule(template, starts, later_max)
    return ExtendSeries(event.reservation_id, missed + starts, template.index, schedule)


def _new_schedule(template: Template, starts: tuple[int, ...], later_max: int) -> tuple[int, ...]:
    """Return those of `starts`, and of the ones after them, that a series does not know yet."""
    event = template.event
    known_ms = max(template.schedule, default=0)
    room = KNOWN_MAX - sum(each > starts[-1] for each in template.schedule)
    room = min(max(room, 0), later_max)
    later = islice(cron.starts_after(event.cron, event.timezone, max(known_ms, starts[-1])), room)
    in_range = takewhile(lambda each: each <= starts[-1] + KNOWN_MS_MAX, later)
    return *(each for each in starts if each > known_ms), *in_range


def _starts_ahead(state: State, template: Template, now_ms: int) -> list[int]:
    booked = work.counted(state.reservations.booked_by(template.event.reservation_id), 3)
    starts = (*(group[0].event.start_ms for group in booked), *template.unbooked)
    return [start_ms for start_ms in starts if start_ms > now_ms]


def _next_start_ms(template: Template, now_ms: int) -> int:
    """Return the first start that the series has not seen and whose window is not over, or 0."""
    event = template.event
    after_ms = max(template.through_ms, now_ms - event.duration_ms)
    if not template.through_ms:
        after_ms = max(event.start_ms - 1, now_ms)
    return _first_after(event.cron, event.timezone, after_ms)


@lru_cache(2 * TEMPLATES_MAX)
def _first_after(schedule: str, zone: str, after_ms: int) -> int:
    try:
        return next(cron.starts_after(schedule, zone, after_ms), 0)
    except LookupError:  # An earlier leader had a newer time zone database.
        logger.error("cannot extend a recurring reservation", unknown_timezone=zone)  # noqa: TRY400
        return 0

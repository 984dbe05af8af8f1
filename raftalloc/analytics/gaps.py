"""Unbilled periods: steps of cluster time, and periods lost in a restore."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftalloc.core.model.cluster.operations import LOST, STEP
from raftalloc.core.model.cluster.restores import RESTORE_PRINCIPAL, describe_loss
from raftalloc.core.model.events import LeaderTook
from raftalloc.core.model.quotas.calendars import OFFSET_WARNING_MS, format_utc

STEPS_MAX: Final = 1_000


class Skipped(NamedTuple):
    """An uncharged period. `reason` is as in `LeaderTook.skipped`."""

    reason: str
    from_ms: int
    until_ms: int


def find_skipped(event: LeaderTook, previous_ms: int, at_ms: int) -> Skipped | None:
    """Return the uncharged part of the time between the previous entry and this one, if any."""
    reason = LOST if event.replica_id == RESTORE_PRINCIPAL else event.skipped
    at_ms = max(at_ms, previous_ms)
    return Skipped(reason, max(previous_ms, at_ms - event.gap_ms), at_ms) if reason else None


def add_skipped(periods: list[Skipped], new: Skipped) -> None:
    """Record a period. Only the latest steps are kept, and none that merely corrects drift."""
    if periods and (periods[-1].reason, periods[-1].until_ms) == (new.reason, new.from_ms):
        periods[-1] = periods[-1]._replace(until_ms=new.until_ms)
    elif new.reason == LOST or new.until_ms - new.from_ms > OFFSET_WARNING_MS:
        periods.append(new)
    for step in [each for each in periods if each.reason == STEP][:-STEPS_MAX]:
        periods.remove(step)


def lost_periods(periods: Sequence[Skipped]) -> tuple[tuple[int, int], ...]:
    """Return the start and end of each period that a restore lost."""
    return tuple((each.from_ms, each.until_ms) for each in periods if each.reason == LOST)


def describe_skipped(periods: Sequence[Skipped]) -> list[str]:
    """Return a warning for each lost period, and one for all the steps."""
    warnings = [
        f"{describe_loss(*each)}; usage in it is unknown, and is not counted"
        for each in lost_periods(periods)
    ]
    if steps := [each for each in periods if each.reason == STEP]:
        seconds = sum(each.until_ms - each.from_ms for each in steps) // 1000
        warnings.append(
            f"cluster time stepped forward by {seconds:,} s between {format_utc(steps[0].from_ms)} and "
            f"{format_utc(steps[-1].until_ms)}; that time is not counted"
        )
    return warnings

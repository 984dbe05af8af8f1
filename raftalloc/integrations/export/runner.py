"""The loop that drives an exporter through outages of the cluster and the destination.

An exporter keeps no state in memory. Each step loads the cursor, reads the cluster, and stores the
data with the new cursor atomically. A step can therefore be interrupted anywhere. A database does
so only if the cursor is unchanged, so several of its exporters can run side by side.
"""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

from raftalloc.errors import Compacted, OutcomeUnknown, RaftallocError, ReplicaFailed, Unavailable

if TYPE_CHECKING:
    from collections.abc import Callable

BACKOFF_MAX_SECONDS: Final = 5.0
QUIET_CONFLICTS: Final = 5
"""This many conflicts in a row are normal among redundant exporters, and are retried at once."""
CONFLICT_BACKOFF_SECONDS: Final = 0.05
CLUSTER_ERRORS: Final = (Unavailable, OutcomeUnknown, ReplicaFailed, Compacted)
"""Errors to retry. `Compacted` gets this far only if retention overtakes a step."""


class DestinationUnavailable(RaftallocError):
    """The destination failed in a way that a retry may fix."""


@dataclass(frozen=True, slots=True)
class Report:
    """A message for the operator. `status` is current, resynchronized or retrying."""

    status: str
    message: str


@dataclass(frozen=True, slots=True)
class Progress:
    """The result of a step.

    Attributes:
        index: The last exported log index.
        is_current: Whether everything from before the step is exported.
        resyncs: A message for each part of the export that had to start again.
        error: The reason that a part was left out. The rest was written.
    """

    index: int
    is_current: bool
    resyncs: tuple[str, ...] = ()
    error: RaftallocError | None = None


CONFLICT: Final = Progress(0, is_current=False)
"""The result of a step that must be repeated, because another program wrote first."""


class Exporter(Protocol):
    """Copies cluster data to one destination."""

    async def step(self) -> Progress:
        """Export a bounded amount of data atomically."""

    async def close(self) -> None:
        """Close the connection to the destination."""


async def catch_up(exporter: Exporter, report: Callable[[Report], None]) -> Report:
    """Export until the destination is current."""
    while True:
        progress = await _commit_step(exporter, report)
        for message in progress.resyncs:
            report(Report("resynchronized", message))
        if progress.error:
            raise progress.error
        if progress.is_current:
            return Report("current", f"current at log index {progress.index}")


async def _commit_step(exporter: Exporter, report: Callable[[Report], None]) -> Progress:
    """Repeat a step until it has no conflict."""
    conflicts = 0
    delay = CONFLICT_BACKOFF_SECONDS
    while True:
        progress = await exporter.step()
        if progress is not CONFLICT:
            return progress
        if conflicts == QUIET_CONFLICTS:
            problem = (
                "repeated write conflicts: another exporter or program keeps changing the export"
            )
            report(Report("retrying", f"{problem}; retrying"))
        if conflicts >= QUIET_CONFLICTS:
            await asyncio.sleep(delay)
            delay = min(2 * delay, BACKOFF_MAX_SECONDS)
        conflicts += 1


async def follow(exporter: Exporter, interval: float, report: Callable[[Report], None]) -> None:
    """Export every `interval` seconds until cancelled. Only changes of status are reported.

    Raises:
        InvalidRequest: The destination refuses the exporter, or holds another cluster's data.
        Forbidden: The cluster refuses the exporter.
    """
    last: Report | None = None
    delay = interval

    def relay(news: Report) -> None:
        nonlocal last
        if news.status == "retrying":  # The recovery is then reported too.
            last = news
        report(news)

    while True:
        try:
            result = await catch_up(exporter, relay)
        except (DestinationUnavailable, *CLUSTER_ERRORS) as error:
            source = "" if isinstance(error, DestinationUnavailable) else "cluster: "
            result = Report("retrying", f"{source}{error}; retrying")
            delay = max(interval, min(2 * delay, BACKOFF_MAX_SECONDS))
            is_news = result != last
        else:
            delay = interval
            is_news = last is None or last.status != result.status
        if is_news:
            report(result)
        last = result
        await asyncio.sleep(delay)

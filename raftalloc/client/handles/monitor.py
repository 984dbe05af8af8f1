"""Poll held allocations, so that a holder learns of a change without waiting for it.

One read covers all of a manager's allocations. Unlike a watch, it needs no stream on the server and
costs nothing for allocations that are released within the interval.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from raftalloc.errors import RaftallocError
from raftalloc.tracing.switch import leave_trace

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.client.handles.tracking import AllocationTracker

POLL_INTERVAL_S: Final = 1.0
IDS_PER_READ: Final = 1_000

_log = logging.getLogger(__name__)


class AllocationMonitor:
    """Keeps trackers current until they are released or lost."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._trackers: list[AllocationTracker] = []
        self._task: asyncio.Task[None] | None = None

    def add(self, tracker: AllocationTracker) -> None:
        self._trackers.append(tracker)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="allocation-monitor")

    async def close(self) -> None:
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        leave_trace()
        while self._trackers:
            await asyncio.sleep(POLL_INTERVAL_S)
            self._trackers = [tracker for tracker in self._trackers if tracker.is_held]
            try:
                for start in range(0, len(self._trackers), IDS_PER_READ):
                    await self._poll(self._trackers[start : start + IDS_PER_READ])
            except RaftallocError as error:
                _log.debug("could not poll allocations: %s", error)

    async def _poll(self, trackers: list[AllocationTracker]) -> None:
        messages = await self._client.allocator.get_many([each.message.id for each in trackers])
        changed = [
            tracker
            for tracker, message in zip(trackers, messages, strict=True)
            if message is None
            or message.replacement_id
            or message.preempt_ms != tracker.message.preempt_ms
        ]
        await asyncio.gather(*(tracker.refresh() for tracker in changed if tracker.is_held))

"""Notify agents of grants for queued requests through one shared watch.

The watch resumes on another replica after a failure, so no grant is missed during failover.
"""

import asyncio
import contextlib
import json
from typing import TYPE_CHECKING

from raftalloc.api.v1 import events_pb2

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.client.client import Client


class GrantWatcher:
    """Tracks grants and withdrawn requests from the event log."""

    def __init__(self) -> None:
        self._granted: dict[int, str] = {}
        self._withdrawn: set[int] = set()
        self._changed = asyncio.Condition()

    @contextlib.asynccontextmanager
    async def watch(self, client: Client) -> AsyncIterator[None]:
        """Watch new events for the duration of the context. Watch failures are raised on exit."""
        status = await client.admin.status()
        task = asyncio.create_task(self._consume_events(client, status.applied_index + 1))
        try:
            yield
        finally:
            broken = task.done()
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            assert not broken, "the watch ended unexpectedly"

    async def wait_for_grants(
        self, request_id: int, count: int, waiting: int, seconds: float
    ) -> list[tuple[int, int]]:
        """Wait for `waiting` of a request's `count` members and return (id, fencing token) pairs.

        Returns fewer if the request is withdrawn or `seconds` elapse.
        """
        members = range(request_id, request_id + count)

        def settled() -> bool:
            return request_id in self._withdrawn or self._count_granted(members) >= waiting

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds), self._changed:
                await self._changed.wait_for(settled)
        return [
            (member, json.loads(self._granted[member])["token"])
            for member in members
            if member in self._granted
        ]

    def _count_granted(self, members: range) -> int:
        return sum(member in self._granted for member in members)

    async def _consume_events(self, client: Client, from_index: int) -> None:
        event_filter = events_pb2.EventFilter(types=["Granted", "Withdrawn"])
        request = events_pb2.WatchRequest(from_index=from_index, filter=event_filter)
        async with contextlib.aclosing(client.events.watch(request)) as responses:
            async for response in responses:
                for event in response.events:
                    if event.type == "Granted":
                        # Parse lazily, since few grants are ever looked up.
                        self._granted[event.subject] = event.detail_json
                    else:
                        self._withdrawn.add(event.subject)
                async with self._changed:
                    self._changed.notify_all()

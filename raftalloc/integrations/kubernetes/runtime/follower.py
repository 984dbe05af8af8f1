"""Keep a local copy of some raftalloc state current, by loading it and then watching events."""

import asyncio
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import events_pb2
from raftalloc.errors import RaftallocError
from raftalloc.integrations.kubernetes.runtime.workqueue import backoff_seconds
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.client.client import Client

RELOAD_SECONDS: Final = 300.0
"""A restored cluster has other state but emits no event about it, so reload periodically."""
_log = get_logger(__name__)


class Follower:
    """Calls `load`, which returns a log index, then `apply` with the matching events after it.

    Attributes:
        synced: Set after the first load.
        loads: The number of loads so far.
        problem: The reason why the copy may be stale, or "".
    """

    def __init__(
        self,
        client: Client,
        events: events_pb2.EventFilter,
        load: Callable[[], Awaitable[int]],
        apply: Callable[[events_pb2.WatchResponse], Awaitable[None]],
        reconnect_seconds: float | None = None,
    ) -> None:
        """After an outage of `reconnect_seconds`, by default the client's timeout, it loads again."""
        self._reconnect_seconds = reconnect_seconds
        self._client = client
        self._events = events
        self._load = load
        self._apply = apply
        self.synced = asyncio.Event()
        self.loads = 0
        self.problem = "raftalloc has not been read yet"

    async def run(self) -> None:
        """Follow until cancelled."""
        failures = 0
        while True:
            try:
                index = await self._load()
                self.loads += 1
                self.problem = ""
                self.synced.set()
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._watch(index), RELOAD_SECONDS)
            except RaftallocError as error:
                if not self.problem:  # The last attempt succeeded.
                    failures = 0
                failures += 1
                self.problem = f"cannot follow raftalloc: {error}"
                _log.warning("watch interrupted", resource="raftalloc", error=str(error))
                await asyncio.sleep(backoff_seconds(failures))

    async def _watch(self, index: int) -> None:
        request = events_pb2.WatchRequest(from_index=index + 1, filter=self._events)
        watch = self._client.events.watch(request, timeout=self._reconnect_seconds)
        async with aclosing(watch) as responses:
            async for response in responses:
                await self._apply(response)

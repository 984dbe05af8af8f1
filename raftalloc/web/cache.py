"""Share query results among one user's open pages, and bound the load that polling causes."""

import asyncio
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.base.shared_tasks import wait_for_shared

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Hashable

ENTRIES_MAX: Final = 128
LIFETIME_FACTOR: Final = 200
"""A result lives this many times as long as it took, so a query runs at most 0.5% of the time.

All users share that time for a query with a `seconds_max`, since those are the costly ones.
"""
EXTENSION_MAX: Final = 30
"""The longest lifetime, as a multiple of the query's normal interval."""
STALE_SECONDS: Final = 2.0
PARTIAL_SECONDS_MAX: Final = 120.0
"""How long a partial result is polled at the normal interval. The rest may never arrive."""


class Fetched(NamedTuple):
    """An encoded result.

    Attributes:
        is_stale: Whether it is a stale read, which should soon be replaced.
        is_partial: Whether the cluster is still computing a part, which the next fetch collects.
    """

    body: bytes
    is_stale: bool = False
    is_partial: bool = False


@dataclass(frozen=True, slots=True)
class Cached:
    """An encoded result, with its age, its remaining lifetime and its normal interval, in seconds."""

    body: bytes
    age: float
    lifetime: float
    interval: float


@dataclass(slots=True)
class _Entry:
    task: asyncio.Task[Fetched]
    started: float
    previous_cost: float
    version: bytes
    cost: float = 0.0
    is_partial: bool = False
    finished: float = math.inf
    expires: float = math.inf


class QueryCache:
    """Runs each query once at a time and keeps its result for a while. Errors are not kept."""

    def __init__(self, count_users: Callable[[], int] = lambda: 1) -> None:
        self._count_users = count_users
        self._entries: dict[Hashable, _Entry] = {}
        self._running: set[asyncio.Task[Fetched]] = set()

    async def get(
        self,
        key: Hashable,
        seconds: float,
        fetch: Callable[[], Coroutine[None, None, Fetched]],
        seconds_max: float = math.inf,
        version: bytes = b"",
    ) -> Cached:
        """Return the result for `key`, calling `fetch` once every `seconds` or for a new `version`."""
        clock = asyncio.get_running_loop().time
        entry = self._entries.pop(key, None)
        if (
            entry is None
            or entry.expires <= clock()
            or (entry.version != version and entry.task.done())
        ):
            task = asyncio.create_task(fetch())
            if entry and entry.is_partial:  # The fetches up to a complete result count as one run.
                entry = _Entry(task, entry.started, entry.previous_cost, version)
            else:
                entry = _Entry(task, clock(), entry.cost if entry else 0.0, version)
            self._running.add(entry.task)
            started = entry
            entry.task.add_done_callback(lambda _: self._finish(started, seconds, seconds_max))
        self._entries[key] = entry
        if len(self._entries) > ENTRIES_MAX:
            del self._entries[next(iter(self._entries))]
        # One page that closes must not cancel the query for the others.
        fetched = await wait_for_shared(entry.task)
        if entry.task in self._running:  # It has just ended, and its callback is next.
            await asyncio.sleep(0)
        now = clock()
        age, lifetime = max(now - entry.finished, 0.0), max(entry.expires - now, 0.0)
        return Cached(fetched.body, age, lifetime, seconds)

    def is_in_use(self) -> bool:
        """Return whether any result is current, as it is while a page is open."""
        now = asyncio.get_running_loop().time()
        return any(entry.expires >= now for entry in self._entries.values())

    def clear(self) -> None:
        """Forget all results, so that the next reads include a write."""
        self._entries.clear()

    async def close(self) -> None:
        """Cancel the running queries."""
        self.clear()
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def _finish(self, entry: _Entry, seconds: float, seconds_max: float) -> None:
        self._running.discard(entry.task)
        entry.finished = entry.expires = asyncio.get_running_loop().time()
        if entry.task.cancelled() or entry.task.exception() is not None:
            return
        fetched = entry.task.result()
        if fetched.is_stale:
            entry.expires += STALE_SECONDS
            return
        longest = max(seconds, min(seconds * EXTENSION_MAX, seconds_max))
        if fetched.is_partial:
            entry.is_partial = True
            is_overdue = entry.finished - entry.started > PARTIAL_SECONDS_MAX
            entry.expires += longest if is_overdue else seconds
            return
        entry.cost = entry.finished - entry.started
        # One slow run, such as during a failover, says nothing about the query's cost.
        cost = min(entry.cost, entry.previous_cost)
        if seconds_max < math.inf:
            cost *= max(self._count_users(), 1)
        entry.expires += max(seconds, min(cost * LIFETIME_FACTOR, longest))

"""A queue of keys to reconcile, with retries, after client-go's workqueue."""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.timers import due_time
from raftalloc.errors import RaftallocError
from raftalloc.runtime.system import SystemClock
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence


BACKOFF_MAX_SECONDS: Final = 5.0
CATCH_UP_SECONDS: Final = 1.0
"""Delay before a key is reconciled again, when a cache is known to be behind."""
_CONCURRENT_CALLS_MAX: Final = 256
_log = get_logger(__name__)


def monotonic() -> float:
    """Return the event loop's time, in seconds."""
    return asyncio.get_running_loop().time()


def unix_time() -> float:
    """Return the time that Kubernetes timestamps are compared with, in seconds."""
    return SystemClock().wall_ms() / 1000


def backoff_seconds(failures: int) -> float:
    """Return the delay after a number of consecutive failures."""
    return min(0.05 * (1 << min(failures, 10)), BACKOFF_MAX_SECONDS)


async def for_each[T](items: Sequence[T], call: Callable[[T], Awaitable[None]]) -> None:
    """Call on every item, several at a time, and then raise the first error."""
    if len(items) == 1:
        await call(items[0])
        return
    errors: list[BaseException | None] = []
    for start in range(0, len(items), _CONCURRENT_CALLS_MAX):
        calls = map(call, items[start : start + _CONCURRENT_CALLS_MAX])
        errors += await asyncio.gather(*calls, return_exceptions=True)
    if error := next(filter(None, errors), None):
        raise error


class WorkQueue:
    """Calls `reconcile(key)` for each added key, never twice at once for the same key.

    A key that is added several times before its turn is reconciled once. A failure affects only its
    key, which is retried with back-off.

    Attributes:
        errors: The number of failed calls so far.
    """

    def __init__(self, name: str, reconcile: Callable[[str], Awaitable[None]], workers: int = 1):
        self.name = name
        self._reconcile = reconcile
        self.workers = workers
        self._ready: asyncio.Queue[str] = asyncio.Queue()
        self._dirty: set[str] = set()
        """The keys that were added since their last reconciliation began."""
        self._active: set[str] = set()
        """The keys that are being reconciled. One that is also dirty becomes ready afterwards."""
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._failures: dict[str, int] = {}
        self.errors = 0

    def __len__(self) -> int:
        """Return the number of calls that are waiting or in progress."""
        return len(self._dirty) + len(self._active)

    def add(self, key: str) -> None:
        if key not in self._dirty:
            self._dirty.add(key)
            if key not in self._active:
                self._ready.put_nowait(key)

    def add_after(self, key: str, seconds: float) -> None:
        """Add `key` later, unless it is reconciled first."""
        loop = asyncio.get_running_loop()
        timer = self._timers.get(key)
        if timer is None or due_time(timer) > loop.time() + seconds:
            self._cancel_timer(key)
            self._timers[key] = loop.call_later(seconds, self.add, key)

    async def run(self) -> None:
        """Work until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                for _ in range(self.workers):
                    tasks.create_task(self._work())
        finally:
            for key in list(self._timers):
                self._cancel_timer(key)

    def _cancel_timer(self, key: str) -> None:
        if timer := self._timers.pop(key, None):
            timer.cancel()

    async def _work(self) -> None:
        task = asyncio.current_task()
        # An HTTP client may turn a cancellation into an error, so check for one explicitly.
        while task and not task.cancelling():
            key = await self._ready.get()
            self._dirty.remove(key)
            self._active.add(key)
            self._cancel_timer(key)
            try:
                await self._reconcile(key)
                self._failures.pop(key, None)
            except Exception as error:  # noqa: BLE001 - one object must not stop the others
                self._retry(key, error)
            self._active.remove(key)
            if key in self._dirty:
                self._ready.put_nowait(key)
            await asyncio.sleep(0)  # A call with nothing to do never yields.

    def _retry(self, key: str, error: Exception) -> None:
        self.errors += 1
        failures = self._failures[key] = self._failures.get(key, 0) + 1
        if failures.bit_count() == 1:  # Log only the 1st, 2nd, 4th, 8th, ... failure.
            log = _log.warning if isinstance(error, RaftallocError) else _log.exception
            log("reconcile failed", queue=self.name, key=key, error=str(error), attempt=failures)
        self.add_after(key, backoff_seconds(failures))

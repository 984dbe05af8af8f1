"""The cluster connection and concurrency helpers of a live replay.

A replay retries through failures and reports how many attempts failed. It reads the event log from
followers where possible, to keep that load off the leader.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Final, Self

from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.routing import Router
from raftalloc.client.rpc.timers import loop_time
from raftalloc.client.rpc.transport import GrpcTransport, Transport
from raftalloc.client.stubs.allocator import AllocatorService
from raftalloc.client.stubs.services import EventsService, FleetService
from raftalloc.security.files import TlsFiles

ATTEMPT_TIMEOUT_S: Final = 5.0
CALLS_MAX: Final = 32


Progress = Callable[[str, int, int], None]
"""Progress callback: (phase, done, total)."""


class Connection:
    """The service stubs that a replay needs. Use it as an async context manager."""

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        timeout: float,
        tls: TlsFiles | None = None,
        connect: Callable[[str], Transport] | None = None,
    ) -> None:
        """Create the stubs.

        `timeout` is in seconds per call, including retries. `tls` is as for `Client`. `connect`
        replaces the transport factory.
        """
        self._connect = connect or (lambda address: GrpcTransport(address, tls))
        self._callers: list[Caller] = []
        self._timeout = timeout
        self._router = Router(endpoints, self._connect, loop_time)
        self._routers = [self._router]
        caller = self._add_caller(self._router)
        self.allocator = AllocatorService(caller)
        self.fleet = FleetService(caller)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for router in self._routers:
            await router.close()

    def follower_events(self) -> EventsService:
        """Return a stub for stale event reads that rotates over the current followers."""
        followers = [
            endpoint for endpoint in self._router.endpoints if endpoint != self._router.leader
        ]
        router = Router(followers or self._router.endpoints, self._connect, loop_time)
        self._routers.append(router)
        return EventsService(self._add_caller(router))

    @property
    def failed_attempts(self) -> int:
        """Number of failed RPC attempts so far."""
        return sum(caller.faults for caller in self._callers)

    def _add_caller(self, router: Router) -> Caller:
        caller = Caller(router, timeout=self._timeout, attempt_timeout=ATTEMPT_TIMEOUT_S)
        self._callers.append(caller)
        return caller


async def run_concurrently[Item](
    items: Iterable[Item],
    call: Callable[[Item], Awaitable[None]],
    progress: Progress,
    phase: str,
    stop: asyncio.Event | None = None,
) -> None:
    """Start `call` for each item in order, `CALLS_MAX` at a time, until `stop` is set."""
    pending = deque(items)
    total = len(pending)

    async def work() -> None:
        while pending and not (stop is not None and stop.is_set()):
            await call(pending.popleft())
            progress(phase, total - len(pending), total)

    async with task_group() as tasks:
        for _ in range(min(CALLS_MAX, total)):
            tasks.create_task(work())


@asynccontextmanager
async def task_group() -> AsyncIterator[asyncio.TaskGroup]:
    """Open a task group that raises its first error instead of an exception group."""
    try:
        async with asyncio.TaskGroup() as tasks:
            yield tasks
    except BaseExceptionGroup as failed:
        raise failed.exceptions[0] from failed

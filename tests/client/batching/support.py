"""Fake transports that record batched writes."""

import asyncio
from typing import TYPE_CHECKING, Any, cast

from raftalloc.client.batching.writes import WriteBatcher
from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.routing import Router
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import (
    OutcomeUnknown,
)
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from google.protobuf.message import Message

    from raftalloc.client.rpc.transport import Transport

APPLY = "/raftalloc.api.v1.Allocator/Apply"


class RecordingTransport:
    """Records requests, raises `errors` for successive batches, and waits for `unblocked`."""

    def __init__(self, inner: Transport) -> None:
        self._inner = inner
        self.sent: list[tuple[str, Any]] = []
        self.errors: list[Exception] = []
        self.unblocked = asyncio.Event()
        self.unblocked.set()

    async def unary(self, method: str, request: Message, response_type: Any, **options: Any) -> Any:
        self.sent.append((method.rpartition("/")[2], request))
        try:
            async with asyncio.timeout(options["timeout"]):
                await self.unblocked.wait()
        except TimeoutError:
            raise OutcomeUnknown("silent") from None
        if self.errors and method == APPLY:
            raise self.errors.pop(0)
        return await self._inner.unary(method, request, response_type, **options)

    @property
    def names(self) -> list[str]:
        return [name for name, _ in self.sent]


class BatchingTransport:
    """A transport that sends calls through a `WriteBatcher`."""

    def __init__(self, caller: Caller) -> None:
        self.batcher = WriteBatcher(caller)

    async def unary(
        self, method: str, request: Any, response_type: Any, *, timeout: float, metadata: Any = ()
    ) -> Any:
        assert not metadata
        return await self.batcher.write(method, request, response_type, timeout=timeout), {}


async def with_batching(transport: Transport) -> tuple[RecordingTransport, Transport]:
    """Return a recorder and a batching transport whose idempotency session is open."""
    recorder = RecordingTransport(transport)
    router = Router(["here"], lambda _: cast("Transport", recorder), loop_time)
    caller = Caller(router, timeout=WAIT_TIMEOUT_S, attempt_timeout=WAIT_TIMEOUT_S)
    caller.sessions.release(await caller.sessions.acquire(1))
    recorder.sent.clear()
    return recorder, cast("Transport", BatchingTransport(caller))


async def gather_outcomes(*calls: Coroutine[Any, Any, Any]) -> list[Any]:
    """Return each call's response or exception."""
    return await asyncio.gather(*calls, return_exceptions=True)

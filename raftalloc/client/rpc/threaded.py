"""Use a transport that belongs to a `LoopThread` from another event loop."""

import asyncio
from typing import TYPE_CHECKING

from raftalloc.client.rpc.streams import closing

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence

    from google.protobuf.message import Message

    from raftalloc.client.rpc.loop_thread import LoopThread
    from raftalloc.client.rpc.transport import Transport


class ThreadedTransport:
    """A `Transport` that runs the calls of `inner` on `thread`."""

    def __init__(self, inner: Transport, thread: LoopThread) -> None:
        self._inner = inner
        self._thread = thread

    async def unary[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Response, Mapping[str, str | bytes]]:
        return await self._thread.call(
            self._inner.unary(method, request, response_type, timeout=timeout, metadata=metadata)
        )

    def stream[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Response]:
        return self._relay(
            self._inner.stream(method, request, response_type, timeout=timeout, metadata=metadata)
        )

    async def close(self) -> None:
        """Do nothing: the inner transport is shared."""

    async def _relay[Response: Message](
        self, responses: AsyncIterator[Response]
    ) -> AsyncGenerator[Response]:
        """Read `responses` in a single task on the thread, at most one ahead of the caller."""
        loop = asyncio.get_running_loop()
        received: asyncio.Queue[Response | None] = asyncio.Queue()
        consumed = asyncio.Semaphore(0)

        async def pump() -> None:
            async with closing(responses) as stream:
                async for response in stream:
                    loop.call_soon_threadsafe(received.put_nowait, response)
                    await consumed.acquire()

        async def run_pump() -> None:
            await self._thread.call(pump())

        task = asyncio.create_task(run_pump())
        task.add_done_callback(lambda _: received.put_nowait(None))
        try:
            while (response := await received.get()) is not None:
                if not self._thread.loop.is_closed():
                    self._thread.loop.call_soon_threadsafe(consumed.release)
                yield response
            await task
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

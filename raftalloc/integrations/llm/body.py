"""Response bodies that meter or filter each decompressed chunk on its way to the SDK.

They are iterators, not generators: openai iterates a finished stream a second time to drain it,
and can reuse the connection only if that continues where the first iteration stopped.
"""

import contextlib
from typing import TYPE_CHECKING, Final, Self

from raftalloc.client.throttle.reports import await_reports, block_for_reports
from raftalloc.integrations.llm.stream_usage import UsageFilter, as_error_event

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    import httpx2

    from raftalloc.integrations.llm.call import Exchange

READ_AHEAD_BYTES: Final = 64 << 10


class MeteredBody:
    """The body of a synchronous response."""

    def __init__(self, response: httpx2.Response, exchange: Exchange) -> None:
        self._response = response
        self._chunks = response.iter_bytes()
        self._exchange = exchange
        self._ahead = b""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        chunk = self._ahead or self._read()
        self._ahead = b""
        if not chunk:
            raise StopIteration
        return chunk

    def read_ahead(self) -> None:
        """Read a short body now, and keep it for the SDK."""
        while len(self._ahead) < READ_AHEAD_BYTES and (chunk := self._read()):
            self._ahead += chunk

    def close(self) -> None:
        self._exchange.end()
        self._response.close()
        block_for_reports(self._exchange.take_reports())

    def _read(self) -> bytes:
        with self._exchange.waiting():
            chunk = next(self._chunks, b"")
        self._exchange.on_chunk(chunk)
        block_for_reports(self._exchange.take_reports())
        return chunk


class AsyncMeteredBody:
    """The body of an asynchronous response."""

    def __init__(self, response: httpx2.Response, exchange: Exchange) -> None:
        self._response = response
        self._chunks = response.aiter_bytes()
        self._exchange = exchange
        self._ahead = b""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        chunk = self._ahead or await self._read()
        self._ahead = b""
        if not chunk:
            raise StopAsyncIteration
        return chunk

    async def read_ahead(self) -> None:
        """Read a short body now, and keep it for the SDK."""
        while len(self._ahead) < READ_AHEAD_BYTES and (chunk := await self._read()):
            self._ahead += chunk

    async def aclose(self) -> None:
        self._exchange.end()
        with contextlib.suppress(RuntimeError):  # another task is still reading
            await self._chunks.aclose()
        await self._response.aclose()
        await await_reports(self._exchange.take_reports())

    async def _read(self) -> bytes:
        with self._exchange.waiting():
            chunk = await anext(self._chunks, b"")
        self._exchange.on_chunk(chunk)
        await await_reports(self._exchange.take_reports())
        return chunk


class FilteredBody:
    """A synchronous stream without the usage event that the wrapper asked for.

    If its first event rejects the option, it continues with the response from `resend`. Waiting for
    that event before returning the response would delay every stream's headers.
    """

    def __init__(
        self,
        response: httpx2.Response,
        usage_filter: UsageFilter,
        resend: Callable[[], httpx2.Response],
    ) -> None:
        self._response = response
        self._chunks = response.iter_bytes()
        self._filter: UsageFilter | None = usage_filter
        self._resend = resend
        self._failure: Exception | None = None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        if self._failure:
            raise self._failure
        while self._filter:
            try:
                chunk = next(self._chunks, b"")
            except Exception as error:
                if not (waiting := self._filter.release()):
                    raise
                self._failure = error
                return waiting
            if kept := self._filter.feed(chunk, is_last=not chunk):
                return kept
            if self._filter.is_rejected:
                self._filter = None
                self.close()
                self._response = response = self._resend()
                self._chunks = response.iter_bytes()
                if not response.is_success:
                    return as_error_event(response.status_code, b"".join(self._chunks))
            elif not chunk:
                break
        return next(self._chunks)

    def close(self) -> None:
        self._response.close()


class AsyncFilteredBody:
    """See `FilteredBody`."""

    def __init__(
        self,
        response: httpx2.Response,
        usage_filter: UsageFilter,
        resend: Callable[[], Awaitable[httpx2.Response]],
    ) -> None:
        self._response = response
        self._chunks = response.aiter_bytes()
        self._filter: UsageFilter | None = usage_filter
        self._resend = resend
        self._failure: Exception | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        if self._failure:
            raise self._failure
        while self._filter:
            try:
                chunk = await anext(self._chunks, b"")
            except Exception as error:
                if not (waiting := self._filter.release()):
                    raise
                self._failure = error
                return waiting
            if kept := self._filter.feed(chunk, is_last=not chunk):
                return kept
            if self._filter.is_rejected:
                self._filter = None
                await self.aclose()
                self._response = response = await self._resend()
                self._chunks = response.aiter_bytes()
                if not response.is_success:
                    body = b"".join([each async for each in self._chunks])
                    return as_error_event(response.status_code, body)
            elif not chunk:
                break
        return await anext(self._chunks)

    async def aclose(self) -> None:
        with contextlib.suppress(RuntimeError):  # another task is still reading
            await self._chunks.aclose()
        await self._response.aclose()

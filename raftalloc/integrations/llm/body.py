"""Response bodies that meter or filter each decompressed chunk on its way to the SDK.

They are iterators, not generators: openai iterates a finished stream a second time to drain it,
and can reuse the connection only if that continues where the first iteration stopped.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Final, Self

from raftalloc.integrations.llm.stream_usage import UsageFilter

if TYPE_CHECKING:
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

    def _read(self) -> bytes:
        with self._exchange.waiting():
            chunk = next(self._chunks, b"")
        self._exchange.on_chunk(chunk)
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

    async def _read(self) -> bytes:
        with self._exchange.waiting():
            chunk = await anext(self._chunks, b"")
        self._exchange.on_chunk(chunk)
        return chunk


class FilteredBody:
    """A synchronous stream without the usage event that the wrapper asked for."""

    def __init__(self, response: httpx2.Response) -> None:
        self._response = response
        self._chunks = response.iter_bytes()
        self._filter = UsageFilter()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        while True:
            chunk = next(self._chunks, b"")
            if kept := self._filter.feed(chunk, is_last=not chunk):
                return kept
            if not chunk:
                raise StopIteration

    def close(self) -> None:
        self._response.close()


class AsyncFilteredBody:
    """An asynchronous stream without the usage event that the wrapper asked for."""

    def __init__(self, response: httpx2.Response) -> None:
        self._response = response
        self._chunks = response.aiter_bytes()
        self._filter = UsageFilter()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        while True:
            chunk = await anext(self._chunks, b"")
            if kept := self._filter.feed(chunk, is_last=not chunk):
                return kept
            if not chunk:
                raise StopAsyncIteration

    async def aclose(self) -> None:
        with contextlib.suppress(RuntimeError):  # another task is still reading
            await self._chunks.aclose()
        await self._response.aclose()

"""A TCP proxy that drops connections at random, losing a request or its response."""

import asyncio
import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftalloc.runtime.ports import Rng

CHUNK_BYTES = 64 << 10


@dataclass
class Losses:
    """Probabilities, per chunk, of losing a request, losing a response, and stalling before the drop."""

    requests: float = 0.03
    responses: float = 0.06
    silence: float = 0.004


class LossyProxy:
    """Forwards to a local port. `cuts` counts the drops by kind. Set `losses` to None to stop them."""

    def __init__(self, rng: Rng, to_port: int) -> None:
        self.losses: Losses | None = Losses()
        self.cuts = {"requests": 0, "responses": 0, "silence": 0}
        self._rng = rng
        self._to_port = to_port
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()

    async def start(self, port: int) -> None:
        self._server = await asyncio.start_server(self._on_connection, "127.0.0.1", port)

    async def close(self) -> None:
        assert self._server is not None
        self._server.close()
        for connection in list(self._connections):
            connection.cancel()
        if self._connections:
            await asyncio.wait(self._connections)

    async def _on_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections.add(task)
        try:
            # Python 3.11 logs an error if a connection's task ends as cancelled.
            with contextlib.suppress(asyncio.CancelledError):
                if self._server.is_serving():  # It may have been accepted just before `close`.
                    await self._relay(reader, writer)
        finally:
            self._connections.discard(task)
            writer.close()

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            to_reader, to_writer = await asyncio.open_connection("127.0.0.1", self._to_port)
        except OSError:
            return
        copies = [
            asyncio.create_task(self._copy(reader, to_writer, "requests")),
            asyncio.create_task(self._copy(to_reader, writer, "responses")),
        ]
        try:
            await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for copy in copies:
                copy.cancel()
            to_writer.close()  # First, because `close` may cancel the wait.
            await asyncio.wait(copies)

    async def _copy(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: str
    ) -> None:
        with contextlib.suppress(ConnectionError):
            while chunk := await reader.read(CHUNK_BYTES):
                if self.losses is not None:
                    if self._rng.random() < self.losses.silence:
                        self.cuts["silence"] += 1
                        await asyncio.sleep(1.2)
                        return
                    if self._rng.random() < getattr(self.losses, direction):
                        self.cuts[direction] += 1
                        return
                writer.write(chunk)
                await writer.drain()

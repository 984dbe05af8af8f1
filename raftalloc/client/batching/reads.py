"""Coalesce concurrent Get calls into one RPC.

A lone call is sent individually. Calls made while `BATCHES_IN_FLIGHT_MAX` RPCs are outstanding form
the next batch. A call never joins an RPC already sent, so its result is never older than the call.
"""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.batching.columns import decode_allocations
from raftalloc.client.batching.writes import BATCHES_IN_FLIGHT_MAX
from raftalloc.tracing.switch import get_tracer

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.tracing.spans import Span

ROWS_MAX: Final = 1_000


@dataclass(slots=True, eq=False)
class _PendingRead:
    """A queued read. A None result tells the caller to send its own RPC.

    `holds_slot` is set if that RPC counts against the in-flight limit.
    """

    allocation_id: int
    future: asyncio.Future[allocator_pb2.GetResponse | None]
    holds_slot: bool = False
    span: Span | None = None


class ReadBatcher:
    """Batches reads of one consistency level. Bound to the event loop of its first call."""

    def __init__(
        self, fetch: Callable[[allocator_pb2.GetRequest], Awaitable[allocator_pb2.GetResponse]]
    ) -> None:
        self._fetch = fetch
        self._waiting: list[_PendingRead] = []
        self._batches: dict[asyncio.Task[None], list[_PendingRead]] = {}
        self._single_calls = 0
        self._send_scheduled = False
        self._tracer = get_tracer()

    async def get(self, request: allocator_pb2.GetRequest) -> allocator_pb2.GetResponse:
        """Get one allocation by ID, sharing an RPC with concurrent calls."""
        reader = _PendingRead(request.id, asyncio.get_running_loop().create_future())
        if self._tracer is None:
            return await self._wait(reader, request)
        with self._tracer.span("raftalloc.get") as reader.span:
            return await self._wait(reader, request)

    async def _wait(
        self, reader: _PendingRead, request: allocator_pb2.GetRequest
    ) -> allocator_pb2.GetResponse:
        self._waiting.append(reader)
        self._send_soon()
        try:
            response = await reader.future
            if response is not None:
                return response
            # Either a lone read, or an ended allocation, which only a single-ID Get can describe.
            return await self._fetch(request)
        except asyncio.CancelledError:
            self._cancel_abandoned_batches()
            raise
        finally:
            if reader.holds_slot:
                self._single_calls -= 1
                self._send_soon()

    def _send_soon(self) -> None:
        """Defer the send so that calls from the same event-loop iteration can join."""
        if (
            not self._send_scheduled
            and self._waiting
            and self._single_calls + len(self._batches) < BATCHES_IN_FLIGHT_MAX
        ):
            self._send_scheduled = True
            asyncio.get_running_loop().call_soon(self._send)

    def _send(self) -> None:
        self._send_scheduled = False
        readers = [reader for reader in self._waiting if not reader.future.done()]
        batch = readers[:ROWS_MAX]
        self._waiting = readers[ROWS_MAX:]
        if len(batch) == 1:
            batch[0].holds_slot = True
            self._single_calls += 1
            batch[0].future.set_result(None)
        elif batch:
            task = asyncio.create_task(self._fetch_traced(batch), name="gets")
            self._batches[task] = batch
            task.add_done_callback(self._on_batch_done)
        self._send_soon()

    def _on_batch_done(self, task: asyncio.Task[None]) -> None:
        self._batches.pop(task, None)
        self._send_soon()

    def _cancel_abandoned_batches(self) -> None:
        """Cancel RPCs that have no remaining waiters."""
        for task, batch in self._batches.items():
            if all(reader.future.done() for reader in batch):
                task.cancel()

    async def _fetch_traced(self, batch: list[_PendingRead]) -> None:
        if self._tracer is None:
            return await self._fetch_batch(batch)
        with self._tracer.batch_span(reader.span for reader in batch):
            return await self._fetch_batch(batch)

    async def _fetch_batch(self, batch: list[_PendingRead]) -> None:
        request = allocator_pb2.GetRequest(ids=[reader.allocation_id for reader in batch])
        responses: list[allocator_pb2.GetResponse | None] = [None] * len(batch)
        try:
            found = await self._fetch(request)
            responses = [
                None
                if each is None
                else allocator_pb2.GetResponse(allocation=each, stale=found.stale)
                for each in decode_allocations(found.columns)
            ]
        except Exception as error:  # noqa: BLE001 - forwarded to every caller
            for reader in batch:
                if not reader.future.done():
                    reader.future.set_exception(error)
        for reader, response in zip(batch, responses, strict=True):
            if not reader.future.done():
                reader.future.set_result(response)

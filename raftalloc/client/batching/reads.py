"""Coalesce concurrent Get calls into one RPC.

A lone call is sent individually. Calls made while `BATCHES_IN_FLIGHT_MAX` RPCs are outstanding form
the next batch. A call never joins an RPC already sent, so its result is never older than the call.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.batching.columns import allocations_of
from raftalloc.client.batching.writes import APART_S, UNDER_WAY_MAX
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.api.v1 import types_pb2

ROWS_MAX: Final = 1_000


@dataclass(slots=True, eq=False)
class _Reader:
    """A queued read. A None result tells the caller to send its own RPC.

    `holds_slot` is set if that RPC counts against the in-flight limit.
    """

    allocation_id: int
    answered: asyncio.Future[types_pb2.Allocation | None]
    is_alone: bool = False


class Looking:
    """Batches reads of one consistency level. Bound to the event loop of its first call."""

    def __init__(
        self, ask: Callable[[allocator_pb2.GetRequest], Awaitable[allocator_pb2.GetResponse]]
    ) -> None:
        self._ask = ask
        self._waiting: list[_Reader] = []
        self._batches: dict[asyncio.Task[None], list[_Reader]] = {}
        self._alone = 0
        self._due = False
        self._apart_until = 0.0

    async def get(self, request: allocator_pb2.GetRequest) -> allocator_pb2.GetResponse:
        """Get one allocation by ID, sharing an RPC with concurrent calls."""
        loop = asyncio.get_running_loop()
        if loop.time() < self._apart_until:
            return await self._ask(request)
        reader = _Reader(request.id, loop.create_future())
        self._waiting.append(reader)
        self._send_soon()
        try:
            found = await reader.answered
            if found is not None:
                return allocator_pb2.GetResponse(allocation=found)
            # Either a lone read, or an ended allocation, which only a single-ID Get can describe.
            return await self._ask(request)
        except asyncio.CancelledError:
            self._forget_batches()
            raise
        finally:
            if reader.is_alone:
                self._alone -= 1
                self._send_soon()

    def _send_soon(self) -> None:
        """Defer the send so that calls from the same event-loop iteration can join."""
        if not self._due and self._waiting and self._alone + len(self._batches) < UNDER_WAY_MAX:
            self._due = True
            asyncio.get_running_loop().call_soon(self._send)

    def _send(self) -> None:
        self._due = False
        readers = [reader for reader in self._waiting if not reader.answered.done()]
        batch, self._waiting = readers[:ROWS_MAX], readers[ROWS_MAX:]
        if len(batch) == 1:
            batch[0].is_alone = True
            self._alone += 1
            batch[0].answered.set_result(None)
        elif batch:
            task = asyncio.create_task(self._ask_together(batch), name="gets")
            self._batches[task] = batch
            task.add_done_callback(self._ended)
        self._send_soon()

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._batches.pop(task, None)
        self._send_soon()

    def _forget_batches(self) -> None:
        """Cancel RPCs that have no remaining waiters."""
        for task, batch in self._batches.items():
            if all(reader.answered.done() for reader in batch):
                task.cancel()

    async def _ask_together(self, batch: list[_Reader]) -> None:
        request = allocator_pb2.GetRequest(ids=[reader.allocation_id for reader in batch])
        found: list[types_pb2.Allocation | None] = [None] * len(batch)
        try:
            found = [*allocations_of((await self._ask(request)).columns)]
        except InvalidRequest:  # Older replicas lack multi-ID Get.
            self._apart_until = asyncio.get_running_loop().time() + APART_S
        except Exception as error:  # noqa: BLE001 - forwarded to every caller
            for reader in batch:
                if not reader.answered.done():
                    reader.answered.set_exception(error)
        for reader, allocation in zip(batch, found, strict=True):
            if not reader.answered.done():
                reader.answered.set_result(allocation)

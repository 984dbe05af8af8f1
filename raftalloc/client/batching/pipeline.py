"""Pipeline requests over AllocateStream, resuming after failover.

Unacknowledged messages are resent with the same idempotency, so each operation is applied once. The
stream fails after a full timeout without a response, regardless of the number of reconnects.
Requests that are ready together share a columnar message; a lone request is sent immediately.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.batching.columns import ROWS_MAX, is_batchable, pack, unpack
from raftalloc.client.rpc.idempotency import (
    empty_idempotencies,
    fill_columns,
    fill_idempotencies,
    is_session_expired,
)
from raftalloc.client.rpc.streams import StreamRetry, closing
from raftalloc.errors import InvalidRequest, OutcomeUnknown, Overloaded, RaftallocError, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Coroutine, Sequence
    from typing import Any

    from raftalloc.client.rpc.retry import Caller
    from raftalloc.client.rpc.sessions import SequenceRange

MESSAGES_MAX: Final = 4
"""Pipeline depth: one message each being built, transmitted, synced and applied."""
REQUESTS_IN_FLIGHT_MAX: Final = MESSAGES_MAX * ROWS_MAX
"""Maximum requests read ahead of their responses. Fits in one idempotency session's window."""
_COLUMNS: Final = allocator_pb2.AllocateRequest.DESCRIPTOR.fields_by_name["columns"]
_UNKNOWN_COLUMNS_FIELD: Final = f"field {_COLUMNS.number}"
"""The unknown field reported by older replicas that lack columnar streaming."""


@dataclass(slots=True, eq=False)
class _Message:
    """A stream message. `requests` holds the originals if each needs its own response."""

    payload: allocator_pb2.AllocateRequest
    sequence_ranges: list[SequenceRange]
    requests: Sequence[allocator_pb2.AllocateRequest] = ()


async def allocate_stream(
    caller: Caller,
    method: str,
    requests: AsyncIterable[allocator_pb2.AllocateRequest],
    *,
    timeout: float | None = None,
    _anchor: object = None,  # Lives as long as the stream; see `Service`.
) -> AsyncGenerator[allocator_pb2.AllocateResponse, None]:
    """Yield one response per request, in order, with bounded read-ahead.

    An error for one request is raised in place of its response and ends the stream. Raises
    `OutcomeUnknown` if unacknowledged requests may have been applied.
    """
    in_flight = _InFlight(caller)
    buffer = _RequestBuffer()
    producers = (_pack_requests(buffer, in_flight), buffer.fill(requests))
    async with contextlib.aclosing(
        _run_stream(caller, method, in_flight, producers, timeout)
    ) as stream:
        async for message, response, address in stream:
            if not message.payload.HasField("columns"):
                buffer.slots.release()
                yield response
                continue
            for result in unpack(message.payload.columns, response.columns, address):
                buffer.slots.release()
                if isinstance(result, RaftallocError):
                    raise result
                assert isinstance(result, allocator_pb2.AllocateResponse), (
                    "expected an Allocate response"
                )
                yield result


async def apply_stream(
    caller: Caller,
    method: str,
    requests: AsyncIterable[allocator_pb2.ApplyRequest],
    *,
    timeout: float | None = None,
    _anchor: object = None,  # Lives as long as the stream; see `Service`.
) -> AsyncGenerator[allocator_pb2.ApplyResponse, None]:
    """Yield one response per columnar request, in order, with `MESSAGES_MAX` in flight."""
    in_flight = _InFlight(caller)
    producers = (_enqueue_batches(requests, in_flight),)
    async with contextlib.aclosing(
        _run_stream(caller, method, in_flight, producers, timeout)
    ) as stream:
        async for _, response, _ in stream:
            yield response.columns


async def _run_stream(
    caller: Caller,
    method: str,
    in_flight: _InFlight,
    producers: Sequence[Coroutine[Any, Any, None]],
    timeout: float | None,
) -> AsyncGenerator[tuple[_Message, allocator_pb2.AllocateResponse, str], None]:
    """Yield (message, response, replica address), reconnecting as needed.

    `producers` fill `in_flight`. Their exceptions are raised after the last response.
    """
    tasks = [asyncio.create_task(producer) for producer in producers]
    retry = StreamRetry(caller, timeout)
    try:
        while not in_flight.finished:
            address = caller.router.pick()
            responses = caller.router.transport(address).duplex(
                method, in_flight.feed(), allocator_pb2.AllocateResponse
            )
            try:
                async with closing(responses) as stream:
                    async for response in stream:
                        retry.reset()
                        yield in_flight.acknowledge(response), response, address
                    if not in_flight.finished:
                        raise OutcomeUnknown(f"{address} ended the stream")
            except (Unavailable, OutcomeUnknown) as error:
                await retry.handle_failure(
                    address, error, maybe_applied=in_flight.may_have_applied(error)
                )
            except InvalidRequest as error:
                if error.field != _UNKNOWN_COLUMNS_FIELD or not in_flight.split_batches():
                    raise
        for task in tasks:
            await task
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        in_flight.close()


class _InFlight:
    """Unacknowledged messages, oldest first. The current stream has sent the first `_sent`."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self.batching_disabled = False
        """Set when the server does not support columnar stream messages."""
        self._waiting: deque[_Message] = deque()
        self._changed = asyncio.Event()
        self._acknowledged = asyncio.Event()
        self._sent = 0
        self._generation = 0
        self._maybe_applied: set[_Message] = set()
        self._complete = False

    @property
    def finished(self) -> bool:
        """Whether the input has ended and every message has a response."""
        return self._complete and not self._waiting

    async def wait_for_slot(self) -> None:
        """Wait until fewer than `MESSAGES_MAX` messages are unacknowledged."""
        while len(self._waiting) >= MESSAGES_MAX:
            self._acknowledged.clear()
            await self._acknowledged.wait()

    def add(self, message: _Message) -> None:
        """Queue a message for sending."""
        self._waiting.append(message)
        self._changed.set()

    def end(self) -> None:
        """Mark the end of the input."""
        self._complete = True
        self._changed.set()

    def may_have_applied(self, error: RaftallocError) -> bool:
        """Record a stream failure and report whether a pending message may have been applied."""
        if isinstance(error, OutcomeUnknown):
            self._maybe_applied.update(list(self._waiting)[: self._sent])
        elif isinstance(error, Overloaded):
            # A follower forwards messages concurrently, so only the first is known to be shed.
            self._maybe_applied.update(list(self._waiting)[1 : self._sent])
        return any(message in self._maybe_applied for message in self._waiting)

    def split_batches(self) -> bool:
        """Split batches that an older replica rejected unapplied. Return False if impossible."""
        packed = [each for each in self._waiting if each.payload.HasField("columns")]
        if not packed or not all(each.requests for each in packed):
            return False
        self.batching_disabled = True
        single = [_Message(each, [], [each]) for old in self._waiting for each in old.requests]
        single[-1].sequence_ranges = [
            sequence_range for old in self._waiting for sequence_range in old.sequence_ranges
        ]
        self._waiting = deque(single)
        return True

    async def feed(self) -> AsyncIterator[allocator_pb2.AllocateRequest]:
        """Yield the messages for a new stream, starting with unacknowledged ones."""
        self._sent = 0
        self._generation += 1
        generation = self._generation
        while (
            generation == self._generation
        ):  # A failed stream may briefly keep polling its iterator.
            if self._sent < len(self._waiting):
                self._sent += 1
                yield self._waiting[self._sent - 1].payload
            elif self._complete:
                return
            else:
                self._changed.clear()
                await self._changed.wait()

    def acknowledge(self, response: allocator_pb2.AllocateResponse) -> _Message:
        """Remove and return the oldest message, which this response acknowledges."""
        message = self._waiting.popleft()
        if is_session_expired(
            response.columns if message.payload.HasField("columns") else response
        ):
            for sequence_range in message.sequence_ranges:
                self.caller.sessions.forget(sequence_range.session)
        self._maybe_applied.discard(message)
        self._sent -= 1
        self._release_sequences(message)
        self._acknowledged.set()
        return message

    def close(self) -> None:
        """Drop the remaining messages and release their sequence numbers."""
        for message in self._waiting:
            self._release_sequences(message)
        self._waiting.clear()

    def _release_sequences(self, message: _Message) -> None:
        self.caller.sessions.release(*message.sequence_ranges)


class _RequestBuffer:
    """Requests read from the caller but not yet packed into a message."""

    def __init__(self) -> None:
        self.slots = asyncio.Semaphore(REQUESTS_IN_FLIGHT_MAX)
        self._waiting: deque[allocator_pb2.AllocateRequest] = deque()
        self._changed = asyncio.Event()
        self._complete = False

    async def fill(self, requests: AsyncIterable[allocator_pb2.AllocateRequest]) -> None:
        """Read ahead in a separate task, so that requests accumulate into batches."""
        try:
            async for request in requests:
                await self.slots.acquire()
                copy = allocator_pb2.AllocateRequest()
                copy.CopyFrom(request)
                self._waiting.append(copy)
                self._changed.set()
        finally:
            self._complete = True
            self._changed.set()

    async def wait_for_request(self) -> bool:
        """Wait for a request. Return False at the end of the input."""
        while not self._waiting and not self._complete:
            self._changed.clear()
            await self._changed.wait()
        return bool(self._waiting)

    def next_is_batchable(self) -> bool:
        return is_batchable(self._waiting[0])

    def pop_batch(self, limit: int) -> list[allocator_pb2.AllocateRequest]:
        """Pop the next request and the batchable ones after it, up to `limit` in total."""
        batch = [self._waiting.popleft()]
        while self._waiting and len(batch) < limit and is_batchable(self._waiting[0]):
            batch.append(self._waiting.popleft())
        return batch


async def _pack_requests(buffer: _RequestBuffer, in_flight: _InFlight) -> None:
    """Pack buffered requests whenever the pipeline has a free slot."""
    try:
        while await buffer.wait_for_request():
            if buffer.next_is_batchable() and not in_flight.batching_disabled:
                await in_flight.wait_for_slot()
                batch = buffer.pop_batch(ROWS_MAX)
            else:  # Waiting cannot produce a larger batch.
                batch = buffer.pop_batch(1)
            fields = empty_idempotencies(batch)
            sequence_ranges = await in_flight.caller.sessions.acquire_ranges(len(fields))
            fill_idempotencies(fields, sequence_ranges)
            payload = (
                batch[0] if len(batch) == 1 else allocator_pb2.AllocateRequest(columns=pack(batch))
            )
            in_flight.add(_Message(payload, sequence_ranges, batch))
    finally:
        in_flight.end()


async def _enqueue_batches(
    requests: AsyncIterable[allocator_pb2.ApplyRequest], in_flight: _InFlight
) -> None:
    """Queue columnar requests, assigning sequence numbers where missing."""
    try:
        async for request in requests:
            await in_flight.wait_for_slot()
            payload = allocator_pb2.AllocateRequest(columns=request)
            count = 0 if request.session else len(request.form)
            sequence_ranges = await in_flight.caller.sessions.acquire_ranges(count)
            fill_columns(payload.columns, sequence_ranges)
            in_flight.add(_Message(payload, sequence_ranges))
    finally:
        in_flight.end()

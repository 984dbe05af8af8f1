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
from raftalloc.client.batching.columns import ROWS_MAX, fits, pack, unpack
from raftalloc.client.rpc.retry import is_expired
from raftalloc.client.rpc.streams import Patience, closing
from raftalloc.errors import InvalidRequest, OutcomeUnknown, RaftallocError, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Coroutine, Sequence
    from typing import Any

    from raftalloc.client.rpc.retry import Caller
    from raftalloc.client.rpc.sessions import Stamp

MESSAGES_MAX: Final = 4
"""Pipeline depth: one message each being built, transmitted, synced and applied."""
UNDER_WAY_MAX: Final = MESSAGES_MAX * ROWS_MAX
"""Maximum requests read ahead of their responses. Fits in one idempotency session's window."""
_COLUMNS: Final = allocator_pb2.AllocateRequest.DESCRIPTOR.fields_by_name["columns"]
_UNKNOWN: Final = f"field {_COLUMNS.number}"
"""The unknown field reported by older replicas that lack columnar streaming."""


@dataclass(slots=True, eq=False)
class _Message:
    """A stream message. `requests` holds the originals if each needs its own response."""

    sent: allocator_pb2.AllocateRequest
    stamps: list[Stamp]
    requests: Sequence[allocator_pb2.AllocateRequest] = ()


async def allocate_stream(
    caller: Caller,
    method: str,
    requests: AsyncIterable[allocator_pb2.AllocateRequest],
    *,
    timeout: float | None = None,
) -> AsyncGenerator[allocator_pb2.AllocateResponse, None]:
    """Yield one response per request, in order, with bounded read-ahead.

    An error for one request is raised in place of its response and ends the stream. Raises
    `OutcomeUnknown` if unacknowledged requests may have been applied.
    """
    under_way, taken = _UnderWay(caller), _Taken()
    pumps = (_pack(taken, under_way), taken.fill(requests))
    async with contextlib.aclosing(
        _converse(caller, method, under_way, pumps, timeout)
    ) as conversation:
        async for message, answer, address in conversation:
            if not message.sent.HasField("columns"):
                taken.room.release()
                yield answer
                continue
            for each in unpack(message.sent.columns, answer.columns, address):
                taken.room.release()
                if isinstance(each, RaftallocError):
                    raise each
                assert isinstance(each, allocator_pb2.AllocateResponse), (
                    "expected an Allocate response"
                )
                yield each


async def apply_stream(
    caller: Caller,
    method: str,
    requests: AsyncIterable[allocator_pb2.ApplyRequest],
    *,
    timeout: float | None = None,
) -> AsyncGenerator[allocator_pb2.ApplyResponse, None]:
    """Yield one response per columnar request, in order, with `MESSAGES_MAX` in flight."""
    under_way = _UnderWay(caller)
    pumps = (_fill(requests, under_way),)
    async with contextlib.aclosing(
        _converse(caller, method, under_way, pumps, timeout)
    ) as conversation:
        async for _, answer, _ in conversation:
            yield answer.columns


async def _converse(
    caller: Caller,
    method: str,
    under_way: _UnderWay,
    pumps: Sequence[Coroutine[Any, Any, None]],
    timeout: float | None,
) -> AsyncGenerator[tuple[_Message, allocator_pb2.AllocateResponse, str], None]:
    """Yield (message, response, replica address), reconnecting as needed.

    `producers` fill `in_flight`. Their exceptions are raised after the last response.
    """
    tasks = [asyncio.create_task(pump) for pump in pumps]
    patience = Patience(caller, timeout)
    try:
        while not under_way.finished:
            address = caller.router.pick()
            responses = caller.router.transport(address).duplex(
                method, under_way.feed(), allocator_pb2.AllocateResponse
            )
            try:
                async with closing(responses) as stream:
                    async for response in stream:
                        patience.answered()
                        yield under_way.answered(response), response, address
                    if not under_way.finished:
                        raise OutcomeUnknown(f"{address} ended the stream")
            except (Unavailable, OutcomeUnknown) as error:
                await patience.broken(address, error, maybe_done=under_way.maybe_done(error))
            except InvalidRequest as error:
                if error.field != _UNKNOWN or not under_way.take_apart():
                    raise
        for task in tasks:
            await task
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        under_way.close()


class _UnderWay:
    """Unacknowledged messages, oldest first. The current stream has sent the first `_sent`."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self.alone = False
        """Set when the server does not support columnar stream messages."""
        self._waiting: deque[_Message] = deque()
        self._changed = asyncio.Event()
        self._answered = asyncio.Event()
        self._sent = 0
        self._streams = 0
        self._unknown: set[_Message] = set()
        self._complete = False

    @property
    def finished(self) -> bool:
        """Whether the input has ended and every message has a response."""
        return self._complete and not self._waiting

    async def room(self) -> None:
        """Wait until fewer than `MESSAGES_MAX` messages are unacknowledged."""
        while len(self._waiting) >= MESSAGES_MAX:
            self._answered.clear()
            await self._answered.wait()

    def add(self, message: _Message) -> None:
        """Queue a message for sending."""
        self._waiting.append(message)
        self._changed.set()

    def end(self) -> None:
        """Mark the end of the input."""
        self._complete = True
        self._changed.set()

    def maybe_done(self, error: RaftallocError) -> bool:
        """Record a stream failure and report whether a pending message may have been applied."""
        if isinstance(error, OutcomeUnknown):
            self._unknown.update(list(self._waiting)[: self._sent])
        return any(message in self._unknown for message in self._waiting)

    def take_apart(self) -> bool:
        """Split batches that an older replica rejected unapplied. Return False if impossible."""
        packed = [each for each in self._waiting if each.sent.HasField("columns")]
        if not packed or not all(each.requests for each in packed):
            return False
        self.alone = True
        single = [_Message(each, [], [each]) for old in self._waiting for each in old.requests]
        single[-1].stamps = [stamp for old in self._waiting for stamp in old.stamps]
        self._waiting = deque(single)
        return True

    async def feed(self) -> AsyncIterator[allocator_pb2.AllocateRequest]:
        """Yield the messages for a new stream, starting with unacknowledged ones."""
        self._sent = 0
        self._streams += 1
        mine = self._streams
        while mine == self._streams:  # A failed stream may briefly keep polling its iterator.
            if self._sent < len(self._waiting):
                self._sent += 1
                yield self._waiting[self._sent - 1].sent
            elif self._complete:
                return
            else:
                self._changed.clear()
                await self._changed.wait()

    def answered(self, answer: allocator_pb2.AllocateResponse) -> _Message:
        """Remove and return the oldest message, which this response acknowledges."""
        message = self._waiting.popleft()
        if is_expired(answer.columns if message.sent.HasField("columns") else answer):
            for stamp in message.stamps:
                self.caller.sessions.forget(stamp.session)
        self._unknown.discard(message)
        self._sent -= 1
        self._forget(message)
        self._answered.set()
        return message

    def close(self) -> None:
        """Drop the remaining messages and release their sequence numbers."""
        for message in self._waiting:
            self._forget(message)
        self._waiting.clear()

    def _forget(self, message: _Message) -> None:
        for stamp in message.stamps:
            self.caller.sessions.done(stamp)


class _Taken:
    """Requests read from the caller but not yet packed into a message."""

    def __init__(self) -> None:
        self.room = asyncio.Semaphore(UNDER_WAY_MAX)
        self._waiting: deque[allocator_pb2.AllocateRequest] = deque()
        self._changed = asyncio.Event()
        self._complete = False

    async def fill(self, requests: AsyncIterable[allocator_pb2.AllocateRequest]) -> None:
        """Read ahead in a separate task, so that requests accumulate into batches."""
        try:
            async for request in requests:
                await self.room.acquire()
                taken = allocator_pb2.AllocateRequest()
                taken.CopyFrom(request)
                self._waiting.append(taken)
                self._changed.set()
        finally:
            self._complete = True
            self._changed.set()

    async def some(self) -> bool:
        """Wait for a request. Return False at the end of the input."""
        while not self._waiting and not self._complete:
            self._changed.clear()
            await self._changed.wait()
        return bool(self._waiting)

    def share(self) -> bool:
        return fits(self._waiting[0])

    def next(self, most: int) -> list[allocator_pb2.AllocateRequest]:
        """Pop the next request and the batchable ones after it, up to `limit` in total."""
        run = [self._waiting.popleft()]
        while self._waiting and len(run) < most and fits(self._waiting[0]):
            run.append(self._waiting.popleft())
        return run


async def _pack(taken: _Taken, under_way: _UnderWay) -> None:
    """Pack buffered requests whenever the pipeline has a free slot."""
    try:
        while await taken.some():
            if taken.share() and not under_way.alone:
                await under_way.room()
                run = taken.next(ROWS_MAX)
            else:  # Waiting cannot produce a larger batch.
                run = taken.next(1)
            named = (each.idempotency for each in run)
            stamps = await under_way.caller.stamp(
                [each for each in named if not (each.session or each.key)]
            )
            sent = run[0] if len(run) == 1 else allocator_pb2.AllocateRequest(columns=pack(run))
            under_way.add(_Message(sent, stamps, run))
    finally:
        under_way.end()


async def _fill(requests: AsyncIterable[allocator_pb2.ApplyRequest], under_way: _UnderWay) -> None:
    """Queue columnar requests, assigning sequence numbers where missing."""
    try:
        async for request in requests:
            await under_way.room()
            sent = allocator_pb2.AllocateRequest(columns=request)
            stamps = [] if request.session else await under_way.caller.stamp_rows(sent.columns)
            under_way.add(_Message(sent, stamps))
    finally:
        under_way.end()

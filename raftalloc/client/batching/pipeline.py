"""AllocateStream: messages go out while others are under way, and go on with another replica where one is lost.

What was not answered is sent again with the same idempotency, so that each operation is still carried out once. A
stream gives up once it has been without an answer for its whole timeout, however often it broke meanwhile.

Requests that are there together go as one message of columns; one that comes alone goes at once, as it is.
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
"""Under way: one is decided, one synced, one on its way, one made."""
UNDER_WAY_MAX: Final = MESSAGES_MAX * ROWS_MAX
"""Requests that are taken ahead of their answers; an idempotency session has room for as many."""
_COLUMNS: Final = allocator_pb2.AllocateRequest.DESCRIPTOR.fields_by_name["columns"]
_UNKNOWN: Final = f"field {_COLUMNS.number}"
"""What a replica of an older version says it does not know."""


@dataclass(slots=True, eq=False)
class _Message:
    """One of the stream. requests: what it says, where somebody waits for the answer to each."""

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
    """One response per request, in their order; at most UNDER_WAY_MAX requests are taken ahead of their answers.

    What is wrong with a request is raised in place of its answer, and ends the stream. Raises OutcomeUnknown where
    requests that have no answer yet may have been carried out.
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
                assert isinstance(each, allocator_pb2.AllocateResponse), "what Allocate answers"
                yield each


async def apply_stream(
    caller: Caller,
    method: str,
    requests: AsyncIterable[allocator_pb2.ApplyRequest],
    *,
    timeout: float | None = None,
) -> AsyncGenerator[allocator_pb2.ApplyResponse, None]:
    """The same for columns: one response per message, in their order; MESSAGES_MAX are under way."""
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
    """Each message with its answer, and who gave it. pumps: they fill `under_way`; what they raise comes last."""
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
    """The messages that have no answer yet, oldest first; `_sent` of them have gone out on the present stream."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self.alone = False
        """Whether each request goes by itself: the group does not know columns here."""
        self._waiting: deque[_Message] = deque()
        self._changed = asyncio.Event()
        self._answered = asyncio.Event()
        self._sent = 0
        self._streams = 0
        self._unknown: set[_Message] = set()
        self._complete = False

    @property
    def finished(self) -> bool:
        """Whether no message is left to answer or to come."""
        return self._complete and not self._waiting

    async def room(self) -> None:
        """Wait until fewer than MESSAGES_MAX have no answer."""
        while len(self._waiting) >= MESSAGES_MAX:
            self._answered.clear()
            await self._answered.wait()

    def add(self, message: _Message) -> None:
        """The next to be sent."""
        self._waiting.append(message)
        self._changed.set()

    def end(self) -> None:
        """No more will come."""
        self._complete = True
        self._changed.set()

    def maybe_done(self, error: RaftallocError) -> bool:
        """After a break: whether one of those without an answer may have been carried out."""
        if isinstance(error, OutcomeUnknown):
            self._unknown.update(list(self._waiting)[: self._sent])
        return any(message in self._unknown for message in self._waiting)

    def take_apart(self) -> bool:
        """After a replica that knows no columns, and did nothing with them: each request by itself, if it can be."""
        packed = [each for each in self._waiting if each.sent.HasField("columns")]
        if not packed or not all(each.requests for each in packed):
            return False
        self.alone = True
        single = [_Message(each, [], [each]) for old in self._waiting for each in old.requests]
        single[-1].stamps = [stamp for old in self._waiting for stamp in old.stamps]
        self._waiting = deque(single)
        return True

    async def feed(self) -> AsyncIterator[allocator_pb2.AllocateRequest]:
        """What a new stream must send: first what the last one left unanswered."""
        self._sent = 0
        self._streams += 1
        mine = self._streams
        while mine == self._streams:  # a stream that broke may still ask for a moment
            if self._sent < len(self._waiting):
                self._sent += 1
                yield self._waiting[self._sent - 1].sent
            elif self._complete:
                return
            else:
                self._changed.clear()
                await self._changed.wait()

    def answered(self, answer: allocator_pb2.AllocateResponse) -> _Message:
        """The oldest has its answer."""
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
        """Nobody waits for the rest."""
        for message in self._waiting:
            self._forget(message)
        self._waiting.clear()

    def _forget(self, message: _Message) -> None:
        for stamp in message.stamps:
            self.caller.sessions.done(stamp)


class _Taken:
    """Requests that were taken and are in no message yet."""

    def __init__(self) -> None:
        self.room = asyncio.Semaphore(UNDER_WAY_MAX)
        self._waiting: deque[allocator_pb2.AllocateRequest] = deque()
        self._changed = asyncio.Event()
        self._complete = False

    async def fill(self, requests: AsyncIterable[allocator_pb2.AllocateRequest]) -> None:
        """Take requests while there is room. Apart from the messages, so that those that come meanwhile share one."""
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
        """Wait for one; False: there will be none."""
        while not self._waiting and not self._complete:
            self._changed.clear()
            await self._changed.wait()
        return bool(self._waiting)

    def share(self) -> bool:
        """Whether the next may go with others."""
        return fits(self._waiting[0])

    def next(self, most: int) -> list[allocator_pb2.AllocateRequest]:
        """The next, and as many behind it as may go with it."""
        run = [self._waiting.popleft()]
        while self._waiting and len(run) < most and fits(self._waiting[0]):
            run.append(self._waiting.popleft())
        return run


async def _pack(taken: _Taken, under_way: _UnderWay) -> None:
    """Make messages of what there is, whenever there is room for one."""
    try:
        while await taken.some():
            if taken.share() and not under_way.alone:
                await under_way.room()
                run = taken.next(ROWS_MAX)
            else:  # nothing would be gained by waiting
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
    """Each message of columns as it is, but for its sequences."""
    try:
        async for request in requests:
            await under_way.room()
            sent = allocator_pb2.AllocateRequest(columns=request)
            stamps = [] if request.session else await under_way.caller.stamp_rows(sent.columns)
            under_way.add(_Message(sent, stamps))
    finally:
        under_way.end()

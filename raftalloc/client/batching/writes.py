"""Calls that are made at the same time go to the group as one: callers see calls, the wire sees batches.

What is asked within one turn of the event loop makes a batch, and what comes while UNDER_WAY_MAX of them are under way
makes the next; a caller alone sends its own call and waits for nobody. Idempotency, attempts and routing are the
batch's (calls.py), since each of them costs more than what a call carries; answer, exception and deadline are those of
each call.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from google.protobuf.message import Message

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.batching.columns import (
    ROWS_MAX,
    answers,
    fits,
    operation_of,
    pack_rows,
    row_of,
)
from raftalloc.client.rpc.retry import check_timeout
from raftalloc.client.rpc.status import UnknownMethod
from raftalloc.errors import (
    Forbidden,
    InvalidRequest,
    OutcomeUnknown,
    RaftallocError,
    Unavailable,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.client.batching.columns import Operation, Row
    from raftalloc.client.rpc.retry import Caller

Answer = TypeVar("Answer", bound=Message)

UNDER_WAY_MAX: Final = 2
"""One is decided while the next is on its way."""
APART_S: Final = 10.0
"""So long each call goes by itself where a replica of an older version knew no batches."""
_APPLY: Final = "/raftalloc.api.v1.Allocator/Apply"
_THE_GROUP: Final = "the group"


@dataclass(slots=True, eq=False)
class _Call:
    """One caller's. `until`: the loop's time at which it has waited long enough."""

    method: str
    row: Row
    response_type: type[Message]
    until: float
    answered: asyncio.Future[Any]


@dataclass(slots=True, eq=False)
class _Batch:
    """Calls that were sent. `until`: when it ends by itself."""

    calls: list[_Call]
    until: float


class Gathering:
    """Makes changes, as Caller does, for many at once. Belongs to the event loop of its first call."""

    def __init__(self, caller: Caller) -> None:
        """`caller` makes the calls."""
        self._caller = caller
        self._waiting: deque[_Call] = deque()
        self._batches: dict[asyncio.Task[None], _Batch] = {}
        self._due = False
        self._timer: asyncio.TimerHandle | None = None
        self._apart_until = 0.0

    async def change(
        self,
        method: str,
        request: Operation,
        response_type: type[Answer],
        *,
        timeout: float | None = None,
    ) -> Answer:
        """As Caller.change."""
        caller = self._caller
        loop = asyncio.get_running_loop()
        now = loop.time()
        if now < self._apart_until or request.HasField("idempotency") or not fits(request):
            return await caller.change(method, request, response_type, timeout=timeout)
        until = now + (caller.timeout if timeout is None else check_timeout(timeout))
        answered = loop.create_future()
        self._waiting.append(_Call(method, row_of(request), response_type, until, answered))
        if self._timer is None or until < self._timer.when():
            self._watch_time(until)
        if not self._due:
            self._send_soon()
        return cast("Answer", await answered)

    async def close(self) -> None:
        """Calls under way end."""
        if self._timer is not None:
            self._timer.cancel()
        waiting, self._waiting = self._waiting, deque()
        for call in waiting:
            _fail(call, Unavailable("not sent: the client is closed"))
        under_way = list(self._batches)
        for task in under_way:
            task.cancel()
        await asyncio.gather(*under_way, return_exceptions=True)

    def _send_soon(self) -> None:
        """At the end of this turn of the loop, when all that is to come with it has come."""
        if not self._due and self._waiting and len(self._batches) < UNDER_WAY_MAX:
            self._due = True
            asyncio.get_running_loop().call_soon(self._send)

    def _send(self) -> None:
        self._due = False
        calls: list[_Call] = []
        while self._waiting and len(calls) < ROWS_MAX:
            call = self._waiting.popleft()
            if not call.answered.done():
                calls.append(call)
        if calls:
            # They were made at the same time, and have no order: renewals that stand together cost the group a tenth.
            calls.sort(key=lambda call: call.response_type is not allocator_pb2.RenewResponse)
            batch = _Batch(calls, max(call.until for call in calls))
            task = asyncio.create_task(self._ask(batch), name="batch")
            self._batches[task] = batch
            task.add_done_callback(self._ended)
        self._send_soon()

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Make room for the next. Whatever happened, nobody is left without an answer."""
        for call in self._batches.pop(task).calls:
            if not call.answered.done():
                _fail(call, OutcomeUnknown("the call ended without an answer"))
        self._send_soon()
        if not task.cancelled():
            task.result()

    async def _ask(self, batch: _Batch) -> None:
        """Answer each call of a batch."""
        calls = batch.calls
        if len(calls) == 1:
            await self._ask_alone(calls[0])
            return
        packed, forms = pack_rows([call.row for call in calls])
        try:
            answer = await self._caller.change(
                _APPLY, packed, allocator_pb2.ApplyResponse, timeout=_left(batch.until)
            )
            told = answers(forms, packed.form[:], answer, _THE_GROUP)
        except (UnknownMethod, InvalidRequest, Forbidden) as error:
            # An older replica, or a "no" that may be meant for one of them only: each is told by itself.
            if isinstance(error, UnknownMethod):
                self._apart_until = asyncio.get_running_loop().time() + APART_S
            await asyncio.gather(
                *(self._ask_alone(call) for call in calls if not call.answered.done())
            )
        except RaftallocError as error:
            for call in calls:
                _fail(call, error)
        else:
            for call, found in zip(calls, told, strict=True):
                if isinstance(found, RaftallocError):
                    _fail(call, found)
                elif not call.answered.done():
                    call.answered.set_result(found)

    async def _ask_alone(self, call: _Call) -> None:
        """As if nothing were gathered."""
        try:
            found = await self._caller.change(
                call.method, operation_of(call.row), call.response_type, timeout=_left(call.until)
            )
        except RaftallocError as error:
            _fail(call, error)
        else:
            if not call.answered.done():
                call.answered.set_result(found)

    def _watch_time(self, until: float) -> None:
        """Look at the calls then, unless that is done earlier."""
        if self._timer is None or until < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_at(until, self._look)

    def _look(self) -> None:
        """Give up the calls whose time is over, and look again when the next one's is.

        A batch that ends now does so by itself, and knows whether anything may have been done.
        """
        self._timer = None
        now = asyncio.get_running_loop().time()
        for batch in self._batches.values():
            if batch.until > now:
                self._give_up(batch.calls, now, OutcomeUnknown("no answer in time"))
        self._give_up(self._waiting, now, Unavailable("not sent in time"))

    def _give_up(self, calls: Iterable[_Call], now: float, error: RaftallocError) -> None:
        for call in calls:
            if call.answered.done():
                continue
            if call.until > now:
                self._watch_time(call.until)
            else:
                _fail(call, error)


def _left(until: float) -> float:
    """Seconds."""
    return max(until - asyncio.get_running_loop().time(), 0.001)


def _fail(call: _Call, error: RaftallocError) -> None:
    if not call.answered.done():
        call.answered.set_exception(error)

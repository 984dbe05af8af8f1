"""Coalesce concurrent allocate, renew and release calls into Apply RPCs.

Calls made in one event-loop iteration form a batch. Calls made while `BATCHES_IN_FLIGHT_MAX`
batches are outstanding form the next one. A lone call is sent individually without waiting.
Idempotency, retries and routing are handled per batch to amortize their cost; each call keeps its
own result, exception and deadline.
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
"""One batch is applied while the next is in transit."""
APART_S: Final = 10.0
"""How long batching stays off after reaching an older replica that does not support it."""
_APPLY: Final = "/raftalloc.api.v1.Allocator/Apply"
_THE_GROUP: Final = "the cluster"


@dataclass(slots=True, eq=False)
class _Call:
    """A pending call. `deadline` is in event-loop time."""

    method: str
    row: Row
    response_type: type[Message]
    until: float
    answered: asyncio.Future[Any]


@dataclass(slots=True, eq=False)
class _Batch:
    """Calls in flight, and the latest of their deadlines."""

    calls: list[_Call]
    until: float


class Gathering:
    """A batching front end to `Caller.write`. Bound to the event loop of its first call."""

    def __init__(self, caller: Caller) -> None:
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
        """Send a write like `Caller.write`, in a batch if it is eligible."""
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
        """Fail queued calls and cancel batches in flight."""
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
        """Defer the send so that calls from the same event-loop iteration can join."""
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
            # Concurrent calls are unordered, and the server applies adjacent renewals much faster.
            calls.sort(key=lambda call: call.response_type is not allocator_pb2.RenewResponse)
            batch = _Batch(calls, max(call.until for call in calls))
            task = asyncio.create_task(self._ask(batch), name="batch")
            self._batches[task] = batch
            task.add_done_callback(self._ended)
        self._send_soon()

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Fail any unresolved calls and free the batch's slot."""
        for call in self._batches.pop(task).calls:
            if not call.answered.done():
                _fail(call, OutcomeUnknown("the call ended without a response"))
        self._send_soon()
        if not task.cancelled():
            task.result()

    async def _ask(self, batch: _Batch) -> None:
        """Send a batch and resolve each call's future."""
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
            # The replica lacks Apply, or the error may concern only one call. Retry individually.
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
        """Schedule a deadline check, unless an earlier one is pending."""
        if self._timer is None or until < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_at(until, self._look)

    def _look(self) -> None:
        """Fail expired calls and arm the timer for the next deadline.

        An expiring batch is left to its retry loop, which knows whether it may have been applied.
        """
        self._timer = None
        now = asyncio.get_running_loop().time()
        for batch in self._batches.values():
            if batch.until > now:
                self._give_up(batch.calls, now, OutcomeUnknown("timed out waiting for a response"))
        self._give_up(self._waiting, now, Unavailable("timed out before the request was sent"))

    def _give_up(self, calls: Iterable[_Call], now: float, error: RaftallocError) -> None:
        for call in calls:
            if call.answered.done():
                continue
            if call.until > now:
                self._watch_time(call.until)
            else:
                _fail(call, error)


def _left(until: float) -> float:
    return max(until - asyncio.get_running_loop().time(), 0.001)


def _fail(call: _Call, error: RaftallocError) -> None:
    if not call.answered.done():
        call.answered.set_exception(error)

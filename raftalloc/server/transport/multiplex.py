"""Serve `Calls.Multiplex`: unary calls that share one stream.

Each call goes through the dispatcher like a unary RPC, so routing, access control, deadlines,
shedding, metrics and tracing need no second implementation.
"""

from __future__ import annotations

import asyncio
from collections import deque
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Final

from grpc import StatusCode

from raftalloc.api.multiplex import CALLS_PER_MESSAGE_MAX, DELAY_MS_MAX, PACKED_BYTES_MAX
from raftalloc.api.v1.calls_pb2 import MultiplexRequest, MultiplexResponse, UnaryResult
from raftalloc.errors import InvalidRequest, OutcomeUnknown, Unavailable
from raftalloc.memory import drop_tracebacks
from raftalloc.server import validation
from raftalloc.server.rpc import (
    AUTHORIZATION,
    BULK_BYTES_MIN,
    CERTIFICATE_KEY,
    DEFAULT_PRINCIPAL,
    HOP,
    PRINCIPAL_KEY,
    READ,
    REQUEST_ID,
    TARGET,
    Call,
    parse_message,
)
from raftalloc.server.status import RETRY_AFTER, PassedOn, Status, error_to_status
from raftalloc.server.unknown_fields import reject_unknown_fields
from raftalloc.tracing.switch import CONTEXT_KEYS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine

    from raftalloc.api.v1.calls_pb2 import UnaryCall
    from raftalloc.server.transport.dispatch import Dispatcher

OPEN_CALLS_MAX: Final = 8_192
UNPARSED_BYTES_MAX: Final = 4 << 20
UNSENT_BYTES_MAX: Final = 4 << 20
RESPONSE_BYTES_MAX: Final = 64 << 20
METADATA_BYTES_MAX: Final = 16 << 10
SHED_REPLY_DELAY_SECONDS: Final = 0.05
"""How long a shed call's error may wait to share a write, which is much of the cost of shedding."""
SHORT_TIMEOUT_SECONDS: Final = 1.0
"""Calls with a shorter timeout are answered at once, so that the delay cannot make them expire."""
_RESULT_OVERHEAD_BYTES: Final = 256
_CALL_KEYS: Final = (READ, REQUEST_ID, TARGET, *CONTEXT_KEYS)
"""The metadata that one call may set. Credentials come only from the stream."""
_FORWARDED_KEYS: Final = (*_CALL_KEYS, AUTHORIZATION, CERTIFICATE_KEY, HOP, PRINCIPAL_KEY)
"""The exception is a replica, which is trusted to name the original caller."""


class CallStream:
    """The server's side of one stream."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        caller: Call,
        write: Callable[[bytes], Awaitable[None]],
        on_error: Callable[[Exception], None] = lambda _: None,
    ) -> None:
        """Serve calls with the credentials of `caller`. Only one `write` runs at a time."""
        self._dispatcher = dispatcher
        self._caller = caller
        self._write = write
        self._on_error = on_error
        self.members: tuple[str, ...] = ()
        self._is_serving = False
        is_plaintext = caller.principal == DEFAULT_PRINCIPAL and not caller.certificates
        self._is_from_replica = caller.is_forwarded or (is_plaintext and HOP in caller.metadata)
        self._long_polls = 0
        self._open: dict[int, asyncio.Task[None]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        """Unlike `_open`, includes calls that are sending their result or being cancelled."""
        self._turn = asyncio.Lock()
        self._unparsed_bytes = 0
        self._unsent: deque[bytes] = deque()
        self._unsent_bytes = 0
        self._is_writing = False
        self._is_closing = False
        self._has_room = asyncio.Event()
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def serve(self, messages: AsyncIterator[bytes], message_bytes_max: int) -> None:
        """Serve until the input ends or `close` is called, and then finish the open calls."""
        self._is_serving = True
        await self._send(
            MultiplexResponse(
                message_bytes_max=message_bytes_max,
                accepts_forwarded=self._is_from_replica,
                members=self.members,
            )
        )
        reader = asyncio.create_task(self._read(messages), name="multiplex")
        try:
            await self._ended
            if self._is_closing:
                await self._send(MultiplexResponse(closing=True))
            while self._tasks:
                await asyncio.wait(self._tasks)
        finally:
            tasks = [reader, *self._tasks]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def announce(self, members: tuple[str, ...]) -> None:
        """Send the members' addresses if they are new to this client, but not before `serve`."""
        if members != self.members:
            self.members = members
            if self._is_serving and not self._ended.done():
                self._spawn(self._send_members())

    async def _send_members(self) -> None:
        await self._dispatcher.turnstile.wait()
        await self._send(MultiplexResponse(members=self.members))

    def close(self) -> None:
        """Refuse new calls, and end the stream after the open ones."""
        self._is_closing = True
        self._end()

    def _end(self, error: Exception | None = None) -> None:
        if self._ended.done():
            return
        if error is None:
            self._ended.set_result(None)
        else:
            self._ended.set_exception(error)

    async def _read(self, messages: AsyncIterator[bytes]) -> None:
        try:
            async for data in messages:
                message = parse_message(MultiplexRequest, data)
                if message.ping and not self._is_writing:
                    self._spawn(self._send(MultiplexResponse()))
                await self._dispatcher.message_turnstile.wait()
                self._receive(message, is_large=len(data) > BULK_BYTES_MIN)
                del data, message  # An idle stream must not keep them.
                while self._is_full:
                    self._has_room.clear()
                    await self._has_room.wait()
        except Exception as error:  # noqa: BLE001 - raised by `serve`
            self._end(error)
        self._end()

    @property
    def _is_full(self) -> bool:
        return (
            len(self._tasks) - self._long_polls >= OPEN_CALLS_MAX
            or self._unparsed_bytes >= UNPARSED_BYTES_MAX
            or self._unsent_bytes >= UNSENT_BYTES_MAX
        )

    def _receive(self, message: MultiplexRequest, *, is_large: bool) -> None:
        validation.max_items("calls", message.calls, CALLS_PER_MESSAGE_MAX)
        validation.max_items("cancel", message.cancel, CALLS_PER_MESSAGE_MAX)
        reject_unknown_fields(message)
        for sent in message.calls:
            if sent.id in self._open:
                raise InvalidRequest("id", f"call {sent.id} is still open", "use a new ID")
            # A part of a message keeps all of it in memory, and a long poll may last an hour.
            own = copy(sent) if is_large and len(message.calls) > 1 else sent
            self._open[sent.id] = self._spawn(self._run(own))
        for call_id in message.cancel:
            if call_id in self._open:
                self._open.pop(call_id).cancel()

    def _spawn(self, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        self._has_room.set()

    async def _run(self, sent: UnaryCall) -> None:
        caller = self._caller
        message = MultiplexResponse()
        call = Call(
            caller.principal, certificates=caller.certificates, expires_ms=caller.expires_ms
        )
        result = message.results.add(id=sent.id)
        try:
            result.response = await self._dispatch(sent, call)
        except Exception as error:  # noqa: BLE001 - the RPC boundary; the interceptor logs bugs
            self._on_error(error)
            status = error_to_status(drop_tracebacks(error))
            result.code = status.code.value[0]
            result.message = status.text
            call.trailing.update(status.trailing)
        except asyncio.CancelledError as error:
            drop_tracebacks(error)
            raise
        _set_trailers(result, call)
        if self._open.get(sent.id) is asyncio.current_task():
            del self._open[sent.id]
            await self._send(message, _reply_delay(call))

    async def _dispatch(self, sent: UnaryCall, call: Call) -> bytes:
        if self._is_closing:
            raise Unavailable("this replica is shutting down; try another replica")
        rpc = self._dispatcher.rpcs.get(sent.method)
        if rpc is None or rpc.client_streams or rpc.server_streams:
            problem = f"{sent.method!r:.120} is not a unary method"
            raise PassedOn(Status(StatusCode.UNIMPLEMENTED, problem))
        call.timeout_seconds = validation.duration_ms("timeout_ms", sent.timeout_ms) / 1000 or None
        call.metadata = self._caller.metadata
        if sent.metadata:
            keys = _FORWARDED_KEYS if self._is_from_replica else _CALL_KEYS
            call.metadata = {**call.metadata, **_parse_metadata(sent, keys)}
            if self._caller.is_forwarded:
                call.principal = str(call.metadata[PRINCIPAL_KEY])
                call.is_forwarded = True
                if CERTIFICATE_KEY in sent.metadata:
                    call.certificates += (sent.metadata[CERTIFICATE_KEY],)
        if sent.delay_ms:
            delay_ms = validation.duration_ms("delay_ms", sent.delay_ms)
            call.delay_seconds = min(delay_ms, DELAY_MS_MAX) / 1000
        request = sent.request
        wait = None
        if len(request) > BULK_BYTES_MIN and self._dispatcher.bulk_turns.expects_urgent_calls:
            wait = partial(self._wait_for_turn, len(request))
        if rpc.long_poll:
            self._long_polls += 1
            self._has_room.set()
        try:
            response = await self._dispatcher.unary(rpc, request, call, wait)
        finally:
            self._long_polls -= rpc.long_poll
        if len(response) > RESPONSE_BYTES_MAX - METADATA_BYTES_MAX:
            raise OutcomeUnknown("the response is too large; the request may have been applied")
        return response

    async def _wait_for_turn(self, size: int) -> None:
        """Start large calls one at a time, because even shedding them delays urgent calls.

        Each stream has its own queue, so a flood does not hold up other clients' batches.
        """
        self._unparsed_bytes += size
        try:
            async with self._turn:
                await asyncio.sleep(0)
                await self._dispatcher.bulk_turns.wait_for_urgent_calls()
        finally:
            self._unparsed_bytes -= size
            self._has_room.set()

    async def _send(self, message: MultiplexResponse, delay: float = 0) -> None:
        """Write the message after at most `delay` seconds, or leave it to the task that is writing."""
        self._unsent.append(message.SerializeToString())
        self._unsent_bytes += len(self._unsent[-1]) + _RESULT_OVERHEAD_BYTES
        if delay:
            await asyncio.sleep(delay)
        if self._is_writing:
            return
        self._is_writing = True
        try:
            while self._unsent:
                await self._write(self._take_unsent())
                self._has_room.set()
        except Exception:  # noqa: BLE001 - gRPC raises several types once the client has gone
            self._end(OutcomeUnknown("the stream has ended"))
        finally:
            self._is_writing = False

    def _take_unsent(self) -> bytes:
        """Join messages, which protobuf parses as one with all of their results."""
        parts = [self._unsent.popleft()]
        size = len(parts[0])
        while self._unsent and size + len(self._unsent[0]) <= PACKED_BYTES_MAX:
            parts.append(self._unsent.popleft())
            size += len(parts[-1])
        self._unsent_bytes -= size + len(parts) * _RESULT_OVERHEAD_BYTES
        return b"".join(parts)


def _parse_metadata(sent: UnaryCall, keys: tuple[str, ...]) -> dict[str, str]:
    """Apply gRPC's rules for headers, since a follower forwards these values as such."""
    metadata = {key: sent.metadata[key] for key in keys if key in sent.metadata}
    if len(metadata) < len(sent.metadata):
        raise InvalidRequest("metadata", "has an unknown key", f"use {', '.join(keys)}")
    text = "".join(metadata.values())
    if len(text) > METADATA_BYTES_MAX or not (text.isascii() and text.isprintable()):
        remedy = f"send at most {METADATA_BYTES_MAX} printable ASCII characters"
        raise InvalidRequest("metadata", "is too long or not printable", remedy)
    return metadata


def _reply_delay(call: Call) -> float:
    """Only shed calls wait. Their status code does not identify them: quota rejections share it."""
    has_time = call.timeout_seconds is None or call.timeout_seconds >= SHORT_TIMEOUT_SECONDS
    return SHED_REPLY_DELAY_SECONDS if RETRY_AFTER in call.trailing and has_time else 0


def _set_trailers(result: UnaryResult, call: Call) -> None:
    for key, value in call.trailing.items():
        if value:
            result.trailers[key] = value.encode() if isinstance(value, str) else value

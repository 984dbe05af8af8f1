"""Serve `Calls.Multiplex`: unary calls that share one stream.

Each call goes through the dispatcher like a unary RPC, so routing, access control, deadlines,
shedding, metrics and tracing need no second implementation. Frequent calls go to the intake loop,
and the others get a task. A stream has one task that reads and one that writes.
"""

import asyncio
from collections import deque
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Final

from grpc import StatusCode

from raftalloc.api.multiplex import (
    CALLS_PER_MESSAGE_MAX,
    DELAY_MS_MAX,
    PACKED_BYTES_MAX,
    REPLY_WAIT,
)
from raftalloc.api.v1.calls_pb2 import MultiplexRequest, MultiplexResponse, UnaryResult
from raftalloc.errors import InvalidRequest, OutcomeUnknown, Unavailable
from raftalloc.runtime.memory import drop_tracebacks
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
    from collections.abc import AsyncIterator, Awaitable, Callable

    from raftalloc.api.v1.calls_pb2 import UnaryCall
    from raftalloc.server.rpc import Rpc
    from raftalloc.server.transport.dispatch import Dispatcher
    from raftalloc.server.transport.intake import Ticket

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
_CALL_KEYS: Final = (READ, REPLY_WAIT, REQUEST_ID, TARGET, *CONTEXT_KEYS)
"""The metadata that one call may set. Credentials come only from the stream."""
_FORWARDED_KEYS: Final = (*_CALL_KEYS, AUTHORIZATION, CERTIFICATE_KEY, HOP, PRINCIPAL_KEY)
"""The exception is a replica, which is trusted to name the original caller."""


@dataclass(slots=True, eq=False)
class _OpenCall:
    """A call that awaits its result from `work`."""

    id: int
    rpc: Rpc
    request: bytes
    call: Call
    work: Ticket | asyncio.Task[None] | None = None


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
        self._has_new_members = False
        is_plaintext = caller.principal == DEFAULT_PRINCIPAL and not caller.certificates
        self._is_from_replica = caller.is_forwarded or (is_plaintext and HOP in caller.metadata)
        self._long_polls = 0
        self._open: dict[int, _OpenCall] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._turn = asyncio.Lock()
        self._unparsed_bytes = 0
        self._unsent: deque[bytes] = deque()
        self._unsent_bytes = 0
        self._is_writing = False
        self._is_closing = False
        self._has_ended = False
        self._error: Exception | None = None
        self._has_room = asyncio.Event()
        self._has_output = False
        self._writer_wakeup: asyncio.Future[None] | None = None
        """Cheaper than an event, which matters once per result."""
        self._flush_timer: asyncio.TimerHandle | None = None

    async def serve(self, messages: AsyncIterator[bytes], message_bytes_max: int) -> None:
        """Serve until the input ends or `close` is called, and then finish the open calls."""
        self._has_new_members = False
        self._send(
            MultiplexResponse(
                message_bytes_max=message_bytes_max,
                accepts_forwarded=self._is_from_replica,
                accepts_reply_wait=True,
                members=self.members,
            )
        )
        await self._flush()
        reader = asyncio.create_task(self._read(messages), name="multiplex")
        try:
            await self._write_until_done()
        finally:
            reader.cancel()
            self._cancel_all()
            await asyncio.gather(reader, *self._tasks, return_exceptions=True)

    async def _write_until_done(self) -> None:
        loop = asyncio.get_running_loop()
        while self._open or self._unsent or not self._has_ended:
            if not self._has_output:
                self._writer_wakeup = loop.create_future()
                await self._writer_wakeup
            self._has_output = False
            if self._has_new_members:
                await self._dispatcher.turnstile.wait()
                self._has_new_members = False
                self._send(MultiplexResponse(members=self.members))
            await self._flush()
        if self._error is not None:
            raise self._error

    def _wake_writer(self) -> None:
        self._has_output = True
        if self._writer_wakeup is not None and not self._writer_wakeup.done():
            self._writer_wakeup.set_result(None)

    def announce(self, members: tuple[str, ...]) -> None:
        """Send the members' addresses if they are new to this client, but not before `serve`."""
        if members != self.members:
            self.members = members
            self._has_new_members = not self._has_ended
            self._wake_writer()

    def close(self) -> None:
        """Refuse new calls, and end the stream after the open ones."""
        if not self._has_ended:
            self._send(MultiplexResponse(closing=True))
        self._is_closing = True
        self._end()

    def _end(self, error: Exception | None = None) -> None:
        """End the stream after the open calls, or at once with an error."""
        if error is not None and not self._has_ended:
            self._error = error
            self._cancel_all()
        self._has_ended = True
        if not self._open:
            self._wake_writer()

    async def _read(self, messages: AsyncIterator[bytes]) -> None:
        try:
            async for data in messages:
                message = parse_message(MultiplexRequest, data)
                if message.ping and not self._is_writing:
                    self._send(MultiplexResponse())
                await self._dispatcher.message_turnstile.wait()
                self._receive(message)
                del data, message  # An idle stream must not keep them.
                while self._is_full:
                    self._has_room.clear()
                    await self._has_room.wait()
        except Exception as error:  # noqa: BLE001 - raised by `serve`
            self._end(error)
        self._end()

    @property
    def _is_full(self) -> bool:
        unanswered = len(self._open) - self._long_polls + len(self._unsent) + self._is_writing
        return (
            unanswered >= OPEN_CALLS_MAX
            or self._unparsed_bytes >= UNPARSED_BYTES_MAX
            or self._unsent_bytes >= UNSENT_BYTES_MAX
        )

    def _receive(self, message: MultiplexRequest) -> None:
        calls, cancelled = message.calls, message.cancel
        validation.max_items("calls", calls, CALLS_PER_MESSAGE_MAX)
        validation.max_items("cancel", cancelled, CALLS_PER_MESSAGE_MAX)
        reject_unknown_fields(message)
        # Slices, because iterating over a protobuf list ends with a costly IndexError.
        for sent in calls[:]:
            if sent.id in self._open:
                raise InvalidRequest("id", f"call {sent.id} is still open", "use a new ID")
            self._start(sent)
        for call_id in cancelled[:]:
            if call_id in self._open:
                self._cancel(self._open[call_id])

    def _start(self, sent: UnaryCall) -> None:
        caller = self._caller
        call = Call(
            caller.principal,
            certificates=caller.certificates,
            expires_ms=caller.expires_ms,
            replica_id=caller.replica_id,
        )
        try:
            rpc = self._parse_envelope(sent, call)
        except (InvalidRequest, PassedOn, Unavailable) as error:
            self._send_result(sent.id, call, b"", error)
            return
        opened = self._open[sent.id] = _OpenCall(sent.id, rpc, sent.request, call)
        self._long_polls += rpc.long_poll
        ticket = self._dispatcher.try_start(
            rpc, opened.request, call, partial(self._finish, opened)
        )
        opened.work = ticket or self._spawn(opened)

    def _spawn(self, opened: _OpenCall) -> asyncio.Task[None]:
        task = asyncio.create_task(self._run(opened))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.remove)
        return task

    async def _run(self, opened: _OpenCall) -> None:
        size = len(opened.request)
        wait = None
        if size > BULK_BYTES_MIN and self._dispatcher.bulk_turns.expects_urgent_calls:
            wait = partial(self._wait_for_turn, size)
        try:
            response = await self._dispatcher.unary(opened.rpc, opened.request, opened.call, wait)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - the RPC boundary
            self._finish(opened, b"", error)
        else:
            self._finish(opened, response, None)

    def _finish(self, opened: _OpenCall, response: bytes, error: BaseException | None) -> None:
        """Answer a call, unless the client has cancelled it."""
        if error is not None:
            drop_tracebacks(error)
        elif len(response) > RESPONSE_BYTES_MAX - METADATA_BYTES_MAX:
            error = OutcomeUnknown("the response is too large; the request may have been applied")
        if self._open.get(opened.id) is opened:
            self._forget(opened)
            if error is None or isinstance(error, Exception):
                self._send_result(opened.id, opened.call, response, error)

    def _cancel(self, opened: _OpenCall) -> None:
        assert opened.work is not None, "an open call has been started"
        opened.work.cancel()
        self._forget(opened)

    def _cancel_all(self) -> None:
        for opened in list(self._open.values()):
            self._cancel(opened)

    def _forget(self, opened: _OpenCall) -> None:
        del self._open[opened.id]
        opened.work = None
        self._long_polls -= opened.rpc.long_poll
        self._has_room.set()
        if self._has_ended and not self._open:
            self._wake_writer()

    def _parse_envelope(self, sent: UnaryCall, call: Call) -> Rpc:
        """Return the method, and copy the timeout, metadata and delay to `call`."""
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
        return rpc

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

    def _send_result(
        self, call_id: int, call: Call, response: bytes, error: Exception | None
    ) -> None:
        message = MultiplexResponse()
        result = message.results.add(id=call_id)
        if error is None:
            result.response = response
        else:
            self._on_error(error)
            status = error_to_status(error)
            result.code = status.code.value[0]
            result.message = status.text
            call.trailing.update(status.trailing)
        result.MergeFromString(_encode_trailers(*call.trailing.items()))
        self._send(message, _reply_delay(call))

    def _send(self, message: MultiplexResponse, delay: float = 0) -> None:
        """Have the message written after at most `delay` seconds."""
        data = message.SerializeToString()
        self._unsent.append(data)
        self._unsent_bytes += len(data) + _RESULT_OVERHEAD_BYTES
        if not delay:
            self._wake_writer()
        elif self._flush_timer is None:
            self._flush_timer = asyncio.get_running_loop().call_later(delay, self._on_flush_timer)

    def _on_flush_timer(self) -> None:
        self._flush_timer = None
        self._wake_writer()

    async def _flush(self) -> None:
        self._is_writing = True
        try:
            while self._unsent:
                await self._write(self._take_unsent())
                self._has_room.set()
        except Exception:  # noqa: BLE001 - gRPC raises several types once the client has gone
            raise OutcomeUnknown("the stream has ended") from None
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


@lru_cache(maxsize=16)
def _encode_trailers(*trailing: tuple[str, str | bytes]) -> bytes:
    """Encode a result that has only trailers, which the calls of one entry share."""
    result = UnaryResult()
    trailers = result.trailers
    for key, value in trailing:
        if value:
            trailers[key] = value.encode() if isinstance(value, str) else value
    return result.SerializeToString()

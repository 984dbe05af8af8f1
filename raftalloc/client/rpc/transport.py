"""The `Transport` interface to one replica, and its gRPC implementation.

Replica selection is in `routing` and retries are in `retry`. `server.embedded` provides an
in-process implementation. Both implementations report RPC failures as `raftalloc.errors`
exceptions.
"""

import asyncio
import errno
import logging
from contextlib import nullcontext, suppress
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

import grpc
from google.protobuf.message import DecodeError, Message

from raftalloc.api.multiplex import PATH as MULTIPLEX
from raftalloc.client.rpc.channels import CONNECTION_OPTIONS, Channel, SecureChannels, Untrusted
from raftalloc.client.rpc.closed_port import ClosedPort
from raftalloc.client.rpc.multiplex import CallStream, is_multiplexed
from raftalloc.client.rpc.redial import HEALTH_CHECK, Redialer
from raftalloc.client.rpc.refused import RefusedCredentials
from raftalloc.client.rpc.status import (
    DELAY,
    ERROR,
    PING_AFTER,
    UNHURRIED_DELAY_S,
    Reconnected,
    from_rpc_error,
    is_connection_refused,
    is_handshake_timeout,
    parse_trailers,
)
from raftalloc.client.rpc.surge import SURGE_S
from raftalloc.client.rpc.tokens import check_plaintext_allowed, resolve_token
from raftalloc.errors import OutcomeUnknown, Unauthenticated, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence

    from raftalloc.client.rpc.members import Members
    from raftalloc.client.rpc.multiplex import Result
    from raftalloc.errors import RaftallocError
    from raftalloc.security.files import TlsFiles


RECEIVE_BYTES_MAX: Final = 64 << 20
"""The response to a batch of 10,000 can exceed the 4 MiB limit on requests."""
OPEN_TIMEOUT_S: Final = 5.0
_UNWATCHED: Final = nullcontext()

_OPTIONS: Final = (
    *CONNECTION_OPTIONS,
    ("grpc.max_receive_message_length", RECEIVE_BYTES_MAX),
    ("grpc.max_send_message_length", -1),
)


def _drop_poller_race(record: logging.LogRecord) -> bool:
    """Filter out harmless errors that grpcio logs when several event loops or threads use it.

    Concurrent loops both wake for a completion, and the slower one finds the shared socket empty.
    With consecutive loops, the second can receive a late completion for the first, which is closed.
    A thread that frees the last channel closes the socket, which a loop may be about to read.
    """
    error = record.exc_info[1] if record.exc_info else None
    is_late = isinstance(error, RuntimeError) and str(error) == "Event loop is closed"
    is_shut_down = isinstance(error, OSError) and error.errno == errno.EBADF
    is_harmless = is_late or is_shut_down or isinstance(error, BlockingIOError)
    return not (is_harmless and "PollerCompletionQueue" in str(record.msg))


logging.getLogger("asyncio").addFilter(_drop_poller_race)


class Transport(Protocol):
    """RPCs to one replica.

    `method` is a full path, such as `/raftalloc.api.v1.Allocator/Allocate`. Timeouts are in
    seconds.
    """

    async def unary[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Response, Mapping[str, str | bytes]]:
        """Return the response and trailing metadata. Keys ending in `-bin` hold bytes."""

    def stream[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Response]:
        """Stream responses until the replica ends the call or the generator is closed."""

    async def close(self) -> None:
        """Close the transport and abort calls in flight."""


class Contact(Enum):
    """The result of a health check."""

    CONNECTED = auto()
    HANDSHAKE_TIMED_OUT = auto()
    FAILED = auto()
    """An ordinary call will diagnose it."""


class GrpcTransport:
    """A gRPC `Transport` that connects lazily, in the event loop of its first call."""

    def __init__(
        self,
        address: str,
        tls: TlsFiles | None = None,
        token: str | None = None,
        members: Members | None = None,
        refused: RefusedCredentials | None = None,
    ) -> None:
        """Target `address` (host:port). Without `tls`, it must be a plaintext loopback replica.

        `token` defaults to `RAFTALLOC_TOKEN`. Pass "" to send none. With `members`, the transport keeps
        them current, and replaces a connection that is dead or leads to a replica that cannot serve.
        """
        token = resolve_token(token)
        if token and tls is None:
            check_plaintext_allowed(address)
        self._credentials = (("authorization", f"Bearer {token}"),) if token else ()
        self.address = address
        self._channels = SecureChannels(address, tls, _OPTIONS)
        self._members = members
        self._refused = refused or RefusedCredentials()
        self.on_members_lost: Callable[[], None] = lambda: None
        """Called when a stream that announced the members has ended."""
        self.on_port_reopened: Callable[[], None] = lambda: None
        self._redialer = Redialer(self._channels, lambda: self._may_be_balanced)
        self._closed_port: ClosedPort | None = None
        self._streams: list[CallStream] = []
        """The current stream comes last. The others are finishing their calls."""
        self._channel: Channel | None = None
        """The channel of the latest call."""
        self._closed = False

    async def unary[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Response, Mapping[str, str | bytes]]:
        """Return the response and trailing metadata of a unary call."""
        data = request.SerializeToString()
        result = None
        now = asyncio.get_running_loop().time
        deadline = now() + timeout
        options = dict(metadata)
        ping_after = float(options.get(PING_AFTER, 0))
        # A long poll has pings instead, and the renewal of a long lease can wait for its timeout.
        is_patient = ping_after or float(options.get(DELAY, 0)) >= UNHURRIED_DELAY_S
        is_watched = (
            not is_patient and self._members is not None and self._redialer.is_worth_watching(now())
        )
        if self._closed_port is not None:
            await self._check_port()
        while result is None:
            with self._get_channel() as channel:
                try:
                    if ping_after:
                        self._open_stream(channel, at_once=True)
                        await self._streams[-1].wait_open(min(2 * ping_after, OPEN_TIMEOUT_S))
                    with self._redialer if is_watched else _UNWATCHED:
                        if self._streams and is_multiplexed(method):
                            result = await self._streams[-1].call(
                                method, data, deadline - now(), metadata
                            )
                        if result is None and not channel.is_abandoned:
                            result = await self._call_alone(
                                method, data, deadline - now(), metadata, channel
                            )
                except asyncio.CancelledError:
                    self._raise_if_abandoned(channel)
                    raise
                except grpc.aio.AioRpcError as error:
                    if error.code() is grpc.StatusCode.CANCELLED:
                        self._raise_if_abandoned(channel)
                    is_renewed = self._recover(channel, error)
                    converted = self._convert_error(error, method)
                    self._note_if_refused(channel, converted)
                    # Neither error leaves an effect, so the new certificate can repeat any call.
                    if is_renewed and ping_after:  # Its caller repeats a long poll.
                        raise Unavailable(
                            f"{self.address}: the certificate was replaced"
                        ) from error
                    if not (is_renewed and isinstance(converted, Unauthenticated | Unavailable)):
                        try:
                            raise converted from error
                        finally:
                            del converted  # A cycle with the traceback would keep the channel.
        self._redialer.record_response(now())
        self._refused.clear()
        try:
            return response_type.FromString(result[0]), result[1]
        except DecodeError as error:
            raise OutcomeUnknown(f"{self.address}: the response is malformed") from error

    async def _call_alone(
        self,
        method: str,
        data: bytes,
        timeout: float,
        metadata: Sequence[tuple[str, str]],
        channel: Channel,
    ) -> Result:
        """Make an RPC of its own. If it succeeds, open a stream for later calls."""
        call = channel.unary(method)(
            data, timeout=timeout, metadata=(*self._credentials, *metadata)
        )
        channel.calls.add(call)
        result = await call, parse_trailers(await call.trailing_metadata())
        if (self._members or is_multiplexed(method)) and channel is self._channel:
            self._open_stream(channel)
        return result

    def _open_stream(self, channel: Channel, *, at_once: bool = False) -> None:
        if not self._streams or self._streams[-1].needs_replacing(at_once=at_once):
            self._streams = [stream for stream in self._streams if not stream.task.done()]
            reconnect = partial(self._channels.reconnect, channel)
            stream = CallStream(channel, self._credentials, reconnect, self._on_members)
            stream.task.add_done_callback(lambda _: self._on_stream_end(stream))
            self._streams.append(stream)

    def _on_stream_end(self, stream: CallStream) -> None:
        if stream.error is not None:
            self._drop_if_unconnected(stream.channel, stream.error)
            error = from_rpc_error(stream.error, self.address, MULTIPLEX)
            self._note_if_refused(stream.channel, error)
        # A cancelled task means a shutdown, unless the connection was found dead.
        is_shutdown = self._closed or (stream.task.cancelled() and not stream.is_dead)
        if stream.has_announced_members and not is_shutdown:
            if stream.error is not None and stream.channel is self._channel:
                self.expect_closed_port()
            self.on_members_lost()

    @property
    def receives_members(self) -> bool:
        """Whether an open stream has announced the members, and so will announce changes."""
        return any(each.has_announced_members and not each.task.done() for each in self._streams)

    def expect_closed_port(self) -> None:
        """Dial with plain TCP first, which costs far less than a channel that is refused."""
        self._closed_port = self._closed_port or ClosedPort(self.address)

    async def check_health(self) -> Contact:
        """Connect, and wait for any answer to a health check."""
        with self._get_channel() as channel:
            try:
                await channel.unary(HEALTH_CHECK)(b"", timeout=OPEN_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                if is_handshake_timeout(error.details() or ""):
                    self._drop_if_unconnected(channel, error)
                    return Contact.HANDSHAKE_TIMED_OUT
                is_late = error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
                if not is_late:
                    return Contact.FAILED
                if not self._channels.is_open():
                    return Contact.HANDSHAKE_TIMED_OUT
        return Contact.CONNECTED

    async def request_members(self) -> None:
        """Open a stream without a call, unless the cluster has refused the same credentials."""
        with suppress(Unavailable):
            await self._check_port()
            if not self._refused.includes(self._get_channel().pem) or self._channels.renew():
                self._open_stream(self._get_channel())

    def _note_if_refused(self, channel: Channel, error: RaftallocError) -> None:
        if isinstance(error, Unauthenticated):
            self._refused.record(channel.pem)

    async def _check_port(self) -> None:
        """Raise Unavailable if the address still refuses connections."""
        port = self._closed_port
        if port is not None and not self._channels.is_open() and await port.is_still_closed():
            if self._channel is not None and not self._channels.is_open():
                self._channels.drop(self._channel)  # `is_connected` may have opened another.
            raise Unavailable(f"{self.address}: connection refused")
        if self._closed and port is not None:
            raise Unavailable("not sent: the client is closed")
        if port is not None and port is self._closed_port and port.has_refused:
            self._channels.open_with_timeout(SURGE_S)
            self.on_port_reopened()
            self._redialer.record_reopened_port(asyncio.get_running_loop().time())
        self._closed_port = None

    def _recover(self, channel: Channel, error: grpc.aio.AioRpcError) -> bool:
        """Replace a failed channel if that helps, and return whether its TLS files were outdated."""
        is_renewed = self._channels.recover(channel, error)
        self._drop_if_unconnected(channel, error)
        return is_renewed

    def _drop_if_unconnected(self, channel: Channel, error: grpc.aio.AioRpcError) -> None:
        """Stop gRPC from redialling a replica that is stopped, or too busy for a handshake."""
        if channel is not self._channel or self._channels.is_open():
            return
        details = error.details() or ""
        if is_connection_refused(details):
            self._channels.drop(channel)
            self.expect_closed_port()
        elif is_handshake_timeout(details):
            self._channels.drop(channel)

    def _on_members(self, addresses: Sequence[str]) -> None:
        self._refused.clear()
        if self._members is not None:
            self._members.replace(addresses)

    @property
    def _may_be_balanced(self) -> bool:
        return self._members is not None and not self._members.is_replica(self.address)

    def _raise_if_abandoned(self, channel: Channel) -> None:
        """Tell a call that `Channel.abandon` has cancelled from a cancellation of the caller."""
        task = asyncio.current_task()
        if channel.is_abandoned and task is not None and not task.cancelling():
            raise Reconnected(f"{self.address}: the connection is not responding") from None

    async def stream[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncGenerator[Response]:
        """Yield the responses of a server-streaming call."""
        await self._check_port()
        channel = self._get_channel()
        send = channel.raw.unary_stream(
            method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response_type.FromString,
        )
        call = send(request, timeout=timeout, metadata=(*self._credentials, *metadata))
        try:
            with channel:
                while (response := await self._read(channel, method, call)) is not None:
                    yield response
        finally:
            call.cancel()

    async def _read[Response: Message](
        self,
        channel: Channel,
        method: str,
        call: grpc.aio.UnaryStreamCall[Any, Response],
    ) -> Response | None:
        """Return a stream's next response, or None at its end."""
        channel.calls.add(call)
        try:
            # A stream is often silent. `liveness` watches those to a known replica.
            with self._redialer if self._may_be_balanced else _UNWATCHED:
                response = await anext(aiter(call), None)
        except asyncio.CancelledError:
            self._raise_if_abandoned(channel)
            raise
        except grpc.aio.AioRpcError as error:
            raise self._convert_stream_error(channel, error, method) from error
        if self._members and channel is self._channel:
            self._open_stream(channel)
        return response

    async def close(self) -> None:
        """Close the channels and abort calls in flight."""
        self._closed = True
        self._channel = None
        await self._end_streams()
        await self._redialer.close()
        await self._channels.close()

    async def disconnect_if_idle(self) -> None:
        """Close the channel unless a call is in flight. The next call opens another."""
        channel = self._channel
        streams = [stream for stream in self._streams if not stream.task.done()]
        # Each stream counts as one user of its channel, even without calls.
        if channel is None or [stream.channel for stream in streams] != [channel] * channel.users:
            return
        self._channel = None
        self._channels.drop(channel)
        await self._end_streams()
        await self._channels.wait_closed()

    async def _end_streams(self) -> None:
        tasks = [stream.task for stream in self._streams if not stream.task.done()]
        self._streams = []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def is_connected(self) -> bool:
        """Return whether the connection is open, and start opening it otherwise."""
        return not self._closed and self._get_channel().is_connected()

    def _get_channel(self) -> Channel:
        """Return the channel, opening it lazily because it binds to the running loop."""
        if self._closed:
            raise RuntimeError(f"the transport to {self.address} is closed")
        channel = self._channels.current()
        if channel is not self._channel:
            self._channel = channel
            for stream in self._streams:
                stream.retire()
        return channel

    def _convert_stream_error(
        self, channel: Channel, error: grpc.aio.AioRpcError, method: str
    ) -> RaftallocError:
        """Report a stream that outlived its certificate as interrupted, so that it is resumed."""
        is_renewed = self._recover(channel, error)
        converted = self._convert_error(error, method)
        self._note_if_refused(channel, converted)
        if is_renewed and isinstance(converted, Unauthenticated):
            return OutcomeUnknown(f"{self.address}: the stream's certificate has been replaced")
        return converted

    def _convert_error(self, error: grpc.aio.AioRpcError, method: str) -> RaftallocError:
        """Convert an RPC error. On connection failure, diagnose the TLS setup."""
        is_from_replica = ERROR in parse_trailers(error.trailing_metadata())
        is_refusal = is_from_replica and error.code() is grpc.StatusCode.UNAVAILABLE
        is_timeout = error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        if (is_refusal and self._may_be_balanced) or (is_timeout and self._members is not None):
            self._redialer.record_refusal()
        if error.code() is grpc.StatusCode.UNAVAILABLE and not is_from_replica:
            if mismatch := self._channels.diagnose_hostname(error.details() or ""):
                return mismatch
            if reason := self._channels.diagnose_tls(error.details() or ""):
                untrusted = Untrusted(f"{self.address}: {reason}")
                was_closed = "socket closed" in (error.details() or "").lower()
                untrusted.is_certain = not was_closed or self._channels.has_faulty_certificate()
                return untrusted
        return from_rpc_error(error, self.address, method)

"""The `Transport` interface to one replica, and its gRPC implementation.

Replica selection is in `routing` and retries are in `retry`. `server.embedded` provides an
in-process implementation. Both implementations report RPC failures as `raftalloc.errors`
exceptions.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

import grpc
from google.protobuf.message import DecodeError, Message

from raftalloc.client.rpc.channels import CONNECTION_OPTIONS, Channel, SecureChannels, Untrusted
from raftalloc.client.rpc.multiplex import CallStream, is_multiplexed
from raftalloc.client.rpc.status import ERROR, PING_AFTER, from_rpc_error, parse_trailers
from raftalloc.client.rpc.tokens import check_plaintext_allowed, resolve_token
from raftalloc.errors import OutcomeUnknown, Unauthenticated, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence

    from raftalloc.client.rpc.multiplex import Result
    from raftalloc.errors import RaftallocError
    from raftalloc.security.files import TlsFiles

Response = TypeVar("Response", bound=Message)

RECEIVE_BYTES_MAX: Final = 64 << 20
"""The response to a batch of 10,000 can exceed the 4 MiB limit on requests."""
OPEN_TIMEOUT_S: Final = 5.0


_OPTIONS: Final = (
    *CONNECTION_OPTIONS,
    ("grpc.max_receive_message_length", RECEIVE_BYTES_MAX),
    ("grpc.max_send_message_length", -1),
)


def _drop_poller_race(record: logging.LogRecord) -> bool:
    """Filter out two harmless errors that grpcio logs when several event loops use it.

    Concurrent loops both wake for a completion, and the slower one finds the shared socket empty.
    With consecutive loops, the second can receive a late completion for the first, which is closed.
    """
    error = record.exc_info[1] if record.exc_info else None
    is_late = isinstance(error, RuntimeError) and str(error) == "Event loop is closed"
    is_harmless = is_late or isinstance(error, BlockingIOError)
    return not (is_harmless and "PollerCompletionQueue" in str(record.msg))


logging.getLogger("asyncio").addFilter(_drop_poller_race)


class Transport(Protocol):
    """RPCs to one replica.

    `method` is a full path, such as `/raftalloc.api.v1.Allocator/Allocate`. Timeouts are in
    seconds.
    """

    async def unary(
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Response, Mapping[str, str | bytes]]:
        """Return the response and trailing metadata. Keys ending in `-bin` hold bytes."""

    def stream(
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Response]:
        """Stream responses until the replica ends the call or the generator is closed."""

    def duplex(
        self,
        method: str,
        requests: AsyncIterator[Message],
        response_type: type[Response],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Response]:
        """Open a bidirectional stream."""

    async def close(self) -> None:
        """Close the transport and abort calls in flight."""


class GrpcTransport:
    """A gRPC `Transport` that connects lazily, in the event loop of its first call."""

    def __init__(self, address: str, tls: TlsFiles | None = None, token: str | None = None) -> None:
        """Target `address` (host:port). Without `tls`, it must be a plaintext loopback replica.

        `token` defaults to `RAFTALLOC_TOKEN`. Pass "" to send none.
        """
        token = resolve_token(token)
        if token and tls is None:
            check_plaintext_allowed(address)
        self._credentials = (("authorization", f"Bearer {token}"),) if token else ()
        self.address = address
        self._channels = SecureChannels(address, tls, _OPTIONS)
        self._streams: list[CallStream] = []
        """The current stream comes last. The others are finishing their calls."""
        self._channel: Channel | None = None
        """The channel of the latest call."""
        self._closed = False

    async def unary(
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
        ping_after = float(dict(metadata).get(PING_AFTER, 0)) if metadata else 0
        while result is None:
            with self._get_channel() as channel:
                try:
                    if ping_after:
                        self._open_stream(channel, at_once=True)
                        await self._streams[-1].wait_open(min(2 * ping_after, OPEN_TIMEOUT_S))
                    if self._streams and is_multiplexed(method):
                        result = await self._streams[-1].call(
                            method, data, deadline - now(), metadata
                        )
                    if result is None:
                        result = await self._call_alone(
                            method, data, deadline - now(), metadata, channel
                        )
                except grpc.aio.AioRpcError as error:
                    is_renewed = self._channels.recover(channel, error)
                    converted = self._convert_error(error)
                    # Neither error leaves an effect, so the new certificate can repeat any call.
                    if is_renewed and ping_after:  # Its caller repeats a long poll.
                        raise Unavailable(
                            f"{self.address}: the certificate was replaced"
                        ) from error
                    if not (is_renewed and isinstance(converted, Unauthenticated | Unavailable)):
                        raise converted from error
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
        result = await call, parse_trailers(await call.trailing_metadata())
        if is_multiplexed(method) and channel is self._channel:
            self._open_stream(channel)
        return result

    def _open_stream(self, channel: Channel, *, at_once: bool = False) -> None:
        if not self._streams or self._streams[-1].needs_replacing(at_once=at_once):
            self._streams = [stream for stream in self._streams if not stream.task.done()]
            reconnect = partial(self._channels.reconnect, channel)
            self._streams.append(CallStream(channel, self._credentials, reconnect))

    async def stream(
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncGenerator[Response, None]:
        """Yield the responses of a server-streaming call."""
        channel = self._get_channel()
        send = channel.raw.unary_stream(
            method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response_type.FromString,
        )
        call = send(request, timeout=timeout, metadata=(*self._credentials, *metadata))
        try:
            with channel:
                async for response in call:
                    yield response
        except grpc.aio.AioRpcError as error:
            raise self._convert_stream_error(channel, error) from error
        finally:
            call.cancel()

    async def duplex(
        self,
        method: str,
        requests: AsyncIterator[Message],
        response_type: type[Response],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncGenerator[Response, None]:
        """Yield the responses of a bidirectional call."""
        channel = self._get_channel()
        send = channel.raw.stream_stream(
            method,
            request_serializer=_serialize,
            response_deserializer=response_type.FromString,
        )
        call = send(requests, timeout=timeout, metadata=(*self._credentials, *metadata))
        try:
            with channel:
                async for response in call:
                    yield response
        except grpc.aio.AioRpcError as error:
            raise self._convert_stream_error(channel, error) from error
        finally:
            call.cancel()

    async def close(self) -> None:
        """Close the channels and abort calls in flight."""
        self._closed = True
        self._channel = None
        tasks = [stream.task for stream in self._streams]
        self._streams = []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._channels.close()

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
        self, channel: Channel, error: grpc.aio.AioRpcError
    ) -> RaftallocError:
        """Report a stream that outlived its certificate as interrupted, so that it is resumed."""
        is_renewed = self._channels.recover(channel, error)
        converted = self._convert_error(error)
        if is_renewed and isinstance(converted, Unauthenticated):
            return OutcomeUnknown(f"{self.address}: the stream's certificate has been replaced")
        return converted

    def _convert_error(self, error: grpc.aio.AioRpcError) -> RaftallocError:
        """Convert an RPC error. On connection failure, diagnose the TLS setup."""
        is_from_replica = ERROR in parse_trailers(error.trailing_metadata())
        if error.code() is grpc.StatusCode.UNAVAILABLE and not is_from_replica:
            if mismatch := self._channels.diagnose_hostname(error.details() or ""):
                return mismatch
            if reason := self._channels.diagnose_tls(error.details() or ""):
                return Untrusted(f"{self.address}: {reason}")
        return from_rpc_error(error, self.address)


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()

"""The `Transport` interface to one replica, and its gRPC implementation.

Replica selection is in `routing` and retries are in `retry`. `server.embedded` provides an
in-process implementation. Both implementations report RPC failures as `raftalloc.errors`
exceptions. Rotated TLS files are picked up on reconnection.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar
from urllib.parse import unquote

import grpc
from google.protobuf.message import Message

from raftalloc.client.rpc.status import error_of, trailing_of
from raftalloc.errors import ConfigError, Unavailable
from raftalloc.security.contexts import Reloading

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence

    from raftalloc.errors import RaftallocError
    from raftalloc.security.files import TlsFiles

Answer = TypeVar("Answer", bound=Message)

RECEIVE_BYTES_MAX: Final = 64 << 20
"""The response to a batch of 10,000 can exceed the 4 MiB limit on requests."""

_OPTIONS: Final = (
    # Ignore proxy environment variables, which would also capture local traffic.
    ("grpc.enable_http_proxy", 0),
    # Only the client's own retry loop knows whether a call is idempotent.
    ("grpc.enable_retries", 0),
    # A killed replica restarts in about a second, so keep the backoff short.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.max_receive_message_length", RECEIVE_BYTES_MAX),
    ("grpc.max_send_message_length", -1),
)

_UNKNOWN_CA: Final = (
    "the server certificate is not signed by the CA in {ca}; check that this is the right cluster"
)
# Pairs of gRPC error text and the explanation shown to the user.
_SAYS: tuple[tuple[str, str], ...] = (
    ("unable to get local issuer certificate", _UNKNOWN_CA),
    ("self signed certificate", _UNKNOWN_CA),
    ("self-signed certificate", _UNKNOWN_CA),
    (
        "certificate has expired",
        "the server certificate has expired; on the server, run: raftalloc certs issue --force",
    ),
    (
        "wrong_version_number",
        "this client uses TLS but the server does not; if that is intended, set RAFTALLOC_TLS_MODE=off",
    ),
    (
        "unsupported certificate purpose",
        "the server presented a client certificate instead of a replica certificate",
    ),
)
_OTHER_NAME: tuple[str, ...] = ("hostname verification", "hostname mismatch", "peer name")
_REACHED_AT = re.compile(r"ipv[46]:(\S+:\d+): ")


class Transport(Protocol):
    """RPCs to one replica.

    `method` is a full path, such as `/raftalloc.api.v1.Allocator/Allocate`. Timeouts are in
    seconds.
    """

    async def unary(
        self,
        method: str,
        request: Message,
        response_type: type[Answer],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Answer, Mapping[str, str | bytes]]:
        """Return the response and trailing metadata. Keys ending in `-bin` hold bytes."""

    def stream(
        self,
        method: str,
        request: Message,
        response_type: type[Answer],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Answer]:
        """Stream responses until the replica ends the call or the generator is closed."""

    def duplex(
        self,
        method: str,
        requests: AsyncIterator[Message],
        response_type: type[Answer],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Answer]:
        """Open a bidirectional stream."""

    async def close(self) -> None:
        """Close the transport and abort calls in flight."""


class GrpcTransport:
    """A gRPC `Transport` that connects lazily, in the event loop of its first call."""

    def __init__(self, address: str, tls: TlsFiles | None = None) -> None:
        """Target `address` (host:port). Without `tls`, it must be a plaintext loopback replica."""
        self.address = address
        self._channels = SecureChannels(address, tls, _OPTIONS)
        self._unary: dict[str, Callable[..., grpc.aio.UnaryUnaryCall[Any, Any]]] = {}
        self._closed = False

    async def unary(
        self,
        method: str,
        request: Message,
        response_type: type[Answer],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Answer, Mapping[str, str | bytes]]:
        """Return the response and trailing metadata of a unary call."""
        if method not in self._unary:
            self._unary[method] = self._opened().unary_unary(
                method,
                request_serializer=type(request).SerializeToString,
                response_deserializer=response_type.FromString,
            )
        try:
            call = self._unary[method](request, timeout=timeout, metadata=tuple(metadata))
            response: Answer = await call
            trailing = trailing_of(await call.trailing_metadata())
        except grpc.aio.AioRpcError as error:
            raise self._error_of(error) from error
        return response, trailing

    async def stream(
        self,
        method: str,
        request: Message,
        response_type: type[Answer],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncGenerator[Answer, None]:
        """Yield the responses of a server-streaming call."""
        send = self._opened().unary_stream(
            method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response_type.FromString,
        )
        call = send(request, timeout=timeout, metadata=tuple(metadata))
        try:
            async for response in call:
                yield response
        except grpc.aio.AioRpcError as error:
            raise self._error_of(error) from error
        finally:
            call.cancel()

    async def duplex(
        self,
        method: str,
        requests: AsyncIterator[Message],
        response_type: type[Answer],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncGenerator[Answer, None]:
        """Yield the responses of a bidirectional call."""
        send = self._opened().stream_stream(
            method,
            request_serializer=_serialize,
            response_deserializer=response_type.FromString,
        )
        call = send(requests, timeout=timeout, metadata=tuple(metadata))
        try:
            async for response in call:
                yield response
        except grpc.aio.AioRpcError as error:
            raise self._error_of(error) from error
        finally:
            call.cancel()

    async def close(self) -> None:
        """Close the channels and abort calls in flight."""
        self._closed = True
        self._unary.clear()
        await self._channels.close()

    def _opened(self) -> grpc.aio.Channel:
        """Return the channel, opening it lazily because it binds to the running loop."""
        if self._closed:
            raise RuntimeError(f"the transport to {self.address} is closed")
        return self._channels.current()

    def _error_of(self, error: grpc.aio.AioRpcError) -> RaftallocError:
        """Convert an RPC error. On connection failure, reload or diagnose the TLS setup."""
        meant = error_of(error, self.address)
        if error.code() is grpc.StatusCode.UNAVAILABLE:
            if self._channels.renew():
                self._unary.clear()
            elif wrong := self._channels.wrong_name(error.details() or ""):
                return wrong
            elif why := self._channels.why_not(error.details() or ""):
                return Untrusted(f"{self.address}: {why}")
        return meant


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


class WrongName(Unavailable):
    """The server certificate does not match the requested host. Retrying will not help."""


class Untrusted(Unavailable):
    """The server is reachable, but a certificate was rejected or only one side uses TLS."""


class SecureChannels:
    """The current channel to an address, and those superseded by certificate rotation."""

    def __init__(
        self, address: str, tls: TlsFiles | None, options: Sequence[tuple[str, Any]]
    ) -> None:
        self._address = address
        self._tls = tls
        self._options = tuple(options)
        self._files: Reloading | None = None
        self._channels: list[grpc.aio.Channel] = []

    def current(self) -> grpc.aio.Channel:
        """Return the newest channel, opening it if needed. Bad TLS files raise `ConfigError`."""
        if not self._channels:
            self._channels.append(self._open())
        return self._channels[-1]

    def renew(self) -> bool:
        """Open a new channel if the TLS files have changed, and return whether they had.

        Calls in flight continue on the old channel until `close`.
        """
        if self._files is None or not self._files.changed():
            return False
        self._channels.append(self._open())
        return True

    def wrong_name(self, details: str) -> WrongName | None:
        """Return an error with a remedy if gRPC reports a hostname mismatch."""
        if not any(sign in details.lower() for sign in _OTHER_NAME):
            return None
        found = _REACHED_AT.search(details)
        reached = unquote(found[1]) if found else self._address
        if reached == self._address:
            why = (
                "the server certificate is not valid for this address; "
                "on the server, run: raftalloc certs issue --force"
            )
        else:
            host = self._address.rpartition(":")[0]
            why = f"the server certificate is not valid for {host}; use {reached}"
        return WrongName(f"{self._address}: {why}")

    def why_not(self, details: str) -> str:
        """Explain a connection failure caused by TLS; return an empty string for other causes."""
        said = details.lower()
        if self._tls is None:
            if "failed to connect" in said and "socket closed" in said:
                return (
                    "the server closed the connection and probably requires TLS; "
                    "set RAFTALLOC_TLS_DIRECTORY or pass tls="
                )
            return ""
        for sign, meaning in _SAYS:
            if sign in said:
                return meaning.format(ca=self._tls.ca)
        if "failed to connect" in said and "socket closed" in said:
            return (
                f"the server closed the connection and probably rejected {self._tls.certificate} "
                "(expired, or signed by another CA); run: raftalloc certs show"
            )
        return ""

    async def close(self) -> None:
        """Close every channel and abort calls in flight."""
        channels, self._channels = self._channels, []
        for channel in channels:
            await channel.close()

    def _open(self) -> grpc.aio.Channel:
        if self._tls is None:
            return grpc.aio.insecure_channel(self._address, options=self._options)
        if self._files is None:
            self._files = Reloading(self._tls)
        pem = self._files.pem
        try:
            credentials = grpc.ssl_channel_credentials(pem.ca, pem.key, pem.certificate)
        except ValueError as error:
            raise ConfigError(
                f"{self._tls.certificate}: invalid TLS credentials: {error}"
            ) from error
        return grpc.aio.secure_channel(self._address, credentials, options=self._options)

"""How a call reaches one replica: the Transport seam, and its implementation over gRPC.

A Transport speaks to exactly one replica; choosing which is `routing`'s work, trying again is `calls`'. There are two:
`GrpcTransport` here, and the one of `server.embedded`, which calls the servicers of this process. Both raise exceptions
of `raftalloc.errors` and nothing else, but for CancelledError.

gRPC channels with TLS whose files may be replaced: the next connection uses the new ones.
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
"""The answer to a batch of 10,000 is larger than the 4 MiB that a replica takes in."""

_OPTIONS: Final = (
    # A proxy of the environment must never come between replicas and clients of one machine.
    ("grpc.enable_http_proxy", 0),
    # Retrying is ours: only we know the idempotency.
    ("grpc.enable_retries", 0),
    # A replica that was killed is back within a second or so: look for it that often.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.max_receive_message_length", RECEIVE_BYTES_MAX),
    ("grpc.max_send_message_length", -1),
)


class Transport(Protocol):
    """Calls to one replica. `method` is the full path, `/raftalloc.api.v1.Allocator/Allocate`; timeouts are seconds."""

    async def unary(
        self,
        method: str,
        request: Message,
        response_type: type[Answer],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Answer, Mapping[str, str | bytes]]:
        """One request, one answer, and the trailing metadata (values of keys ending in `-bin` are bytes)."""

    def stream(
        self,
        method: str,
        request: Message,
        response_type: type[Answer],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Answer]:
        """One request, answers until the replica ends it, or the caller by `aclose` where it is a generator."""

    def duplex(
        self,
        method: str,
        requests: AsyncIterator[Message],
        response_type: type[Answer],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Answer]:
        """Requests as they come, answers as they come."""

    async def close(self) -> None:
        """Let go; calls under way end."""


class GrpcTransport:
    """A channel to one replica at `address` (host:port). Connects with the first call, in the loop that makes it."""

    def __init__(self, address: str, tls: TlsFiles | None = None) -> None:
        """Nothing is opened yet. tls: without, the replica must be on loopback and want none."""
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
        """See Transport."""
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
        """See Transport."""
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
        """See Transport."""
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
        """See Transport."""
        self._closed = True
        self._unary.clear()
        await self._channels.close()

    def _opened(self) -> grpc.aio.Channel:
        """The channel; opened here since it belongs to the running loop."""
        if self._closed:
            raise RuntimeError(f"the transport to {self.address} is closed")
        return self._channels.current()

    def _error_of(self, error: grpc.aio.AioRpcError) -> RaftallocError:
        """What it means; where nobody was reached, also why that may be, and whether new certificates are there."""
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
    """Bytes of any request."""
    return message.SerializeToString()


_SAYS: tuple[tuple[str, str], ...] = (
    ("unable to get local issuer certificate", "its certificate is not of the CA in {ca}; is this the right group?"),
    ("self signed certificate", "its certificate is not of the CA in {ca}; is this the right group?"),
    ("self-signed certificate", "its certificate is not of the CA in {ca}; is this the right group?"),
    ("certificate has expired", "its certificate has expired; there: raftalloc certs issue --force"),
    ("wrong_version_number", "it speaks no TLS, and this client does; if [tls] is off there: RAFTALLOC_TLS_MODE=off"),
    ("unsupported certificate purpose", "its certificate is a client's, not a replica's"),
)  # fmt: skip
_OTHER_NAME: tuple[str, ...] = ("hostname verification", "hostname mismatch", "peer name")
_REACHED_AT = re.compile(r"ipv[46]:(\S+:\d+): ")


class WrongName(Unavailable):
    """Whoever is there has no certificate for the name that was asked for: trying again does not help."""


class Untrusted(Unavailable):
    """Somebody is there, and the two do not take each other's certificates, or only one of them speaks TLS."""


class SecureChannels:
    """The channel to one address, and those that it has taken the place of."""

    def __init__(
        self, address: str, tls: TlsFiles | None, options: Sequence[tuple[str, Any]]
    ) -> None:
        """Nothing is read or opened yet. tls: None is without."""
        self._address = address
        self._tls = tls
        self._options = tuple(options)
        self._files: Reloading | None = None
        self._channels: list[grpc.aio.Channel] = []

    def current(self) -> grpc.aio.Channel:
        """The newest channel, opened if there is none. Raises ConfigError for files that cannot be used."""
        if not self._channels:
            self._channels.append(self._open())
        return self._channels[-1]

    def renew(self) -> bool:
        """Nobody was reached: if the files have changed since, open another channel; whether it was so.

        Calls under way on the older one go on there until `close`.
        """
        if self._files is None or not self._files.changed():
            return False
        self._channels.append(self._open())
        return True

    def wrong_name(self, details: str) -> WrongName | None:
        """Where gRPC's words are that the certificate there is not for this address: what would help."""
        if not any(sign in details.lower() for sign in _OTHER_NAME):
            return None
        found = _REACHED_AT.search(details)
        reached = unquote(found[1]) if found else self._address
        if reached == self._address:
            why = "its certificate is not for this address; there: raftalloc certs issue --force"
        else:
            host = self._address.rpartition(":")[0]
            why = f"its certificate is not for the name {host}; use {reached}"
        return WrongName(f"{self._address}: {why}")

    def why_not(self, details: str) -> str:
        """What gRPC's words for a connection that could not be made mean here; empty if they say enough."""
        said = details.lower()
        if self._tls is None:
            if "failed to connect" in said and "socket closed" in said:
                return (
                    "it closed the connection at once; it probably wants TLS: "
                    "name the certificates with RAFTALLOC_TLS_DIRECTORY or tls="
                )
            return ""
        for sign, meaning in _SAYS:
            if sign in said:
                return meaning.format(ca=self._tls.ca)
        if "failed to connect" in said and "socket closed" in said:
            return (
                f"it closed the connection at once; it probably does not take {self._tls.certificate} "
                "(expired, or of another CA): raftalloc certs show"
            )
        return ""

    async def close(self) -> None:
        """Close every channel; calls under way end."""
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
            raise ConfigError(f"{self._tls.certificate}: cannot be used: {error}") from error
        return grpc.aio.secure_channel(self._address, credentials, options=self._options)

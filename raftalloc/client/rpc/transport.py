"""The `Transport` interface to one replica, and its gRPC implementation.

Replica selection is in `routing` and retries are in `retry`. `server.embedded` provides an
in-process implementation. Both implementations report RPC failures as `raftalloc.errors`
exceptions. Rotated TLS files are picked up on reconnection.
"""

from __future__ import annotations

import asyncio
import logging
import re
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar
from urllib.parse import unquote

import grpc
from google.protobuf.message import DecodeError, Message

from raftalloc.client.rpc.fork import FORK_GUARD
from raftalloc.client.rpc.multiplex import CallStream, is_multiplexed
from raftalloc.client.rpc.status import DNS_FAILURES, from_rpc_error, parse_trailers
from raftalloc.client.rpc.tokens import check_plaintext_allowed, resolve_token
from raftalloc.errors import ConfigError, OutcomeUnknown, Unavailable
from raftalloc.security.contexts import PemReloader
from raftalloc.security.expiry import system_time_s

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence

    from raftalloc.client.rpc.multiplex import Result
    from raftalloc.errors import RaftallocError
    from raftalloc.security.files import Pem, TlsFiles

Response = TypeVar("Response", bound=Message)

RECEIVE_BYTES_MAX: Final = 64 << 20
"""The response to a batch of 10,000 can exceed the 4 MiB limit on requests."""

DNS_RETRY_S: Final = 1.0

CONNECTION_OPTIONS: Final = (
    # Ignore proxy environment variables, which would also capture local traffic.
    ("grpc.enable_http_proxy", 0),
    # Only the client's own retry loop knows whether a call is idempotent.
    ("grpc.enable_retries", 0),
    # A killed replica restarts in about a second, so keep the backoff short.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Despite its name, this is the timeout for connecting, including the TLS handshake. It is below
    # the attempt timeout, so that a call to an unreachable replica is known not to have been sent.
    ("grpc.min_reconnect_backoff_ms", 4000),
    # A restarted replica may have a new address. By default, a name is resolved only every 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", 100),
    # Without pings, calls would use a connection to a vanished address for many minutes.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
)
_OPTIONS: Final = (
    *CONNECTION_OPTIONS,
    ("grpc.max_receive_message_length", RECEIVE_BYTES_MAX),
    ("grpc.max_send_message_length", -1),
)

_UNKNOWN_CA: Final = (
    "the server certificate is not signed by the CA in {ca}; check that this is the right cluster"
)
# Pairs of gRPC error text and the explanation shown to the user.
_TLS_HINTS: tuple[tuple[str, str], ...] = (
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
_HOSTNAME_MISMATCH_MARKERS: tuple[str, ...] = (
    "hostname verification",
    "hostname mismatch",
    "peer name",
)
_HANDSHAKE_FAILURE_MARKERS: Final = (
    "handshake",
    "socket closed",
    "connection reset",
    "broken pipe",
)
_PEER_ADDRESS = re.compile(r"ipv[46]:(\S+:\d+): ")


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
        self._unary: dict[str, Callable[..., grpc.aio.UnaryUnaryCall[Any, Any]]] = {}
        self._streams: list[CallStream] = []
        """The current stream comes last. The others are finishing their calls."""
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
        FORK_GUARD.check()
        data, result = request.SerializeToString(), None
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        try:
            if self._streams and is_multiplexed(method):
                result = await self._streams[-1].call(method, data, timeout, metadata)
            if result is None:
                result = await self._call_alone(method, data, deadline - loop.time(), metadata)
        except grpc.aio.AioRpcError as error:
            raise await self._convert_error(error) from error
        try:
            return response_type.FromString(result[0]), result[1]
        except DecodeError as error:
            raise OutcomeUnknown(f"{self.address}: the response is malformed") from error

    async def _call_alone(
        self, method: str, data: bytes, timeout: float, metadata: Sequence[tuple[str, str]]
    ) -> Result:
        """Make an RPC of its own. If it succeeds, open a stream for later calls."""
        if method not in self._unary:
            self._unary[method] = self._get_channel().unary_unary(method)
        call = self._unary[method](data, timeout=timeout, metadata=(*self._credentials, *metadata))
        result = await call, parse_trailers(await call.trailing_metadata())
        now = asyncio.get_running_loop().time()
        is_due = not self._streams or self._streams[-1].reopen_at <= now
        if is_due and is_multiplexed(method) and not self._closed:
            self._streams = [stream for stream in self._streams if not stream.task.done()]
            self._streams.append(CallStream(self._get_channel(), self._credentials))
        return result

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
        send = self._get_channel().unary_stream(
            method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response_type.FromString,
        )
        call = send(request, timeout=timeout, metadata=(*self._credentials, *metadata))
        try:
            async for response in call:
                yield response
        except grpc.aio.AioRpcError as error:
            raise await self._convert_error(error) from error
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
        send = self._get_channel().stream_stream(
            method,
            request_serializer=_serialize,
            response_deserializer=response_type.FromString,
        )
        call = send(requests, timeout=timeout, metadata=(*self._credentials, *metadata))
        try:
            async for response in call:
                yield response
        except grpc.aio.AioRpcError as error:
            raise await self._convert_error(error) from error
        finally:
            call.cancel()

    async def close(self) -> None:
        """Close the channels and abort calls in flight."""
        self._closed = True
        self._unary.clear()
        tasks, self._streams = [stream.task for stream in self._streams], []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._channels.close()

    def is_connected(self) -> bool:
        """Return whether the connection is open, and start opening it otherwise."""
        return not self._closed and self._channels.is_connected()

    def _get_channel(self) -> grpc.aio.Channel:
        """Return the channel, opening it lazily because it binds to the running loop."""
        if self._closed:
            raise RuntimeError(f"the transport to {self.address} is closed")
        return self._channels.current()

    async def _convert_error(self, error: grpc.aio.AioRpcError) -> RaftallocError:
        """Convert an RPC error. On connection failure, reload or diagnose the TLS setup."""
        converted = from_rpc_error(error, self.address)
        if error.code() is grpc.StatusCode.UNAVAILABLE:
            if await self._channels.reopen_if_needed(error):
                self._unary.clear()
                for stream in self._streams:
                    stream.retire()
            elif mismatch := self._channels.diagnose_hostname(error.details() or ""):
                return mismatch
            elif reason := self._channels.diagnose_tls(error.details() or ""):
                return Untrusted(f"{self.address}: {reason}")
        return converted


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


class WrongName(Unavailable):
    """The server certificate does not match the requested host. Retrying will not help."""


class Untrusted(Unavailable):
    """The server is reachable, but a certificate was rejected or only one side uses TLS."""


class ClientCredentials(PemReloader):
    """A client's TLS files. A replacement that no replica would accept is not adopted."""

    _is_loaded = False

    def diagnose(self) -> str:
        """Return the requirement that the certificate in use does not meet, or ""."""
        return self._check(self.pem)

    def _adopt(self, pem: Pem) -> None:
        super()._adopt(pem)
        if self._is_loaded and (problem := self._check(pem)):
            raise ConfigError(f"{self.files.certificate}: {problem}")
        self._is_loaded = True

    def _check(self, pem: Pem) -> str:
        # `cryptography` is slow to import, so only rotation and failed connections pay for it.
        from raftalloc.security.requirements import check_client

        return check_client(pem.certificate, self.files.certificate, system_time_s())


class SecureChannels:
    """The current channel to an address, and those superseded by rotation or a failed lookup."""

    def __init__(
        self, address: str, tls: TlsFiles | PemReloader | None, options: Sequence[tuple[str, Any]]
    ) -> None:
        """Take the paths of a client's files, a replica's shared credentials, or None for plaintext."""
        self._address = address
        self._tls = tls.files if isinstance(tls, PemReloader) else tls
        self._options = tuple(options)
        self._files = tls if isinstance(tls, PemReloader) else None
        self._pem: Pem | None = None
        self._channels: list[grpc.aio.Channel] = []
        self._unresolved: list[grpc.aio.Channel] = []
        self._reopened_at = float("-inf")

    def current(self) -> grpc.aio.Channel:
        """Return the newest channel, opening it if needed. Bad TLS files raise `ConfigError`."""
        FORK_GUARD.check()
        if not self._channels:
            self._channels.append(self._open())
            FORK_GUARD.track(self._channels[0])
        return self._channels[-1]

    def is_connected(self) -> bool:
        """Return whether the newest channel is connected, and start connecting otherwise."""
        return self.current().get_state(try_to_connect=True) is grpc.ChannelConnectivity.READY

    async def reopen_if_needed(self, error: grpc.aio.AioRpcError) -> bool:
        """Replace the channel if a new one could avoid `error`, and return whether it was."""
        if error.code() is not grpc.StatusCode.UNAVAILABLE or not self._channels:
            return False
        details = (error.details() or "").lower()
        if any(marker in details for marker in DNS_FAILURES):
            return await self._resolve_again()
        return self._reload_if_changed()

    async def _resolve_again(self) -> bool:
        """Open a new channel, because gRPC retries a failed lookup only after up to two minutes."""
        now = asyncio.get_running_loop().time()
        is_failing = self.current().get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
        if not is_failing or now - self._reopened_at < DNS_RETRY_S:
            return False
        self._reopened_at = now
        # Closing cancels calls, so a channel is closed a round later, when its calls have failed.
        finished, self._unresolved = self._unresolved, [self._channels.pop()]
        self._channels.append(self._open())
        FORK_GUARD.track(self._channels[-1])
        for channel in finished:
            await channel.close()
        return True

    def _reload_if_changed(self) -> bool:
        """Open a new channel if the TLS files have changed, and return whether they had.

        Calls in flight continue on the old channel until `close`.
        """
        if self._files is None:
            return False
        self._files.reload(retry=True)
        if self._files.pem == self._pem:
            return False
        self._channels.append(self._open())
        return True

    def diagnose_hostname(self, details: str) -> WrongName | None:
        """Return an error with a remedy if gRPC reports a hostname mismatch."""
        if not any(marker in details.lower() for marker in _HOSTNAME_MISMATCH_MARKERS):
            return None
        match = _PEER_ADDRESS.search(details)
        peer_address = unquote(match[1]) if match else self._address
        host = self._address.rpartition(":")[0].strip("[]")
        alternative = "" if peer_address == self._address else f"use {peer_address}, or "
        reason = (
            f"the server certificate is not valid for {host}; "
            f"{alternative}on the server, run: raftalloc certs issue --force --san {host}"
        )
        return WrongName(f"{self._address}: {reason}")

    def diagnose_tls(self, details: str) -> str:
        """Explain a connection failure caused by TLS; return an empty string for other causes."""
        lowered = details.lower()
        if self._tls is None:
            if "failed to connect" in lowered and "socket closed" in lowered:
                return (
                    "the server closed the connection and probably requires TLS; "
                    "set RAFTALLOC_TLS_DIRECTORY or pass tls="
                )
            return ""
        for marker, hint in _TLS_HINTS:
            if marker in lowered:
                return hint.format(ca=self._tls.ca)
        if (
            isinstance(self._files, ClientCredentials)
            and "failed to connect" in lowered
            and any(marker in lowered for marker in _HANDSHAKE_FAILURE_MARKERS)
            and (problem := self._files.diagnose())
        ):
            return f"the client certificate {self._tls.certificate} {problem}; reissue it"
        if "failed to connect" in lowered and "socket closed" in lowered:
            if not self._tls.certificate:
                return (
                    "the server wants a certificate; with only a token, use its token_grpc address"
                )
            return (
                f"the server closed the connection and probably rejected {self._tls.certificate} "
                "(signed by another CA, or without its intermediates); run: raftalloc certs show"
            )
        return ""

    async def close(self) -> None:
        """Close every channel and abort calls in flight."""
        channels = [*self._channels, *self._unresolved]
        self._channels, self._unresolved = [], []
        for channel in channels:
            await channel.close()

    def _open(self) -> grpc.aio.Channel:
        if self._tls is None:
            return grpc.aio.insecure_channel(self._address, options=self._options)
        if self._files is None:
            self._files = ClientCredentials(self._tls)
        pem = self._pem = self._files.pem
        try:
            credentials = grpc.ssl_channel_credentials(
                pem.ca, pem.key or None, pem.certificate or None
            )
        except ValueError as error:
            raise ConfigError(
                f"{self._tls.certificate}: invalid TLS credentials: {error}"
            ) from error
        return grpc.aio.secure_channel(self._address, credentials, options=self._options)

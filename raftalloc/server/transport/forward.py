"""Forward calls from a follower to the leader without decoding them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import grpc

from raftalloc.client.rpc.transport import SecureChannels
from raftalloc.errors import NoLeader, OutcomeUnknown
from raftalloc.server.rpc import (
    AUTHORIZATION,
    CERTIFICATE_KEY,
    HOP,
    PRINCIPAL_KEY,
    READ,
    REQUEST_ID,
    STREAM,
)
from raftalloc.server.status import PassedOn, Status
from raftalloc.tracing.switch import CONTEXT_KEYS

if TYPE_CHECKING:
    from raftalloc.security.contexts import PemReloader
    from raftalloc.server.rpc import Call, Rpc

_OPTIONS: Final = (
    ("grpc.enable_http_proxy", 0),
    # The client owns retries and must know about every attempt.
    ("grpc.enable_retries", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
)
# gRPC error texts which show that the request never reached the leader.
_NEVER_SENT: Final = ("failed to connect", "connection refused")


class Forwarder:
    """Forwards calls over lazily opened channels to the other replicas."""

    def __init__(self, tls: PemReloader | None = None) -> None:
        """Use this replica's credentials, or plaintext if `tls` is None."""
        self._tls = tls
        self._channels: dict[str, SecureChannels] = {}
        self._calls: dict[tuple[str, str], grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]] = {}

    async def unary(self, address: str, rpc: Rpc, data: bytes, call: Call) -> bytes:
        """Call the replica at `address`.

        Raises PassedOn with that replica's status, NoLeader, OutcomeUnknown or TimeoutError.
        """
        send = self._calls.get((address, rpc.path))
        if send is None:
            # Without serializers, gRPC passes bytes through.
            send = self._channels_to(address).current().unary_unary(rpc.path)
            self._calls[address, rpc.path] = send
        metadata = [(HOP, "1"), (REQUEST_ID, call.request_id), (PRINCIPAL_KEY, call.principal)]
        metadata += [
            (key, str(call.metadata[key]))
            for key in (AUTHORIZATION, READ, STREAM, *CONTEXT_KEYS)
            if key in call.metadata
        ]
        metadata += [(CERTIFICATE_KEY, serial) for serial in call.certificates[-1:]]
        outgoing = send(data, timeout=call.timeout_seconds, metadata=tuple(metadata))
        try:
            response = await outgoing
        except grpc.aio.AioRpcError as error:
            if (
                error.code() is grpc.StatusCode.UNAVAILABLE
                and self._channels_to(address).reload_if_changed()
            ):
                self._calls = {key: stub for key, stub in self._calls.items() if key[0] != address}
            raise _translate_error(error, address) from error
        for key, value in await outgoing.trailing_metadata() or ():
            if key.startswith("raftalloc-"):
                call.trailing[key] = value
        return response

    async def close(self) -> None:
        channels, self._channels = list(self._channels.values()), {}
        self._calls.clear()
        for channel in channels:
            await channel.close()

    def _channels_to(self, address: str) -> SecureChannels:
        if address not in self._channels:
            self._channels[address] = SecureChannels(address, self._tls, _OPTIONS)
        return self._channels[address]


def _translate_error(error: grpc.aio.AioRpcError, address: str) -> Exception:
    """Relay the leader's status, or classify a transport failure."""
    trailing = tuple(
        (str(key), value)
        for key, value in error.trailing_metadata() or ()
        if str(key).startswith("raftalloc-")
    )
    text = error.details() or ""
    if trailing:
        return PassedOn(Status(error.code(), text, trailing))
    if error.code() is grpc.StatusCode.UNAVAILABLE:
        if any(phrase in text.lower() for phrase in _NEVER_SENT):
            return NoLeader(f"cannot connect to the leader at {address}")
        return OutcomeUnknown(f"lost the connection to the leader at {address}")
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return TimeoutError(f"timed out waiting for the leader at {address}")
    return PassedOn(Status(error.code(), text))

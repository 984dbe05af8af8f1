"""Forward calls from a follower to the leader without decoding them."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import grpc

from raftalloc.client.rpc.status import NEVER_SENT
from raftalloc.client.rpc.transport import CONNECTION_OPTIONS, SecureChannels
from raftalloc.errors import NoLeader, OutcomeUnknown
from raftalloc.server.rpc import (
    AUTHORIZATION,
    CERTIFICATE_KEY,
    HOP,
    PRINCIPAL_KEY,
    READ,
    REQUEST_ID,
    STREAM,
    TARGET,
    Route,
)
from raftalloc.server.status import PassedOn, Status
from raftalloc.tracing.switch import CONTEXT_KEYS

if TYPE_CHECKING:
    from raftalloc.security.contexts import PemReloader
    from raftalloc.server.rpc import Call, Rpc

_OPTIONS: Final = (
    *CONNECTION_OPTIONS,
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
)
_HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"
_PROBE_SECONDS: Final = 5.0


class Forwarder:
    """Forwards calls over lazily opened channels to the other replicas."""

    def __init__(self, tls: PemReloader | None = None) -> None:
        """Use this replica's credentials, or plaintext if `tls` is None."""
        self._tls = tls
        self._channels: dict[str, SecureChannels] = {}
        self._calls: dict[tuple[str, str], grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]] = {}
        self._awaiting_leader: dict[grpc.aio.UnaryUnaryCall[bytes, bytes], str] = {}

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
            for key in (AUTHORIZATION, READ, STREAM, TARGET, *CONTEXT_KEYS)
            if key in call.metadata
        ]
        metadata += [(CERTIFICATE_KEY, serial) for serial in call.certificates[-1:]]
        outgoing = send(data, timeout=call.timeout_seconds, metadata=tuple(metadata))
        if rpc.route is not Route.LOCAL:
            self._awaiting_leader[outgoing] = address
        try:
            response = await outgoing
        except grpc.aio.AioRpcError as error:
            await self._recover(address, error)
            raise _translate_error(error, address) from error
        except asyncio.CancelledError:  # By the caller, or by `abandon_former_leaders`.
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            raise OutcomeUnknown(f"no response from the former leader at {address}") from None
        finally:
            self._awaiting_leader.pop(outgoing, None)
        for key, value in await outgoing.trailing_metadata() or ():
            if key.startswith("raftalloc-"):
                call.trailing[key] = value
        return response

    def abandon_former_leaders(self, leader: str) -> None:
        """Fail the calls that wait for any other leader, which may be cut off and never respond."""
        for outgoing, address in list(self._awaiting_leader.items()):
            if address != leader:
                outgoing.cancel()

    async def can_connect(self, address: str) -> bool:
        """Return whether a connection to `address` is open, after trying to open one."""
        channels = self._channels_to(address)
        if channels.is_connected():
            return True
        check: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
        check = channels.current().unary_unary(_HEALTH_CHECK)
        try:
            await check(b"", timeout=_PROBE_SECONDS)
        except grpc.aio.AioRpcError as error:
            await self._recover(address, error)
            return False
        return True

    async def close(self) -> None:
        channels, self._channels = list(self._channels.values()), {}
        self._calls.clear()
        for channel in channels:
            await channel.close()

    async def _recover(self, address: str, error: grpc.aio.AioRpcError) -> None:
        if await self._channels_to(address).reopen_if_needed(error):
            self._calls = {key: stub for key, stub in self._calls.items() if key[0] != address}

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
        if any(phrase in text.lower() for phrase in NEVER_SENT):
            return NoLeader(f"cannot connect to the leader at {address}")
        return OutcomeUnknown(f"lost the connection to the leader at {address}")
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return TimeoutError(f"timed out waiting for the leader at {address}")
    return PassedOn(Status(error.code(), text))

"""Forward calls from a follower to the leader without decoding them.

Frequent calls share one `Calls.Multiplex` stream, on which background calls wait for each other.

Forwarding costs a hop more than a redirect, but lets plain gRPC clients use any replica.
"""

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

import grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest

from raftalloc.api.multiplex import REPLY_WAIT
from raftalloc.client.rpc.channels import CONNECTION_OPTIONS, Channel, SecureChannels
from raftalloc.client.rpc.multiplex import CallStream, is_multiplexed
from raftalloc.client.rpc.pings import URGENT_PING_AFTER_S
from raftalloc.client.rpc.status import DELAY, NEVER_SENT, PING_AFTER, parse_trailers
from raftalloc.errors import NoLeader, OutcomeUnknown, Unavailable
from raftalloc.raft.membership import parse_address
from raftalloc.runtime.system import PortProbe
from raftalloc.server.rpc import (
    AUTHORIZATION,
    BULK_BYTES_MIN,
    CERTIFICATE_KEY,
    HOP,
    PRINCIPAL_KEY,
    READ,
    REPLICA_SERVICE,
    REQUEST_ID,
    STREAM,
    TARGET,
    Route,
)
from raftalloc.server.status import ERROR, PassedOn, Status
from raftalloc.tracing.switch import CONTEXT_KEYS

if TYPE_CHECKING:
    from raftalloc.client.rpc.multiplex import Result
    from raftalloc.security.inspection import ReplicaCredentials
    from raftalloc.server.rpc import Call, Rpc

_OPTIONS: Final = (
    *CONNECTION_OPTIONS,
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
)
_HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"
_PROBE_SECONDS: Final = 5.0
_STREAM_METADATA: Final = ((HOP, "1"), (PRINCIPAL_KEY, "(replica)"))


class Forwarder:
    """Forwards calls over lazily opened channels to the other replicas."""

    def __init__(self, tls: ReplicaCredentials | None = None) -> None:
        """Use this replica's credentials, or plaintext if `tls` is None."""
        self._tls = tls
        self._port_probe = PortProbe()
        self._channels: dict[str, SecureChannels] = {}
        self._awaiting_leader: dict[asyncio.Timeout, str] = {}
        self._streams: dict[str, CallStream] = {}
        self._stream_tasks: set[asyncio.Task[None]] = set()

    async def unary(self, address: str, rpc: Rpc, data: bytes, call: Call) -> bytes:
        """Call the replica at `address`.

        Raises PassedOn with that replica's status, Unavailable, OutcomeUnknown or TimeoutError.
        """
        channels = self._channels_to(address)
        while True:
            with channels.current() as channel:
                try:
                    return await self._send(channel, address, rpc, data, call)
                except grpc.aio.AioRpcError as error:
                    failure = _translate_error(error, address)
                    is_renewed = channels.recover(channel, error)
                    if is_renewed and _had_no_effect(failure) and not rpc.long_poll:
                        continue
                    raise failure from error

    async def _send(
        self, channel: Channel, address: str, rpc: Rpc, data: bytes, call: Call
    ) -> bytes:
        metadata = [(HOP, "1"), (REQUEST_ID, call.request_id), (PRINCIPAL_KEY, call.principal)]
        metadata += [
            (key, str(call.metadata[key]))
            for key in (AUTHORIZATION, READ, REPLY_WAIT, STREAM, TARGET, *CONTEXT_KEYS)
            if key in call.metadata
        ]
        metadata += [(CERTIFICATE_KEY, serial) for serial in call.certificates[-1:]]
        try:
            async with asyncio.timeout(None) as scope:
                if rpc.route is not Route.LOCAL:
                    self._awaiting_leader[scope] = address
                result = await self._send_on_stream(channel, address, rpc, data, call, metadata)
                if result is None:
                    outgoing = channel.unary(rpc.path)(
                        data, timeout=call.timeout_seconds, metadata=tuple(metadata)
                    )
                    result = await outgoing, parse_trailers(await outgoing.trailing_metadata())
        except TimeoutError:
            raise OutcomeUnknown(f"no response from the former leader at {address}") from None
        finally:
            self._awaiting_leader.pop(scope, None)
        response, trailers = result
        call.trailing.update(each for each in trailers.items() if each[0].startswith("raftalloc-"))
        return response

    async def _send_on_stream(
        self,
        channel: Channel,
        address: str,
        rpc: Rpc,
        data: bytes,
        call: Call,
        metadata: list[tuple[str, str]],
    ) -> Result | None:
        """Return None if the call needs its own RPC, as batches do."""
        if not (is_multiplexed(rpc.path) and call.timeout_seconds) or STREAM in call.metadata:
            return None
        if len(data) > BULK_BYTES_MIN and not rpc.long_poll:
            return None
        stream = self._stream_to(address, channel, at_once=rpc.long_poll)
        if rpc.long_poll:
            await stream.wait_open(_PROBE_SECONDS)
            metadata = [*metadata, (PING_AFTER, str(URGENT_PING_AFTER_S))]
        if not stream.accepts_forwarded:
            return None
        linger = call.delay_seconds / 2  # The leader gets the other half.
        metadata = [*metadata, (DELAY, str(linger))]
        return await stream.call(rpc.path, data, call.timeout_seconds, metadata, linger)

    def _stream_to(self, address: str, channel: Channel, *, at_once: bool) -> CallStream:
        stream = self._streams.get(address)
        if stream is not None and stream.channel is not channel:
            stream.retire()
        elif stream is not None and not stream.needs_replacing(at_once=at_once):
            return stream
        reconnect = partial(self._channels_to(address).reconnect, channel)
        stream = self._streams[address] = CallStream(channel, _STREAM_METADATA, reconnect)
        self._stream_tasks.add(stream.task)
        stream.task.add_done_callback(self._stream_tasks.discard)
        return stream

    def abandon_former_leaders(self, leader: str) -> None:
        """Fail the calls that wait for any other leader, which may be cut off and never respond."""
        for scope, address in self._awaiting_leader.items():
            if address != leader and not scope.expired():
                scope.reschedule(0)

    async def answers(self, address: str, seconds: float) -> bool:
        """Return whether `address` answers a health check in time, whatever its status."""
        return await self._check_health(address, "", seconds) is grpc.StatusCode.OK

    async def answers_as(self, replica_id: str, address: str, seconds: float) -> bool:
        """Like `answers`, but False for another replica."""
        code = await self._check_health(address, REPLICA_SERVICE + replica_id, seconds)
        return code is grpc.StatusCode.OK

    async def _check_health(self, address: str, service: str, seconds: float) -> grpc.StatusCode:
        request = HealthCheckRequest(service=service).SerializeToString()
        channels = self._channels_to(address)
        if self.certificate_problem(address):  # The channel was idle while another replica led.
            channels.renew()
        with channels.current() as channel:
            try:
                await channel.unary(_HEALTH_CHECK)(request, timeout=seconds)
            except grpc.aio.AioRpcError as error:
                channels.recover(channel, error)
                return error.code()
        return grpc.StatusCode.OK

    def is_connected(self, address: str) -> bool:
        """Return whether gRPC considers the connection open, as it does long after packets stop."""
        return self._channels_to(address).current().is_connected()

    async def accepts_connections(self, address: str, seconds: float) -> bool:
        """Return whether the host at `address` completes a new TCP handshake in time."""
        try:
            return await self._port_probe.accepts_connections(*parse_address(address), seconds)
        except OSError:  # A DNS failure says nothing about the port.
            return self.is_connected(address)

    def certificate(self, address: str) -> bytes:
        """Return the certificate presented to `address`: the old one until it accepts a renewal."""
        pem = self._channels[address].current().pem if address in self._channels else None
        return pem.certificate if pem else b""

    def certificate_problem(self, address: str) -> str:
        """Return the reason why `address` rejects the certificate presented to it, or ""."""
        certificate = self.certificate(address)
        problem = self._tls.check_validity(certificate) if self._tls and certificate else ""
        return problem and f"the certificate with which this replica forwards calls {problem}"

    async def close(self) -> None:
        for task in self._stream_tasks:
            task.cancel()
        await asyncio.gather(*self._stream_tasks, return_exceptions=True)
        channels = list(self._channels.values())
        self._channels = {}
        for channel in channels:
            await channel.close()

    def _channels_to(self, address: str) -> SecureChannels:
        if address not in self._channels:
            self._channels[address] = SecureChannels(address, self._tls, _OPTIONS)
        return self._channels[address]


def _had_no_effect(failure: Exception) -> bool:
    if isinstance(failure, PassedOn):
        return dict(failure.status.trailing).get(ERROR) in ("Unauthenticated", "Unavailable")
    return isinstance(failure, Unavailable)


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
    if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED):
        is_unavailable = error.code() is grpc.StatusCode.UNAVAILABLE
        if is_unavailable and any(phrase in text.lower() for phrase in NEVER_SENT):
            return NoLeader(f"cannot connect to the leader at {address}")
        return OutcomeUnknown(f"lost the connection to the leader at {address}")
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return TimeoutError(f"timed out waiting for the leader at {address}")
    return PassedOn(Status(error.code(), text))

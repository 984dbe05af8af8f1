"""Dispatch API calls, whether they arrive as bytes over gRPC or as in-process messages.

interceptor (limits, deadline, logs, metrics) -> route (local or leader) -> parse -> servicer
"""

from __future__ import annotations

from contextlib import aclosing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from google.protobuf.message import Message

from raftalloc.api import unparsed
from raftalloc.api.v1 import allocator_pb2
from raftalloc.errors import InvalidRequest, NoLeader, NotLeader, ReplicaFailed, Unavailable
from raftalloc.server.convert.batch_request import counted
from raftalloc.server.rpc import HOP, READ, Call, Route, Rpc, parsed
from raftalloc.server.status import LEADER
from raftalloc.server.transport.streams import Room, ordered

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping

    from raftalloc.server.leadership import Leadership
    from raftalloc.server.servicers.historical import PastReads
    from raftalloc.server.transport.forward import Forwarder
    from raftalloc.server.transport.interceptors import Gate

STREAM_CALLS_MAX: Final = 1_024
STREAM_ROWS_MAX: Final = 10_000
_ALLOCATE: Final = "/raftalloc.api.v1.Allocator/Allocate"
_APPLY: Final = "/raftalloc.api.v1.Allocator/Apply"


@dataclass(frozen=True, slots=True)
class _Part:
    """The unary call for one AllocateStream message, which contains `rows` operations."""

    rpc: Rpc
    data: bytes
    rows: int


class Backend:
    """Routes calls to the local servicers or to the leader.

    Methods raise `raftalloc.errors` exceptions, PassedOn or TimeoutError for the transport to map.
    """

    def __init__(
        self,
        *,
        rpcs: Mapping[str, Rpc],
        gate: Gate,
        leadership: Leadership,
        forwarder: Forwarder,
        past: PastReads,
        closed: Callable[[], str] = str,
    ) -> None:
        """Serve `rpcs`, keyed by path, for as long as `closed_reason` returns ""."""
        self.rpcs = rpcs
        self._gate = gate
        self._leadership = leadership
        self._forwarder = forwarder
        self._past = past
        self._closed = closed
        self._closing = False

    def close(self) -> None:
        """Begin a graceful shutdown, so that interrupted streams fail with Unavailable."""
        self._closing = True

    async def unary(self, rpc: Rpc, data: bytes, call: Call) -> bytes:
        """Handle a serialized request, forwarding it to the leader if necessary."""
        return await self._gate.unary(rpc, call, lambda: self._routed(rpc, data, call))

    async def unary_here(self, rpc: Rpc, request: Message, call: Call) -> Message:
        """Handle an in-process request, which is never forwarded."""
        return await self._gate.unary(rpc, call, lambda: self._here(rpc, request, call))

    def stream(
        self, rpc: Rpc, request: bytes | Message, call: Call
    ) -> AsyncGenerator[Message, None]:
        """Handle a server-streaming call."""
        self._refuse_closed(rpc)
        message = request if isinstance(request, Message) else parsed(rpc.request_type, request)
        return self._served(rpc, message, call)

    def _served(
        self, rpc: Rpc, request: Message | AsyncIterator[Message], call: Call
    ) -> AsyncGenerator[Message, None]:
        call.trailing[LEADER] = self._leadership.leader_address
        return self._gate.stream(rpc, call, self._in_peace(rpc, rpc.handler(request, call)))

    def duplex(
        self, rpc: Rpc, requests: AsyncIterator[bytes], call: Call
    ) -> AsyncGenerator[bytes, None]:
        """Handle a bidirectional streaming call."""
        if rpc.route is Route.LOCAL:
            return self._conversation(rpc, requests, call)
        return self._allocations(requests, call)

    async def _conversation(
        self, rpc: Rpc, requests: AsyncIterator[bytes], call: Call
    ) -> AsyncGenerator[bytes, None]:
        """Pass the whole request stream to the local servicer."""
        self._refuse_closed(rpc)
        messages = (parsed(rpc.request_type, data) async for data in requests)
        async with aclosing(self._served(rpc, messages, call)) as answers:
            async for answer in answers:
                yield answer.SerializeToString()

    def _allocations(
        self, requests: AsyncIterator[bytes], call: Call
    ) -> AsyncGenerator[bytes, None]:
        """Run each AllocateStream message as an Allocate or Apply call, responding in order."""

        async def answer(part: _Part) -> bytes:
            each = Call(call.principal, metadata=call.metadata, trailing=call.trailing)
            found = await self.unary(part.rpc, part.data, each)
            if part.rpc.path == _ALLOCATE:
                return found
            return bytes(unparsed.StreamedResponse(columns=[found]).SerializeToString())

        parts = (self._part(data) async for data in requests)
        room = Room(STREAM_CALLS_MAX, STREAM_ROWS_MAX)
        return ordered(parts, answer, room, lambda part: part.rows)

    def _part(self, data: bytes) -> _Part:
        request = parsed(unparsed.StreamedRequest, data)
        if not request.columns:
            return _Part(self.rpcs[_ALLOCATE], data, 1)
        columns = b"".join(request.columns)
        request.ClearField("columns")
        if parsed(allocator_pb2.AllocateRequest, request.SerializeToString()).ByteSize():
            raise InvalidRequest(
                "columns",
                "cannot be combined with other fields",
                "send columns in a separate message",
            )
        return _Part(self.rpcs[_APPLY], *counted(columns))

    async def _routed(self, rpc: Rpc, data: bytes, call: Call) -> bytes:
        """Handle a call locally if allowed; otherwise forward it, at most one hop."""
        self._refuse_closed(rpc)
        request = parsed(rpc.request_type, data) if rpc.is_dated else None
        is_past = request is not None and self._past.asks(rpc, request)
        if not is_past and not self._is_ours(rpc, call):
            leader = self._leadership.leader_address
            if not leader:
                raise NoLeader("the cluster has no leader; try again")
            if leader == self._leadership.own_address:
                raise NoLeader("this replica is still becoming the leader; try again")
            if HOP in call.metadata:
                raise NotLeader(leader)
            self._gate.forwarded(rpc)
            return await self._forwarder.unary(leader, rpc, data, call)
        if request is None:
            request = parsed(rpc.request_type, data)
        answer = await self._here(rpc, request, call)
        return answer.SerializeToString()

    async def _here(self, rpc: Rpc, request: Message, call: Call) -> Message:
        self._refuse_closed(rpc)
        try:
            if self._past.asks(rpc, request):
                return await self._past.answer(rpc, request, call)
            if rpc.route is Route.READ and call.metadata.get(READ) != "any":
                await self._leadership.confirm()
            answer: Message = await rpc.handler(request, call)
        except NotLeader as error:
            # Lower layers identify the leader by replica id, but clients need its address.
            raise NotLeader(self._leadership.address_of(error.leader)) from error
        finally:
            call.trailing[LEADER] = self._leadership.leader_address
        return answer

    async def _in_peace(
        self, rpc: Rpc, answers: AsyncGenerator[Message, None]
    ) -> AsyncGenerator[Message, None]:
        """Report shutdown as Unavailable, so that the client resumes on another replica."""
        try:
            async with aclosing(answers):
                async for answer in answers:
                    # Keepalives continue after a replica leaves the cluster, so check each message.
                    self._refuse_closed(rpc)
                    yield answer
        except ReplicaFailed as error:
            if not self._closing and not self._closed():
                raise
            raise Unavailable("this replica is shutting down; try another replica") from error

    def _refuse_closed(self, rpc: Rpc) -> None:
        """Raise Unavailable if this replica has stopped serving, so the client tries another."""
        reason = self._closed()
        if reason and not rpc.always_available:
            raise Unavailable(f"{reason}; try another replica")

    def _is_ours(self, rpc: Rpc, call: Call) -> bool:
        if rpc.route is Route.LOCAL or self._leadership.has_lead:
            return True
        return rpc.route is Route.READ and call.metadata.get(READ) == "any"

"""Every call of the API, however it arrives: from a socket as bytes, or from this process as a message.

gate (limits, deadline, logs, counts) -> route (here, or the leader) -> parse -> servicer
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
    """A message of AllocateStream: the call that it stands for. rows: operations in it."""

    rpc: Rpc
    data: bytes
    rows: int


class Backend:
    """Answers calls. Raises exceptions of `raftalloc.errors`, PassedOn and TimeoutError; whoever calls maps them."""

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
        """`rpcs`: by path. `closed`: why nothing may be answered any more; empty while all is well."""
        self.rpcs = rpcs
        self._gate = gate
        self._leadership = leadership
        self._forwarder = forwarder
        self._past = past
        self._closed = closed
        self._closing = False

    def close(self) -> None:
        """From here on streams that end do so because this replica goes down in peace."""
        self._closing = True

    async def unary(self, rpc: Rpc, data: bytes, call: Call) -> bytes:
        """Answer bytes with bytes; unless this replica may answer, the leader does."""
        return await self._gate.unary(rpc, call, lambda: self._routed(rpc, data, call))

    async def unary_here(self, rpc: Rpc, request: Message, call: Call) -> Message:
        """Answer a message of this process with a message; there is nobody else to ask."""
        return await self._gate.unary(rpc, call, lambda: self._here(rpc, request, call))

    def stream(
        self, rpc: Rpc, request: bytes | Message, call: Call
    ) -> AsyncGenerator[Message, None]:
        """Answers to one request, as the servicer gives them."""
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
        """Answers to requests that come while it is open."""
        if rpc.route is Route.LOCAL:
            return self._conversation(rpc, requests, call)
        return self._allocations(requests, call)

    async def _conversation(
        self, rpc: Rpc, requests: AsyncIterator[bytes], call: Call
    ) -> AsyncGenerator[bytes, None]:
        """One call, as the servicer leads it."""
        self._refuse_closed(rpc)
        messages = (parsed(rpc.request_type, data) async for data in requests)
        async with aclosing(self._served(rpc, messages, call)) as answers:
            async for answer in answers:
                yield answer.SerializeToString()

    def _allocations(
        self, requests: AsyncIterator[bytes], call: Call
    ) -> AsyncGenerator[bytes, None]:
        """AllocateStream: each message is an Allocate or an Apply of its own; the answers keep their order."""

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
        """What a message of the stream asks for."""
        request = parsed(unparsed.StreamedRequest, data)
        if not request.columns:
            return _Part(self.rpcs[_ALLOCATE], data, 1)
        columns = b"".join(request.columns)
        request.ClearField("columns")
        if parsed(allocator_pb2.AllocateRequest, request.SerializeToString()).ByteSize():
            raise InvalidRequest(
                "columns", "is given beside other fields", "send them by themselves"
            )
        return _Part(self.rpcs[_APPLY], *counted(columns))

    async def _routed(self, rpc: Rpc, data: bytes, call: Call) -> bytes:
        """Here where that is right, else one hop on."""
        self._refuse_closed(rpc)
        request = parsed(rpc.request_type, data) if rpc.is_dated else None
        is_past = request is not None and self._past.asks(rpc, request)
        if not is_past and not self._is_ours(rpc, call):
            leader = self._leadership.leader_address
            if not leader:
                raise NoLeader("no replica leads at the moment; try again")
            if leader == self._leadership.own_address:
                raise NoLeader("this replica is about to take the lead; try again")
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
            # Below here replicas are known by their ids; outside, by their addresses.
            raise NotLeader(self._leadership.address_of(error.leader)) from error
        finally:
            call.trailing[LEADER] = self._leadership.leader_address
        return answer

    async def _in_peace(
        self, rpc: Rpc, answers: AsyncGenerator[Message, None]
    ) -> AsyncGenerator[Message, None]:
        """A stream that this replica ends since it goes down may be taken up again at another."""
        try:
            async with aclosing(answers):
                async for answer in answers:
                    # There are signs of life, also where nothing is heard of any more.
                    self._refuse_closed(rpc)
                    yield answer
        except ReplicaFailed as error:
            if not self._closing and not self._closed():
                raise
            raise Unavailable("this replica goes down; go on at another") from error

    def _refuse_closed(self, rpc: Rpc) -> None:
        """Raise Unavailable if this replica has stopped serving, so the client tries another."""
        reason = self._closed()
        if reason and not rpc.always_available:
            raise Unavailable(f"{reason}; ask another")

    def _is_ours(self, rpc: Rpc, call: Call) -> bool:
        if rpc.route is Route.LOCAL or self._leadership.has_lead:
            return True
        return rpc.route is Route.READ and call.metadata.get(READ) == "any"

"""Carry the real client's calls to simulated replicas, and lose or delay requests and replies."""

import asyncio
import contextvars
from functools import partial
from typing import TYPE_CHECKING, Any

import grpc

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.handles.waiting.deadline import CONGESTED_PAUSE_S_MAX
from raftalloc.client.rpc.status import PING_AFTER, from_rpc_error
from raftalloc.client.rpc.transport import Contact
from raftalloc.errors import NotLeader, OutcomeUnknown, RaftallocError, Unavailable
from raftalloc.server.rpc import Call
from raftalloc.server.status import LEADER, error_to_status

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from google.protobuf.message import Message

    from tools.simulation.real_clients.cluster import Cluster
    from tools.simulation.real_clients.process import ClientProcess
    from tools.simulation.rng import RandomSource

CALLING_PROCESS: contextvars.ContextVar[ClientProcess] = contextvars.ContextVar("CALLING_PROCESS")
LATENCY_SECONDS = (0.0002, 0.003)
SLOW_SECONDS = (0.5, 3.0)
FORWARDING_CHECK_SECONDS = 0.1
LATE_SECONDS_MAX = 20.0
NOTICE_SECONDS = 5.0
"""The client's attempt timeout. A lost or late message impairs its process for that long."""

Reply = bytes | RaftallocError


class SimTransport:
    """Takes the place of `GrpcTransport`. A request can still arrive after its call has ended."""

    def __init__(self, cluster: Cluster, rng: RandomSource, address: str, *_: object) -> None:
        self._cluster = cluster
        self._rng = rng
        self._address = address
        self._replica_id = address.partition(":")[0]
        self._process = CALLING_PROCESS.get()
        self._has_been_refused = False
        self.on_port_reopened: Callable[[], None] = lambda: None

    async def unary(
        self,
        method: str,
        request: Message,
        response_type: type[Message],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Message, Mapping[str, str | bytes]]:
        if not self.is_connected():
            await asyncio.sleep(self._rng.uniform(*LATENCY_SECONDS))
            self._has_been_refused = True
            raise Unavailable(f"{self._address}: connection refused")
        if self._has_been_refused:
            self._has_been_refused = False
            self.on_port_reopened()
        if isinstance(request, allocator_pb2.AllocateRequest):
            self._process.caller_ids.add(request.idempotency.caller_id)
        call = Call(self._process.principal, metadata=dict(metadata), timeout_seconds=timeout)
        exchange = _Exchange(self._process, method, request.SerializeToString(), call)
        self._transmit(exchange, partial(self._deliver, exchange), 0)
        try:
            async with asyncio.timeout(timeout):
                reply = await self._await_reply(exchange)
        except TimeoutError:
            exchange.has_timed_out = True
            raise OutcomeUnknown(f"{self._address}: deadline exceeded") from None
        finally:
            exchange.abandon()
        if isinstance(reply, RaftallocError):
            raise reply
        response = response_type.FromString(reply)
        if isinstance(response, allocator_pb2.OpenSessionResponse):
            self._process.session_ids.add(response.session)
        return response, call.trailing

    def is_connected(self) -> bool:
        return self._replica_id in self._cluster.dispatchers

    async def check_health(self) -> Contact:
        return Contact.CONNECTED if self.is_connected() else Contact.FAILED

    def expect_closed_port(self) -> None:
        """Do nothing: dialling costs nothing here."""

    async def close(self) -> None:
        """Do nothing: the simulation ends the calls."""

    async def _await_reply(self, exchange: _Exchange) -> Reply:
        """Wait for the reply. A long poll also ends when a ping would show its connection to be dead."""
        while True:
            await asyncio.wait([exchange.reply], timeout=exchange.ping_seconds)
            if exchange.reply.done():
                return exchange.reply.result()
            replica = self._cluster.processes.get(self._replica_id)
            is_cut_off = self._cluster.loop.now < self._process.cut_off_until
            if exchange.is_stuck or is_cut_off or replica is None or replica.clock.is_paused:
                return self._reset()

    def _transmit(self, exchange: _Exchange, arrive: Callable[[], None], seconds: float) -> None:
        loop = self._cluster.loop
        process = self._process
        seconds += max(process.cut_off_until - loop.now, 0) + self._rng.uniform(*LATENCY_SECONDS)
        if loop.now < process.lossy_until and self._rng.happens(0.4):
            fate = self._rng.choice(("reset", "reset", "lost", "late"))
            if fate == "reset":
                arrive = partial(exchange.finish, self._reset())
            else:
                exchange.is_stuck = True
                process.impaired.add(loop.now, max(NOTICE_SECONDS, exchange.ping_seconds or 0))
                seconds += self._rng.uniform(0, LATE_SECONDS_MAX)
            if fate == "lost":
                return
        loop.call_later(seconds, arrive, context=contextvars.Context())

    def _deliver(self, exchange: _Exchange) -> None:
        if not self.is_connected():
            exchange.finish(self._reset())
            return
        clock = self._cluster.processes[self._replica_id].clock
        # The production code may change context variables, so each call needs a copy.
        exchange.handler = clock.loop.create_task(
            self._serve(exchange), name="call", context=clock.context.copy()
        )
        exchange.handler.add_done_callback(partial(self._send_reply, exchange))

    async def _serve(self, exchange: _Exchange) -> Reply:
        dispatcher = self._cluster.dispatchers[self._replica_id]
        clock = self._cluster.processes[self._replica_id].clock
        await clock.sleep(0)  # A paused replica neither reads nor replies.
        if exchange.has_timed_out and exchange.method.endswith("/Allocate"):
            # The caller does not know of this request, and backs off for so long before it asks again.
            self._process.impaired.add(self._cluster.loop.now, CONGESTED_PAUSE_S_MAX)
        reply: Reply
        try:
            rpc = dispatcher.rpcs[exchange.method]
            try:
                reply = await dispatcher.unary(rpc, exchange.data, exchange.call)
            except NotLeader as error:
                if not error.leader:
                    raise
                reply = await self._forward(exchange, error.leader.partition(":")[0])
        except (RaftallocError, TimeoutError) as error:
            reply = self._as_received(error, exchange)
        await clock.sleep(0)
        return reply

    async def _forward(self, exchange: _Exchange, leader_id: str) -> bytes:
        """Let the leader serve a call, for as long as this replica follows it."""
        cluster = self._cluster
        follower = cluster.processes[self._replica_id]
        if leader_id not in cluster.dispatchers:
            raise Unavailable(f"{leader_id}: connection refused")
        dispatcher = cluster.dispatchers[leader_id]
        leader_clock = cluster.processes[leader_id].clock

        async def serve() -> bytes:
            await leader_clock.sleep(0)
            rpc = dispatcher.rpcs[exchange.method]
            reply = await dispatcher.unary(rpc, exchange.data, exchange.call)
            await leader_clock.sleep(0)
            return reply

        task = cluster.loop.create_task(serve(), name="call", context=leader_clock.context.copy())
        try:
            while not task.done() and follower.raft.leader_id == leader_id:
                await asyncio.wait([task], timeout=FORWARDING_CHECK_SECONDS)
            if not task.done() or task.cancelled():
                raise OutcomeUnknown("the leader has changed")
            return task.result()
        finally:
            task.cancel()

    def _send_reply(self, exchange: _Exchange, handler: asyncio.Task[Reply]) -> None:
        reply = self._reset() if handler.cancelled() else handler.result()
        if not exchange.reply.done():
            is_slow = self._cluster.loop.now < self._process.slow_until
            seconds = self._rng.uniform(*SLOW_SECONDS) if is_slow else 0
            self._transmit(exchange, partial(exchange.finish, reply), seconds)

    def _as_received(self, error: Exception, exchange: _Exchange) -> RaftallocError:
        """Convert an error as gRPC's two ends would."""
        status = error_to_status(error)
        trailing: Any = (*exchange.call.trailing.items(), *status.trailing)
        if isinstance(error, NotLeader):
            trailing += ((LEADER, error.leader),)
        sent = grpc.aio.AioRpcError(status.code, grpc.aio.Metadata(), trailing, status.text)
        return from_rpc_error(sent, self._address, exchange.method)

    def _reset(self) -> RaftallocError:
        return OutcomeUnknown(f"{self._address}: connection reset")


class _Exchange:
    """One request and its reply."""

    def __init__(self, process: ClientProcess, method: str, data: bytes, call: Call) -> None:
        self.method = method
        self.data = data
        self.call = call
        self.ping_seconds = float(call.metadata.get(PING_AFTER, 0)) or None
        self.reply: asyncio.Future[Reply] = process.loop.create_future()
        self.handler: asyncio.Task[Reply] | None = None
        self.is_stuck = False
        self.has_timed_out = False

    def finish(self, reply: Reply) -> None:
        if not self.reply.done():
            self.reply.set_result(reply)

    def abandon(self) -> None:
        """Stop waiting. Only a long poll ends on the replica too."""
        self.reply.cancel()
        if self.ping_seconds and self.handler is not None:
            self.handler.cancel()

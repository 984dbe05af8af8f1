"""An agent of the busy workload, with its own TLS connection: request, wait, hold, release, repeat.

It sends the Python manager's calls on the client's own stream, but without the manager's threads and
handles, since thousands of those need more CPU than the replica. A test compares the two.

In the mode `queued`, an agent submits its next task before it releases the last. The fleet then stays
full and the queue keeps its depth, however slow the replica is. Its calls do not time out, so that
retries cannot make a slow replica look slower still. In the mode `busy`, they time out like the client's.

Agents with a period start a task once per period, whatever the replica's speed. Their latency counts from
the time that the call was due, which avoids coordinated omission.
"""

import asyncio
import json
import time
from collections.abc import Coroutine
from contextlib import closing, suppress
from functools import cache
from itertools import count
from random import Random  # noqa: TID251 - seeded
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from raftalloc.api.v1 import allocator_pb2, notices_pb2, queue_pb2, types_pb2
from raftalloc.client.client import ATTEMPT_TIMEOUT_S
from raftalloc.client.handles import long_waits
from raftalloc.client.handles.cleanup import build_release_request, build_renew_request
from raftalloc.client.handles.keepalive import renewal_interval
from raftalloc.client.handles.monitor import FOLLOW_AFTER_S
from raftalloc.client.handles.waiting.polls import LONG_POLL_MS
from raftalloc.client.rpc import wait_log
from raftalloc.client.rpc.channels import CONNECTION_OPTIONS, SecureChannels
from raftalloc.client.rpc.multiplex import CallStream
from raftalloc.client.rpc.shedding import OVERLOAD_BACKOFF_S_MAX
from raftalloc.client.rpc.status import DELAY
from raftalloc.client.stubs.base import background_delay
from raftalloc.config import load_connection
from raftalloc.server.status import RETRY_AFTER
from tools.bench.agents.workload import Tally
from tools.bench.busy import workload

MODES: Final = ("busy", "queued")
LEASE_SECONDS: Final = 30
_CONNECT_SECONDS: Final = 120
_LONG_POLL_SECONDS: Final = LONG_POLL_MS / 1000
_load_connection = cache(load_connection)


class Start:
    """The signal that all agents have connected, so that handshakes are not part of the load."""

    def __init__(self) -> None:
        self.event = asyncio.Event()
        self.period = 0.0

    def begin(self, period: float) -> None:
        """Start each agent's tasks every `period` seconds, or back to back if it is 0."""
        self.period = period
        self.event.set()


START: Final = Start()


class Agent:
    """One agent's session and calls."""

    def __init__(self, stream: CallStream, name: str, *, keeps_queue_full: bool) -> None:
        self._stream = stream
        self._name = name
        self._keeps_queue_full = keeps_queue_full
        self._timeout = _LONG_POLL_SECONDS if keeps_queue_full else ATTEMPT_TIMEOUT_S
        self._rng = Random(name)
        self._session = 0
        self._sequence = 0
        self._unanswered: set[int] = set()
        self._follow: asyncio.Task[Any] | None = None
        self._follow_id = 0
        self._due = 0.0
        self._report_limit = wait_log.ReportLimit()
        self._tasks: set[asyncio.Task[Any]] = set()

    async def work(self, tally: Tally) -> None:
        """Run tasks until cancelled."""
        opening = allocator_pb2.OpenSessionRequest()
        opened = await self._call(
            "Allocator/OpenSession", opening, allocator_pb2.OpenSessionResponse
        )
        self._session = opened.session
        tasks = (workload.draw_task(self._rng, f"{self._name}-{number}") for number in count())
        task = next(tasks)
        if self._keeps_queue_full:  # The queue fills before the load begins.
            response = await self._allocate(task.request, tally)
            tally.connections += 1
        else:
            tally.connections += 1
            await START.event.wait()
            offset = self._rng.uniform(0, START.period) or task.run_ms / 1000 / workload.SPEED_UP
            self._due = time.perf_counter() + offset
            await asyncio.sleep(offset)
            response = await self._allocate(task.request, tally)
        while True:
            held, is_followed = await self._await_grant(response, task.request.agent_id, tally)
            if held is None:
                tally.lost_tasks += 1
                response = await self._allocate(task.request, tally)
                continue
            tally.calls += 1
            renewals = self._spawn(self._renew("Renew", build_renew_request(held)))
            await START.event.wait()
            await self._hold(held, task.run_ms / 1000 / workload.SPEED_UP, is_followed=is_followed)
            task = next(tasks)
            if self._keeps_queue_full:
                response = await self._allocate(task.request, tally)
            renewals.cancel()
            await self._release(held, tally)
            if not self._keeps_queue_full:
                response = await self._allocate(task.request, tally)

    def close(self) -> None:
        """Cancel the background calls."""
        for task in self._tasks:
            task.cancel()

    def _spawn(self, call: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(call)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.remove)
        return task

    async def _call(
        self,
        method: str,
        request: Message,
        response_type: type[Message],
        *,
        seconds: float = 0,
        delay: float = 0,
    ) -> Any:
        """Return the response. Repeat a call that is shed or times out, and raise any other error."""
        path = f"/raftalloc.api.v1.{method}"
        metadata = [(DELAY, str(delay))] if delay else []
        data = request.SerializeToString()
        for attempt in count():
            try:
                result = await self._stream.call(path, data, seconds or self._timeout, metadata)
                break
            except grpc.aio.AioRpcError as error:
                retry_after_ms = int(error.trailing_metadata().get(RETRY_AFTER) or 0)
                if not retry_after_ms and error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED:
                    raise
            pause = min(retry_after_ms / 1000 * 2**attempt, OVERLOAD_BACKOFF_S_MAX)
            pause = max(pause, retry_after_ms / 1000)
            await asyncio.sleep(pause * self._rng.uniform(1, 2))
        assert result is not None, "the stream has ended"
        response, _ = result
        return response_type.FromString(response)

    async def _write(self, method: str, request: Any, delay: float = 0) -> Any:
        """Call a method of the allocator with the session's next sequence number."""
        self._sequence += 1
        sequence = self._sequence
        self._unanswered.add(sequence)
        request.idempotency.session = self._session
        request.idempotency.sequence = sequence
        request.idempotency.acknowledged = min(self._unanswered) - 1
        response_type = getattr(allocator_pb2, f"{method}Response")
        try:
            return await self._call(f"Allocator/{method}", request, response_type, delay=delay)
        finally:
            self._unanswered.remove(sequence)

    async def _allocate(
        self, request: allocator_pb2.AllocateRequest, tally: Tally
    ) -> allocator_pb2.AllocateResponse:
        request.count = 1
        request.lease_ttl_ms = LEASE_SECONDS * 1000
        request.renews_wait = True
        started = time.perf_counter()
        if START.period:
            await asyncio.sleep(self._due - started)
            started = self._due
            self._due += START.period
        response: allocator_pb2.AllocateResponse = await self._write("Allocate", request)
        priority = types_pb2.Priority.Name(request.priority).removeprefix("PRIORITY_").lower()
        tally.call_seconds.setdefault(priority, []).append(round(time.perf_counter() - started, 4))
        assert not response.HasField("rejected"), response.rejected.message
        return response

    async def _release(self, held: types_pb2.Allocation, tally: Tally) -> None:
        try:
            await self._write("Release", build_release_request(held))
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.FAILED_PRECONDITION:
                raise
            tally.lost_tasks += 1

    async def _await_grant(
        self, response: allocator_pb2.AllocateResponse, agent_id: str, tally: Tally
    ) -> tuple[types_pb2.Allocation | None, bool]:
        """Return the allocation unless the request expired, and whether the open `Follow` call covers it."""
        if response.HasField("granted"):
            return response.granted.allocations[0], bool(response.follow_id)
        request_id = response.queued.request_id
        poll = notices_pb2.WaitForGrantRequest(
            request_id=request_id, wait_ms=LONG_POLL_MS, session=self._session
        )
        renewal = allocator_pb2.RenewWaitRequest(request_id=request_id, agent_id=agent_id)
        renewals = self._spawn(self._renew("RenewWait", renewal))
        report = self._spawn(self._read_shortages(response.queued))
        granted = await self._call(
            "Notices/WaitForGrant",
            poll,
            notices_pb2.WaitForGrantResponse,
            seconds=_LONG_POLL_SECONDS,
        )
        renewals.cancel()
        report.cancel()
        if not granted.allocations:
            return None, False
        tally.queued_grants += 1
        return granted.allocations[0], bool(granted.follow_id)

    async def _read_shortages(self, queued: allocator_pb2.Queued) -> None:
        """Make the call with which the client explains a long wait."""
        if not queued.why.holders.kind or queued.position > long_waits.SHORTAGE_POSITION_MAX:
            return
        await asyncio.sleep(wait_log.REPORT_DELAY_S)
        if self._report_limit.admit(may_hang=False):
            question = queue_pb2.GetQueueRequest(with_shortages=True)
            with suppress(grpc.aio.AioRpcError):
                await self._call("Queue/GetQueue", question, queue_pb2.GetQueueResponse)

    async def _renew(self, method: str, request: Message) -> None:
        with suppress(grpc.aio.AioRpcError):  # The agent's next call shows any loss.
            while True:
                await asyncio.sleep(renewal_interval(LEASE_SECONDS))
                await self._write(method, request, background_delay(LEASE_SECONDS))

    async def _hold(self, held: types_pb2.Allocation, seconds: float, *, is_followed: bool) -> None:
        if is_followed or seconds < FOLLOW_AFTER_S:
            await asyncio.sleep(seconds)
            return
        await asyncio.sleep(FOLLOW_AFTER_S)
        if self._follow is not None:
            self._follow.cancel()
        self._follow_id += 1
        follow = notices_pb2.FollowRequest(
            held={held.id: 0},
            wait_ms=LONG_POLL_MS,
            sessions=[self._session],
            follow_id=self._follow_id,
        )
        self._follow = self._spawn(
            self._call(
                "Notices/Follow", follow, notices_pb2.FollowResponse, seconds=_LONG_POLL_SECONDS
            )
        )
        await asyncio.sleep(seconds - FOLLOW_AFTER_S)


async def run(mode: str, target: str, name: str, tally: Tally) -> None:
    """Run one agent until it is cancelled. `tally.calls` counts its grants.

    `target` is the JSON of the configuration's path and the leader's address.
    """
    config_path, leader = json.loads(target)
    config = _load_connection(config_path)
    channels = SecureChannels(leader, config.tls_files("client"), CONNECTION_OPTIONS)
    try:
        stream = await _open_stream(channels)
        with closing(Agent(stream, name, keeps_queue_full=mode == "queued")) as agent:
            await agent.work(tally)
    finally:
        await channels.close()


async def _open_stream(channels: SecureChannels) -> CallStream:
    """Connect, and try again if a busy machine misses the handshake's deadline."""
    deadline = time.perf_counter() + _CONNECT_SECONDS
    while True:
        stream = CallStream(channels.current(), (), on_dead=lambda: None)
        try:
            await stream.wait_open(_CONNECT_SECONDS)
        except grpc.aio.AioRpcError:
            if time.perf_counter() > deadline:
                raise
            await asyncio.sleep(1)
        else:
            return stream

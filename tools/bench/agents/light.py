"""Agents that send the Python client's messages without its threads, retries and timers.

1,000 working or 3,000 holding managers need more than the one core that the benchmark leaves them.
A test compares these messages with those of the real client.
"""

import asyncio
import time
from functools import cache
from itertools import count
from typing import Any, Final, Self

from google.protobuf.message import Message

from raftalloc.agent.machine import Machine
from raftalloc.agent.node import heartbeat_interval
from raftalloc.agent.registration import build_report
from raftalloc.api import multiplex
from raftalloc.api.v1 import (
    allocator_pb2,
    calls_pb2,
    fleet_pb2,
    notices_pb2,
    throttle_pb2,
    types_pb2,
)
from raftalloc.client.handles.cleanup import build_renew_request
from raftalloc.client.handles.keepalive import renewal_interval
from raftalloc.client.rpc.channels import CONNECTION_OPTIONS, SecureChannels
from raftalloc.client.stubs.base import background_delay
from raftalloc.config import load_connection
from tools.bench.agents import workload
from tools.bench.agents.workload import Tally

CAPACITY: Final = {"cpu": 8_000, "memory": 32_768}
UTILIZATION: Final = {"cpu": 300, "memory": 400}
_TIMEOUT_MS: Final = 5_000
_FOLLOW_MS: Final = 1_000_000
_LEASE_MS: Final = 30_000
_load_connection = cache(load_connection)


class Connection:
    """A TLS connection with one `Calls.Multiplex` stream, for one call at a time."""

    def __init__(self, config_path: str) -> None:
        config = _load_connection(config_path)
        self.channels = SecureChannels(
            config.endpoints()[0], config.tls_files("client"), CONNECTION_OPTIONS
        )
        self._stream = self.channels.current().raw.stream_stream(
            multiplex.PATH,
            calls_pb2.MultiplexRequest.SerializeToString,
            calls_pb2.MultiplexResponse.FromString,
        )(wait_for_ready=True)
        self._ids = count(1)

    async def send(
        self, method: str, request: Message, timeout_ms: int = _TIMEOUT_MS, *, delay: float = 0
    ) -> None:
        message = calls_pb2.MultiplexRequest()
        message.calls.add(
            id=next(self._ids),
            method=f"/raftalloc.api.v1.{method}",
            request=request.SerializeToString(),
            timeout_ms=timeout_ms,
            delay_ms=round(delay * 1000),
        )
        await self._stream.write(message)

    async def call(
        self, method: str, request: Message, response_type: type[Message], ttl_ms: int = 0
    ) -> Any:
        """Return the response. Background calls pass the time within which they are due."""
        await self.send(method, request, delay=background_delay(ttl_ms / 1000))
        while not (results := (await self._stream.read()).results):
            pass
        assert not results[0].code, f"{method}: {results[0].message}"
        return response_type.FromString(results[0].response)


class Session:
    """An agent's idempotency session."""

    def __init__(self, connection: Connection, name: str) -> None:
        self._connection, self._name = connection, name
        self._id, self._sequences = 0, count(1)

    async def open(self) -> Self:
        opened = await self._connection.call(
            "Allocator/OpenSession",
            allocator_pb2.OpenSessionRequest(key=self._name),
            allocator_pb2.OpenSessionResponse,
        )
        self._id = opened.session
        return self

    def stamp(self) -> dict[str, int]:
        return {"session": self._id, "sequence": next(self._sequences)}

    async def acquire(self, tally: Tally) -> Any:
        """Return a new allocation of one core, which the connection follows."""
        started = time.perf_counter()
        request = allocator_pb2.AllocateRequest(
            agent_id=self._name,
            priority=types_pb2.PRIORITY_MEDIUM,
            resources={"cpu": 1_000},
            count=1,
            lease_ttl_ms=_LEASE_MS,
            wait_ms=workload.WAIT_SECONDS * 1_000,
            renews_wait=True,
            idempotency=self.stamp(),
        )
        response = await self._connection.call(
            "Allocator/Allocate", request, allocator_pb2.AllocateResponse
        )
        (held,) = response.granted.allocations
        tally.grant_seconds.append(time.perf_counter() - started)
        if not response.follow_id:  # Later allocations join this long poll, which stays open.
            follow = notices_pb2.FollowRequest(
                held={held.id: 0}, wait_ms=_FOLLOW_MS, sessions=[self._id], follow_id=1
            )
            await self._connection.send("Notices/Follow", follow, _FOLLOW_MS + _TIMEOUT_MS)
        return held


async def hold(connection: Connection, name: str, tally: Tally) -> None:
    """Act like `workload.hold`."""
    session = await Session(connection, name).open()
    renewal = build_renew_request(await session.acquire(tally))
    interval, started = renewal_interval(_LEASE_MS / 1000), time.perf_counter()
    for number in count(1):
        await asyncio.sleep(started + number * interval - time.perf_counter())
        renewal.MergeFrom(allocator_pb2.RenewRequest(idempotency=session.stamp()))
        await connection.call("Allocator/Renew", renewal, allocator_pb2.RenewResponse, _LEASE_MS)


async def work(connection: Connection, name: str, tally: Tally) -> None:
    """Act like `workload.work`."""
    session = await Session(connection, name).open()
    cost = {"requests": 1, "tokens": workload.TOKENS_ESTIMATED}
    token_request = throttle_pb2.DrawRequest(
        caller={"name": workload.LIMIT, "agent_id": name, "priority": types_pb2.PRIORITY_MEDIUM},
        holder=name, need=cost, want=cost, wait=True, fallback=True,
        sleep=True, timeout_ms=workload.WAIT_SECONDS * 1_000, running=0,
        billing={"need": cost, "want": cost}, used_total={}, keep={}, feedback={},
    )  # fmt: skip
    while True:
        held = await session.acquire(tally)
        for _ in range(workload.CALLS_PER_GRANT):
            token_request.sequence += 1
            response = await connection.call(
                "Throttle/Draw", token_request, throttle_pb2.DrawResponse
            )
            assert response.granted.requests, response
            tally.calls += 1
            await asyncio.sleep(workload.CALL_SECONDS)
            if token_request.billing.HasField("reported"):
                token_request.billing.confirmed_reported.CopyFrom(token_request.billing.reported)
            for total in (token_request.used_total, token_request.billing.reported):
                total.requests += 1
                total.tokens += workload.TOKENS_USED
            token_request.feedback.successes = 1
        release = allocator_pb2.ReleaseRequest(
            allocation_id=held.id,
            fencing_token=held.fencing_token,
            agent_id=name,
            idempotency=session.stamp(),
        )
        await connection.call("Allocator/Release", release, allocator_pb2.ReleaseResponse)


async def node(connection: Connection, name: str, _tally: Tally) -> None:
    """Act like the `NodeAgent` of a machine with a steady load."""
    report = build_report(Machine(name, CAPACITY), fleet_pb2.NodeMerge.SOURCE_AGENT, "", {}, {})
    registered = await connection.call("Fleet/RegisterNode", report, fleet_pb2.RegisterNodeResponse)
    heartbeat = fleet_pb2.HeartbeatRequest(node_ids=[name])
    heartbeat.measured.add(node_id=name, shares=UTILIZATION)
    ttl_ms = registered.heartbeat_timeout_ms
    while True:
        await asyncio.sleep(heartbeat_interval(ttl_ms / 1000))
        await connection.call("Fleet/Heartbeat", heartbeat, fleet_pb2.HeartbeatResponse, ttl_ms)


MODES: Final = {"light-hold": hold, "light-work": work, "light-node": node}


async def run(mode: str, config: str, name: str, tally: Tally) -> None:
    """Run one agent until it is cancelled."""
    connection = Connection(config)
    try:
        await MODES[mode](connection, name, tally)
    finally:
        await connection.channels.close()

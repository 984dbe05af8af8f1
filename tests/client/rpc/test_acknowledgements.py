"""Clients acknowledge outcomes and close their sessions."""

import asyncio
import os
from typing import Any

import pytest

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.client.batching.columns import pack
from raftalloc.client.client import Client
from raftalloc.client.rpc import retry
from raftalloc.errors import InvalidRequest, OutcomeUnknown, ReplicaFailed
from raftalloc.server.embedded import open_embedded
from tests.client.batching.support import RecordingTransport
from tests.server.support.calls import allocate_request, call_rpc, register

REQUEST = allocate_request(resources={"cpu": 1})


class Cluster(RecordingTransport):
    """An embedded replica. `intercept` can delay or fail a call, given a function that sends it."""

    def __init__(self, replica: Any) -> None:
        super().__init__(replica.transport)
        self.sessions = replica._replica._engine.state.sessions
        self.intercept: Any = lambda name, request, send: send()

    async def unary(self, method: str, request: Any, response_type: Any, **options: Any) -> Any:
        def send() -> Any:
            return RecordingTransport.unary(self, method, request, response_type, **options)

        return await self.intercept(method.rpartition("/")[2], request, send)

    async def close(self) -> None:
        pass


@pytest.fixture
def with_cluster(tmp_path, run):
    async def open_and_run(scenario: Any) -> None:
        replica = await open_embedded(tmp_path / "data")
        try:
            await register(replica.transport)
            cluster = Cluster(replica)
            await scenario(cluster, Client(transport=cluster))
        finally:
            await replica.close()

    return lambda scenario: run(open_and_run(scenario))


WRITE_PATHS = {
    "allocate": (1, lambda client: client.allocator.allocate(REQUEST)),
    "cordon": (1, lambda client: client.fleet.cordon(fleet_pb2.CordonRequest(node_id="n1"))),
    "small apply": (2, lambda client: client.allocator.apply(pack([REQUEST] * 2))),
    "columnar apply": (20, lambda client: client.allocator.apply(pack([REQUEST] * 20))),
    "batch": (
        20,
        lambda client: client.allocator.allocate_batch(
            allocator_pb2.AllocateBatchRequest(requests=[REQUEST] * 20)
        ),
    ),
}


@pytest.mark.parametrize("path", WRITE_PATHS)
def test_only_the_last_call_keeps_its_outcomes(with_cluster, path):
    rows, write = WRITE_PATHS[path]

    async def scenario(cluster, client):
        for _ in range(4):
            await write(client)
        assert cluster.sessions.outcomes_count() == rows
        await client.close()
        assert not cluster.sessions.sessions
        assert cluster.sessions.keys_count() == 0

    with_cluster(scenario)


def test_call_in_flight_is_not_acknowledged(with_cluster):
    async def scenario(cluster, client):
        applied, overtaken = asyncio.Event(), asyncio.Event()

        async def lose_first_response(name, request, send):
            result = await send()
            if name == "Allocate" and not applied.is_set():
                applied.set()
                await overtaken.wait()
                raise OutcomeUnknown("lost")
            return result

        cluster.intercept = lose_first_response
        slow = asyncio.create_task(client.allocator.allocate(REQUEST))
        await applied.wait()
        for _ in range(3):
            await client.allocator.allocate(REQUEST)
        await client.close()  # The session must outlive this too.
        overtaken.set()
        assert (await slow).replayed

    with_cluster(scenario)


def test_abandoned_call_is_rejected_if_it_arrives_after_the_next(with_cluster):
    async def scenario(cluster, client):
        await client.allocator.allocate(REQUEST)
        delayed: asyncio.Future[Any] = asyncio.Future()

        async def delay(name, request, send):
            delayed.set_result(send)
            await asyncio.Future()

        deliver, cluster.intercept = cluster.intercept, delay
        abandoned = asyncio.create_task(client.allocator.allocate(REQUEST))
        send_late = await delayed
        abandoned.cancel()
        await asyncio.wait([abandoned])
        cluster.intercept = deliver
        await client.allocator.allocate(REQUEST)
        response, _ = await send_late()
        assert response.rejected.code == "KEY_EXPIRED"

    with_cluster(scenario)


@pytest.mark.parametrize(("sequence", "acknowledged"), [(3, 3), (3, -1), (0, 1)])
@pytest.mark.parametrize("rows", [1, 20])
def test_invalid_acknowledgement_names_its_field(with_cluster, sequence, acknowledged, rows):
    idempotency = types_pb2.Idempotency(
        session=sequence, sequence=sequence, acknowledged=acknowledged
    )
    batch = allocator_pb2.AllocateBatchRequest(
        requests=[allocate_request(idempotency=idempotency)] * rows
    )

    async def scenario(cluster, client):
        with pytest.raises(InvalidRequest) as caught:
            await call_rpc(cluster, "Allocator/AllocateBatch", batch)
        field = "acknowledged" if sequence else "session"
        assert caught.value.field == f"requests[0].idempotency.{field}"

    with_cluster(scenario)


@pytest.mark.parametrize("fault", ["hangs", "fails"])
def test_close_succeeds_although_the_session_cannot_be_closed(with_cluster, monkeypatch, fault):
    monkeypatch.setattr(retry, "CLOSE_TIMEOUT_S", 0.05)

    async def scenario(cluster, client):
        attempts = []

        async def broken(name, request, send):
            attempts.append(name)
            if fault == "hangs":
                await asyncio.Future()
            raise ReplicaFailed("stopped")

        await client.allocator.allocate(REQUEST)
        cluster.intercept = broken
        await client.close()
        assert attempts == ["CloseSession"]

    with_cluster(scenario)


def test_forked_child_leaves_the_session_of_its_parent_open(with_cluster, monkeypatch):
    async def scenario(cluster, client):
        await client.allocator.allocate(REQUEST)
        with monkeypatch.context() as child:
            child.setattr(os, "getpid", lambda: 0)
            await client.close()
        assert len(cluster.sessions.sessions) == 1

    with_cluster(scenario)

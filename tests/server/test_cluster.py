"""Forwarding, reads and failover on three in-process replicas with real gRPC servers."""

import asyncio
from typing import TYPE_CHECKING

import grpc
import pytest
from google.protobuf import descriptor_pb2
from grpc_health.v1 import (
    health_pb2,
    health_pb2_grpc,
)
from grpc_reflection.v1alpha import (
    reflection_pb2,
    reflection_pb2_grpc,
)

from raftalloc.api.v1 import (
    admin_pb2,
    allocator_pb2,
    allocator_pb2_grpc,
    events_pb2,
    fleet_pb2,
    simulation_pb2,
    types_pb2,
    usage_pb2,
)
from raftalloc.client.batching.columns import decode_allocations
from raftalloc.client.client import Client
from raftalloc.config import Address
from raftalloc.errors import InvalidRequest, NoLeader, OutcomeUnknown, Rejected, Unavailable
from raftalloc.server.rpc import SERVICES
from tests.server.support import http2
from tests.server.support.calls import allocate_request, call_rpc, call_with_trailers, register
from tests.server.support.cluster import (
    MESSAGE_BYTES,
    Member,
    running_cluster,
)
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


Bytes = grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]


@pytest.mark.slow
def test_follower_forwards_to_the_leader_and_reports_its_address(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            follower = (await cluster.followers())[0]
            leader = await cluster.leader()
            await register(follower.transport)
            response, trailers = await call_with_trailers(
                follower.transport, "Allocator/Allocate", allocate_request()
            )
            assert response.granted.allocations[0].node_id == "n1"
            assert trailers["raftalloc-leader"] == leader.address
            assert trailers["raftalloc-index"] == str(response.index)
            got = await call_rpc(
                follower.transport,
                "Allocator/Get",
                allocator_pb2.GetRequest(id=response.granted.allocations[0].id),
            )
            assert got.allocation == response.granted.allocations[0]

    run(scenario())


@pytest.mark.slow
def test_forwarded_call_is_not_forwarded_again(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            follower = (await cluster.followers())[0]
            with pytest.raises(Unavailable, match="not the leader"):
                await call_rpc(
                    follower.transport, "Allocator/Allocate", allocate_request(), raftalloc_hop="1"
                )

    run(scenario())


@pytest.mark.slow
def test_forwarded_errors_keep_their_details(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            follower = (await cluster.followers())[0].transport
            with pytest.raises(InvalidRequest) as invalid:
                await call_rpc(follower, "Allocator/Allocate", allocate_request(agent_id=""))
            assert (invalid.value.field, invalid.value.problem) == ("agent_id", "is required")
            assert invalid.value.remedy
            release = allocator_pb2.ReleaseRequest(allocation_id=77, fencing_token=1, agent_id="a")
            with pytest.raises(Rejected) as rejected:
                await call_rpc(follower, "Allocator/Release", release)
            assert rejected.value.code == "UNKNOWN_ALLOCATION"

    run(scenario())


@pytest.mark.slow
def test_stale_read_is_served_locally(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            follower = (await cluster.followers())[0]
            leader = await cluster.leader()
            await register(follower.transport)
            request = usage_pb2.UtilizationRequest()
            await call_rpc(follower.transport, "Usage/Utilization", request, raftalloc_read="any")
            await call_rpc(follower.transport, "Usage/Utilization", request)
            follower_metrics = follower.replica.metrics.render().decode()
            assert 'forwarded_total{method="Usage/Utilization"} 1.0' in follower_metrics
            leader_metrics = leader.replica.metrics.render().decode()
            assert 'rpcs_total{code="OK",method="Usage/Utilization"} 1.0' in leader_metrics

    run(scenario())


@pytest.mark.slow
def test_bulk_read_works_on_any_replica(tmp_path, run, free_ports):
    async def scenario():
        async with (
            running_cluster(tmp_path, free_ports) as cluster,
            Client([member.address for member in cluster.members]) as client,
        ):
            follower = (await cluster.followers())[0]
            await register(follower.transport)
            granted = [
                (await client.allocator.allocate(allocate_request())).granted.allocations[0]
                for _ in range(3)
            ]
            ids = [each.id for each in reversed(granted)]
            assert await client.allocator.get_many([*ids, 999]) == [*reversed(granted), None]
            gets = [client.allocator.get(allocator_pb2.GetRequest(id=each.id)) for each in granted]
            assert [response.allocation for response in await asyncio.gather(*gets)] == granted
            leader = await cluster.leader()
            index = leader.replica.sample().log_index
            await until(lambda: follower.replica.sample().log_index >= index)
            request = allocator_pb2.GetRequest(ids=ids)
            stale = await call_rpc(
                follower.transport, "Allocator/Get", request, raftalloc_read="any"
            )
            assert [*decode_allocations(stale.columns)] == [*reversed(granted)]

    run(scenario())


@pytest.mark.slow
def test_replicas_agree_on_history_and_what_if_matches_reality(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            follower = (await cluster.followers())[0].transport
            await register(follower)
            step = simulation_pb2.WhatIfStep(allocate=allocate_request(resources={"cpu": 5_000}))
            predicted = await call_rpc(
                follower, "Simulation/WhatIf", simulation_pb2.WhatIfRequest(steps=[step, step])
            )
            actual = [
                await call_rpc(follower, "Allocator/Allocate", step.allocate)
                for _ in predicted.outcomes
            ]
            assert actual[1].rejected.holders.agents
            actual[1].rejected.ClearField("holders")  # A simulation names none.
            for outcome, response in zip(predicted.outcomes, actual, strict=True):
                assert outcome.allocated.WhichOneof("outcome") == response.WhichOneof("outcome")
                assert outcome.allocated.rejected == response.rejected
            node = actual[0].granted.allocations[0].node_id
            assert predicted.outcomes[0].allocated.granted.allocations[0].node_id == node
            index = actual[0].index
            await until(
                lambda: all(each.replica.sample().stored_index >= index for each in cluster.members)
            )
            historical = [
                await call_rpc(
                    each.transport, "Allocator/List", allocator_pb2.ListRequest(at_index=index)
                )
                for each in cluster.members
            ]
            assert [len(each.allocations) for each in historical] == [1, 1, 1]
            assert historical[0] == historical[1] == historical[2]

    run(scenario(), timeout=60)


@pytest.mark.slow
def test_forwarded_stream_keeps_its_order(tmp_path, run, free_ports):
    async def requests() -> AsyncIterator[allocator_pb2.AllocateRequest]:
        for row in range(50):
            yield allocate_request(agent_id=f"a_{row}", resources={"cpu": 1})

    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            follower = (await cluster.followers())[0]
            await register(follower.transport)
            async with grpc.aio.insecure_channel(follower.address) as channel:
                call = allocator_pb2_grpc.AllocatorStub(channel).AllocateStream(requests())
                agents = [response.granted.allocations[0].agent_id async for response in call]
            assert agents == [f"a_{row}" for row in range(50)]

    run(scenario())


@pytest.mark.slow
def test_failover_loses_no_allocation(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            follower = (await cluster.followers())[0].transport
            await register(follower)
            held = await call_rpc(follower, "Allocator/Allocate", allocate_request())
            leader = await cluster.leader()
            cluster.members.remove(leader)
            await leader.close()
            while True:
                try:
                    response = await call_rpc(follower, "Allocator/Allocate", allocate_request())
                    break
                except NoLeader, OutcomeUnknown:
                    await asyncio.sleep(0.02)
            first, second = held.granted.allocations[0], response.granted.allocations[0]
            assert second.fencing_token > first.fencing_token
            got = await call_rpc(follower, "Allocator/Get", allocator_pb2.GetRequest(id=first.id))
            assert got.allocation == first
            digests = set()
            for member in cluster.members:
                status = await status_at(member, response.index)
                digests.add((status.digest_index, status.chain_digest, status.content_digest))
            assert len(digests) == 1

    run(scenario(), timeout=60)


@pytest.mark.slow
def test_migration_ends_by_its_deadline_under_the_next_leader(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            follower = (await cluster.followers())[0].transport
            await register(follower)
            held = await call_rpc(follower, "Allocator/Allocate", allocate_request())
            old = held.granted.allocations[0]
            node = fleet_pb2.RegisterNodeRequest(
                node_id="n2", capacity={"cpu": 8_000, "memory": 16_384}, static=True
            )
            await call_rpc(follower, "Fleet/RegisterNode", node)
            submitted = allocator_pb2.MigrateRequest(allocation_id=old.id, grace_ms=500)
            moved = await call_rpc(follower, "Allocator/Migrate", submitted)
            assert moved.replacement.fencing_token > old.fencing_token
            leader = await cluster.leader()
            cluster.members.remove(leader)
            await leader.close()
            found = None
            while found is None or found.allocation.state != types_pb2.Allocation.STATE_ENDED:
                try:
                    request = allocator_pb2.GetRequest(id=old.id)
                    found = await call_rpc(follower, "Allocator/Get", request)
                except NoLeader, OutcomeUnknown:
                    await asyncio.sleep(0.02)
            assert found.allocation.end_reason == "MIGRATED"
            request = allocator_pb2.GetRequest(id=moved.replacement.id)
            new = (await call_rpc(follower, "Allocator/Get", request)).allocation
            assert (new.node_id, new.state) == ("n2", types_pb2.Allocation.STATE_LIVE)

    run(scenario(), timeout=60)


async def drain(stream: AsyncIterator[events_pb2.WatchResponse]) -> None:
    async for _ in stream:
        continue


async def status_at(member: Member, index: int) -> admin_pb2.StatusResponse:
    """Return a member's status with digests, once it has applied `index`."""
    request = admin_pb2.StatusRequest(with_digest=True)
    while True:
        status = await call_rpc(member.transport, "Admin/Status", request)
        assert isinstance(status, admin_pb2.StatusResponse)
        if status.applied_index >= index:
            return status
        await asyncio.sleep(0.02)


@pytest.mark.slow
def test_leadership_is_transferred_on_request(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            follower = (await cluster.followers())[0]
            target_id = follower.replica.replica_id
            request = admin_pb2.TransferLeadershipRequest(to_replica_id=target_id)
            response = await call_rpc(follower.transport, "Admin/TransferLeadership", request)
            assert response.leader_id == target_id
            await until(lambda: follower.replica.sample().is_leader)
            unknown = admin_pb2.TransferLeadershipRequest(to_replica_id="n9")
            with pytest.raises(InvalidRequest, match="use one of: n"):
                await call_rpc(follower.transport, "Admin/TransferLeadership", unknown)

    run(scenario())


@pytest.mark.slow
def test_shutdown_ends_watches_with_a_retryable_error(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            follower = (await cluster.followers())[0]
            await register((await cluster.leader()).transport)
            stream = follower.transport.stream(
                "/raftalloc.api.v1.Events/Watch",
                events_pb2.WatchRequest(from_index=1),
                events_pb2.WatchResponse,
            )
            assert (await anext(stream)).events
            follower.replica.end_streams()
            with pytest.raises(Unavailable, match="is shutting down"):
                await drain(stream)

    run(scenario())


@pytest.mark.slow
def test_oversized_malformed_and_unknown_calls_are_rejected(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            leader = await cluster.leader()
            async with grpc.aio.insecure_channel(leader.address) as channel:
                send: Bytes = channel.unary_unary("/raftalloc.api.v1.Allocator/Allocate")
                for data, code in (
                    (b"\xff\xff", grpc.StatusCode.INVALID_ARGUMENT),
                    (b"\x0a" + b"\xff" * (2 * MESSAGE_BYTES), grpc.StatusCode.RESOURCE_EXHAUSTED),
                ):
                    with pytest.raises(grpc.aio.AioRpcError) as caught:
                        await send(data, timeout=10)
                    assert caught.value.code() is code
                unknown: Bytes = channel.unary_unary("/raftalloc.api.v1.Allocator/Nothing")
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await unknown(b"", timeout=10)
                assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED

    run(scenario())


@pytest.mark.slow
def test_health_and_reflection_cover_every_service(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            member = cluster.members[0]
            async with grpc.aio.insecure_channel(member.address) as channel:
                health = health_pb2_grpc.HealthStub(channel)
                for serving in (False, True):
                    await member.server.set_serving(serving=serving)
                    for name in ("", *SERVICES):
                        request = health_pb2.HealthCheckRequest(service=name)
                        response = await health.Check(request, timeout=10)
                        assert response.status == (1 if serving else 2), name
                assert await reflect(channel, "raftalloc.api.v1.Allocator") == "Allocator"

    run(scenario())


async def reflect(channel: grpc.aio.Channel, symbol: str) -> str:
    """Look up a symbol by reflection, and return the service's name."""

    async def requests() -> AsyncIterator[reflection_pb2.ServerReflectionRequest]:
        yield reflection_pb2.ServerReflectionRequest(file_containing_symbol=symbol)

    stub = reflection_pb2_grpc.ServerReflectionStub(channel)
    async for response in stub.ServerReflectionInfo(requests(), timeout=10):
        data = response.file_descriptor_response.file_descriptor_proto[0]
        return descriptor_pb2.FileDescriptorProto.FromString(data).service[0].name
    raise AssertionError("reflection returned no response")


@pytest.mark.slow
def test_follower_sends_a_watch_from_far_ahead_to_the_leader(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            follower = (await cluster.followers())[0]
            request = events_pb2.WatchRequest(from_index=1 << 40)
            method = "/raftalloc.api.v1.Events/Watch"
            with pytest.raises(Unavailable, match="not the leader"):
                await anext(follower.transport.stream(method, request, events_pb2.WatchResponse))
            async with Client([follower.address]) as client:
                with pytest.raises(InvalidRequest, match="far beyond"):
                    await anext(client.events.watch(request))

    run(scenario())


@pytest.mark.slow
def test_idle_client_may_send_keepalive_pings(tmp_path, run, free_ports, monkeypatch):
    monkeypatch.setattr("raftalloc.server.transport.grpc_server.PING_INTERVAL_MS_MIN", 10)

    async def scenario():
        async with (
            running_cluster(tmp_path, free_ports) as cluster,
            http2.connect(Address.parse(cluster.members[0].address)) as idle,
        ):
            for sent in range(1, 9):
                await idle.send(http2.frame(http2.PING, bytes(8)))
                await until(lambda sent=sent: idle.pings_acknowledged == sent or idle.is_closed)
                await asyncio.sleep(0.03)
            assert (idle.goaway, idle.is_closed) == (b"", False)

    run(scenario())

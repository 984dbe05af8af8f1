"""A replica that lacks acknowledged writes returns a retryable error instead of a wrong result."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftalloc.api.v1 import access_pb2, admin_pb2, usage_pb2
from raftalloc.client.client import Client
from raftalloc.client.handles.access import issue_token
from raftalloc.errors import InvalidRequest, Unauthenticated, Unavailable
from raftalloc.server import leadership
from raftalloc.web.fleet import read_status
from tests.server.auth.support import HOUR_MS
from tests.server.support.calls import allocate_request, call_rpc, register
from tests.server.support.cluster import running_cluster
from tools.support.waiting import until

pytestmark = pytest.mark.slow
UTILIZATION = "Usage/Utilization"
VIEWER = access_pb2.Binding(principal="ada", role="viewer")


@asynccontextmanager
async def with_stale_follower(path, free_ports):
    async with running_cluster(path, free_ports) as replicas:
        stale = (await replicas.followers())[0]
        leader = await replicas.leader()
        await register(leader.transport)
        replicas.network.isolate(stale.replica.replica_id)
        async with Client([leader.address]) as admin:
            yield replicas, stale, admin


def test_acknowledged_index_or_time_is_not_rejected_or_misread(tmp_path, run, free_ports):
    async def scenario():
        async with with_stale_follower(tmp_path, free_ports) as (replicas, stale, admin):
            response = await admin.allocator.allocate(allocate_request())
            granted_ms = response.granted.allocations[0].granted_ms
            at_index = usage_pb2.UtilizationRequest(at_index=response.index)
            at_time = usage_pb2.UtilizationRequest(at_time_ms=granted_ms)
            for request in (at_index, at_time):
                with pytest.raises(Unavailable):
                    await call_rpc(stale.transport, UTILIZATION, request)
            async with Client([stale.address]) as client:
                assert not (await client.usage.utilization(at_time, stale=True)).active_allocations
                replicas.network.heal()
                await until(lambda: not stale.replica.not_ready_reason())
                for request in (at_index, at_time):
                    assert (await client.usage.utilization(request)).active_allocations == 1
                with pytest.raises(InvalidRequest, match="beyond the end of the log"):
                    await client.usage.utilization(usage_pb2.UtilizationRequest(at_index=10**6))

    run(scenario())


def test_stale_follower_neither_silences_an_idle_client_nor_signs_a_user_out(
    tmp_path, run, free_ports
):
    async def scenario():
        async with with_stale_follower(tmp_path, free_ports) as (replicas, stale, admin):
            await admin.access.bind(access_pb2.BindRequest(binding=VIEWER))
            token = await issue_token(admin, "ada", HOUR_MS)
            await until(stale.replica.not_ready_reason)
            async with Client([stale.address], token=token.secret) as idle:
                idle._router.transport(stale.address)
                transport = idle._grpc_transports[stale.address]
                await transport.request_members()
                (stream,) = transport._streams
                await asyncio.wait([stream.task])
                assert "token is unknown" in stream.error.details()
                assert not idle._refused.is_refused

            addresses = [(await replicas.leader()).address]
            async with Client(addresses, token=token.secret) as client:
                with pytest.raises(Unavailable, match="token is unknown"):
                    await read_status(client, stale.address)
                with pytest.raises(Unauthenticated):
                    await client.admin.status(endpoint=stale.address)
                await client.access.who_am_i()
                assert not client._refused.is_refused
                await admin.access.revoke_token(access_pb2.RevokeTokenRequest(token_id=token.id))
                with pytest.raises(Unauthenticated):
                    await read_status(client, stale.address)

    run(scenario())


def test_follower_denies_a_token_only_once_it_has_caught_up(tmp_path, run, free_ports):
    async def scenario():
        async with with_stale_follower(tmp_path, free_ports) as (replicas, stale, admin):
            token = await issue_token(admin, "ada", HOUR_MS)
            request, bearer = usage_pb2.UtilizationRequest(), f"Bearer {token.secret}"
            with pytest.raises(Unavailable, match="token is unknown"):
                await call_rpc(
                    stale.transport,
                    UTILIZATION,
                    request,
                    raftalloc_read="any",
                    authorization=bearer,
                )
            replicas.network.heal()
            async with Client([stale.address], token=token.secret[:-1] + "-") as client:
                with pytest.raises(Unauthenticated):
                    await client.usage.utilization(request, stale=True)

    run(scenario())


def test_leader_without_a_majority_denies_no_token(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as replicas:
            leader = await replicas.leader()
            await call_rpc(leader.transport, "Admin/Status", admin_pb2.StatusRequest())
            replicas.network.isolate(leader.replica.replica_id)
            with pytest.raises(Unavailable):
                await call_rpc(
                    leader.transport,
                    "Allocator/Allocate",
                    allocate_request(),
                    authorization="Bearer issued-by-the-next-leader",
                )

    run(scenario())


def test_call_during_a_failover_waits_for_the_new_leader(tmp_path, run, free_ports, monkeypatch):
    monkeypatch.setattr(leadership, "FAILOVER_WAIT_SECONDS", 20)

    async def scenario():
        async with with_stale_follower(tmp_path, free_ports) as (replicas, stale, _):
            await until(stale.replica.not_ready_reason)
            call = asyncio.create_task(
                call_rpc(stale.transport, "Allocator/Allocate", allocate_request())
            )
            done, _ = await asyncio.wait([call], timeout=0.2)
            assert not done
            replicas.network.heal()
            assert (await call).granted.allocations

    run(scenario())

"""A call limit refuses new work and reads, and never the upkeep of existing work."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from raftalloc.api.v1 import access_pb2, allocator_pb2, fleet_pb2, notices_pb2
from raftalloc.client.batching.columns import pack
from raftalloc.client.batching.writes import ROWS_MIN
from raftalloc.client.client import Client
from raftalloc.client.handles.cleanup import build_release_request, build_renew_request
from raftalloc.errors import Overloaded
from raftalloc.server.auth.call_limits import UPKEEP_METHODS, CallLimits
from raftalloc.server.rpc import SERVICES
from raftalloc.server.transport.dispatch import LOOKUP_METHODS
from tests.server.auth.support import HOUR_MS, request, run
from tests.server.support.calls import call_rpc


async def exhaust_limit(harness):
    """Return a tenant that has two allocations, a pending request and no calls left."""
    await harness.add_node("box")
    await harness.add_quota("team")
    await harness.bind("team", "agent", quota="team")
    transport = await harness.transport("team")
    client = Client(transport=transport)
    granted = await client.allocator.allocate(request("team", count=2, lease_ttl_ms=HOUR_MS))
    waiting = await client.allocator.allocate(
        request("team", 8_000, lease_ttl_ms=HOUR_MS, wait_ms=HOUR_MS, renews_wait=True)
    )
    await harness.admin.access.set_principal_limits(
        access_pb2.SetPrincipalLimitsRequest(limits={"principal": "team", "calls_per_second": 1})
    )
    clock = SimpleNamespace(monotonic=lambda: 0)
    limits = harness.replica._replica.dispatcher._authorizer._call_limits = CallLimits(clock)
    limits.take("team", 1)
    return SimpleNamespace(
        transport=transport,
        client=client,
        clock=clock,
        held=granted.granted.allocations,
        request_id=waiting.queued.request_id,
    )


def test_upkeep_passes_an_exhausted_limit():
    async def scenario(harness):
        team = await exhaust_limit(harness)
        with pytest.raises(Overloaded):
            await call_rpc(team.transport, "Allocator/Allocate", request("team"))
        with pytest.raises(Overloaded):
            await call_rpc(team.transport, "Allocator/List", allocator_pb2.ListRequest())
        client = Client(transport=team.transport)  # It has no session yet.
        pending = {"request_id": team.request_id, "agent_id": "team-agent"}
        await client.allocator.renew(build_renew_request(team.held[0]))
        await client.allocator.apply(pack(list(map(build_renew_request, team.held))))
        await client.allocator.renew_wait(allocator_pb2.RenewWaitRequest(**pending))
        poll = notices_pb2.WaitForGrantRequest(request_id=team.held[0].id)
        await call_rpc(team.transport, "Notices/WaitForGrant", poll)
        await client.allocator.cancel(allocator_pb2.CancelRequest(**pending))
        for each in team.held:
            await client.allocator.release(build_release_request(each))
        assert not (await harness.admin.allocator.list()).allocations

    run(scenario)


def test_holder_can_follow_a_migration_but_not_poll():
    async def scenario(harness):
        team = await exhaust_limit(harness)
        await harness.add_node("new", cpu=1_000)
        old_id = team.held[0].id
        await harness.admin.allocator.migrate(allocator_pb2.MigrateRequest(allocation_id=old_id))
        old = await call_rpc(team.transport, "Allocator/Get", allocator_pb2.GetRequest(id=old_id))
        (new,) = await team.client.allocator.get_many([old.allocation.replacement_id])
        node = fleet_pb2.ListNodesRequest(node_id=new.node_id)
        assert (await call_rpc(team.transport, "Fleet/ListNodes", node)).nodes[0].node_id == "new"
        for method, message in (
            ("Allocator/Get", allocator_pb2.GetRequest(id=team.request_id)),
            ("Fleet/ListNodes", fleet_pb2.ListNodesRequest()),
            ("Fleet/ListNodes", fleet_pb2.ListNodesRequest(node_id="new", at_index=1)),
        ):
            with pytest.raises(Overloaded):
                await call_rpc(team.transport, method, message)

    run(scenario)


def test_mixed_batch_is_renewed_at_once_and_its_request_is_retried():
    async def scenario(harness):
        team = await exhaust_limit(harness)
        write = team.client._write_batcher.write  # An in-process client does not batch by itself.
        path = "/raftalloc.api.v1.Allocator/"
        waiter = request("team", wait_ms=HOUR_MS)
        renewal = build_renew_request(team.held[0])
        new = asyncio.create_task(write(path + "Allocate", waiter, allocator_pb2.AllocateResponse))
        await asyncio.gather(
            *(write(path + "Renew", renewal, allocator_pb2.RenewResponse) for _ in range(ROWS_MIN))
        )
        assert b'code="OK",method="Allocator/Apply"' in harness.replica._replica.metrics.render()
        assert not new.done()
        team.clock.monotonic = lambda: 10
        assert (await new).WhichOneof("outcome") in ("granted", "queued")

    run(scenario)


def test_batch_cannot_evade_the_limit_by_naming_an_agent():
    async def scenario(harness):
        team = await exhaust_limit(harness)
        batch = allocator_pb2.ApplyRequest(forms=[request("team")], form=[1], agents=["a"])
        with pytest.raises(Overloaded):
            await call_rpc(team.transport, "Allocator/Apply", batch)

    run(scenario)


def test_exempt_methods_exist():
    names = {f"{each.name}/{method.name}" for each in SERVICES.values() for method in each.methods}
    assert names >= UPKEEP_METHODS | LOOKUP_METHODS


def test_idle_principals_keep_no_bucket():
    limits = CallLimits(SimpleNamespace(monotonic=itertools.count(step=0.5).__next__))
    for number in range(100):
        limits.take(f"pod-{number}", rate=5)
    assert list(limits._buckets) == ["pod-98", "pod-99"]

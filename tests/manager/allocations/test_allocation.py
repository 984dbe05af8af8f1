"""The lifecycle of an allocation handle: renewal, release, recovery and loss."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from raftalloc import (
    AllocationLost,
    InvalidRequest,
    Priority,
    Rejected,
    ResourceManager,
    ResourceRequest,
)
from raftalloc.api.v1 import fleet_pb2
from tests.manager.fleet import START, gpu_request, register_fleet, until_ended, until_renewed
from tools.support.waiting import WAIT_TIMEOUT_S


def test_renew_extends_and_release_is_idempotent(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            allocation = await manager.allocate_resources(
                gpu_request("renewer", duration=60, lease_ttl=30)
            )
            assert allocation.expires_at is not None
            assert allocation.ends_at is not None
            expires_at, ends_at = allocation.expires_at, allocation.ends_at
            await asyncio.sleep(0.02)
            await allocation.renew(extension=60)
            assert allocation.expires_at > expires_at
            assert allocation.ends_at >= ends_at + timedelta(seconds=60)
            await allocation.release()
            await allocation.release()
            assert await manager.allocations_of("renewer") == []

    run(scenario())


def test_allocation_without_a_duration_cannot_be_extended(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            async with await manager.allocate_resources(gpu_request("endless")) as allocation:
                with pytest.raises(InvalidRequest, match="has no duration to extend"):
                    await allocation.renew(extension=60)

    run(scenario())


def test_context_manager_releases_a_grant_and_accepts_a_rejection(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            async with await manager.allocate_resources(gpu_request("visitor")) as allocation:
                assert allocation.success
                assert len(await manager.allocations_of("visitor")) == 1
            assert await manager.allocations_of("visitor") == []
            too_much = ResourceRequest(agent_id="visitor", resources={"gpu": 60})
            async with await manager.allocate_resources(too_much) as allocation:
                assert not allocation.success

    run(scenario())


@pytest.mark.slow
def test_block_and_release_report_an_ended_allocation(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await register_fleet(manager)
            allocation = await manager.allocate_resources(gpu_request("short", duration=0.1))
            with pytest.raises(AllocationLost, match="DURATION_ENDED"):
                async with allocation:
                    await until_ended(manager, allocation.id)
            explicit = await manager.allocate_resources(gpu_request("short", duration=0.1))
            await until_ended(manager, explicit.id)
            with pytest.raises(Rejected, match="ended"):
                await explicit.release()

    run(scenario())


def test_restarted_agent_recovers_its_allocations(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            before = await manager.allocate_resources(gpu_request("phoenix", lease_ttl=5))
        async with make() as manager:
            (after,) = await manager.allocations_of("phoenix")
            assert (after.id, after.fencing_token) == (before.id, before.fencing_token)
            assert after.allocated_resources == {"gpu": 1}
            await after.release()

    run(scenario())


@pytest.mark.slow
def test_lease_is_renewed_until_the_manager_closes(run, make):
    async def scenario():
        async with make() as observer, make() as manager:
            await register_fleet(manager)
            held = await manager.allocate_resources(gpu_request("alive", lease_ttl=3))
            await until_renewed(manager, "alive")
            assert held.lost is None
            assert len(await manager.allocations_of("alive", keep_alive=False)) == 1
            await manager.close()
            await until_ended(observer, held.id)

    run(scenario())


def test_holder_is_notified_of_a_lost_lease(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await register_fleet(manager)
            held = await manager.allocate_resources(gpu_request("evicted", lease_ttl=0.3))
            remove = fleet_pb2.RemoveNodeRequest(node_id="gpu-1", force=True)
            await manager.client.fleet.remove_node(remove)
            lost = await asyncio.wait_for(held.wait_lost(), WAIT_TIMEOUT_S)
            assert isinstance(lost, Rejected)
            assert lost.code == "NODE_REMOVED"
            assert held.lost is lost

    run(scenario())


def test_array_is_one_allocation_with_members(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            array = await manager.allocate_resources(gpu_request("array", count=3))
            assert array.success
            assert [member.allocated_resources for member in array.members] == [{"gpu": 1}] * 3
            assert len({member.id for member in array.members}) == 3
            await array.release()
            assert await manager.allocations_of("array") == []
            gang = await manager.allocate_resources(gpu_request("array", count=5, gang=True))
            assert not gang.success

    run(scenario())


@pytest.mark.slow
def test_request_draws_from_a_reservation_by_id(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await register_fleet(manager)
            now_ms = (await manager.client.usage.utilization()).at_ms
            soon = datetime.fromtimestamp(now_ms / 1000, UTC) + timedelta(seconds=1)
            window = await manager.reserve_resources(
                "check", soon, 60, {"gpu": 4}, Priority.CRITICAL
            )
            assert window.success, window.reason
            assert window.state == "BOOKED"
            while window.state == "BOOKED":
                await asyncio.sleep(0.05)
                await window.refresh()
            assert not (await manager.allocate_resources(gpu_request("other"))).success
            drawn = await manager.allocate_resources(
                gpu_request("check_1", reservation_id=window.id)
            )
            assert drawn.success, drawn.reason
            await window.cancel()
            assert await manager.allocations_of("check_1") == []

    run(scenario())


def test_repeated_idempotency_key_returns_the_same_grant(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            key = f"once-{START.timestamp()}"
            first = await manager.allocate_resources(gpu_request("again", idempotency_key=key))
            second = await manager.allocate_resources(gpu_request("again", idempotency_key=key))
            assert first.id == second.id
            await first.release()

    run(scenario())


@pytest.mark.cluster
@pytest.mark.slow
def test_manager_and_leases_survive_a_failover(run, cluster):
    async def scenario():
        async with ResourceManager(
            endpoints=cluster.endpoints, tls=cluster.tls, timeout=20
        ) as manager:
            await register_fleet(manager)
            held = await manager.allocate_resources(gpu_request("survivor_1", lease_ttl=3))
            leader = await cluster.wait_leader()
            await cluster.kill(leader)
            more = await manager.allocate_resources(gpu_request("survivor_2"))
            assert more.success
            assert more.fencing_token > held.fencing_token
            await until_renewed(manager, "survivor_1")
            assert held.lost is None
            assert [each.id for each in await manager.allocations_of("survivor_1")] == [held.id]
            for allocation in (held, more):
                await allocation.release()
            cluster.start(leader)
            await cluster.wait_responsive(leader)
        await cluster.close()

    run(scenario(), timeout=90)

"""An allocation handle follows migrations and notifies its holder."""

import asyncio
from typing import Any

import pytest

from raftalloc import (
    Allocation,
    Constraint,
    Operator,
    Policy,
    Rejected,
    ResourceManager,
    ResourceRequest,
)
from raftalloc.api.v1 import allocator_pb2
from tests.manager.fleet import until_ended, until_renewed
from tools.support.waiting import WAIT_TIMEOUT_S, until


async def allocate_on_n1(manager: ResourceManager, **settings: Any) -> Allocation:
    """Register n1 and n2 and allocate on n1. A constraint excludes other tests' nodes."""
    for node_id in ("n1", "n2"):
        await manager.register_node(node_id, {"cpu": 8}, attributes={"for": "following"})
    request = ResourceRequest(
        agent_id="a",
        resources={"cpu": 1},
        policy=Policy.FIRST_FIT,
        constraints=[Constraint("for", Operator.IN, ["following"])],
        **settings,
    )
    held = await manager.allocate_resources(request)
    assert held.node_id == "n1"
    return held


async def live_nodes(manager: ResourceManager) -> list[str]:
    return [each.node_id for each in await manager.allocations_of("a", keep_alive=False)]


@pytest.mark.slow
def test_leased_handle_follows_a_migration_and_keeps_both_leases(run, make):
    async def scenario():
        async with make() as manager:
            held = await allocate_on_n1(manager, lease_ttl=3)
            before = held.id, held.fencing_token
            response = await manager.migrate(held.id, to="n2", deadline="10m")
            move = await asyncio.wait_for(held.wait_moved(), WAIT_TIMEOUT_S)
            assert (move.old_id, move.old_node_id) == (before[0], "n1")
            assert (move.new_id, move.new_node_id) == (response.replacement.id, "n2")
            assert move.deadline is not None
            assert (held.id, held.node_id) == (response.replacement.id, "n2")
            assert held.fencing_token > before[1]
            assert await live_nodes(manager) == ["n1", "n2"]
            await until_renewed(manager, "a")
            assert await live_nodes(manager) == ["n1", "n2"], "both leases are kept meanwhile"
            await held.finish_move()
            assert await live_nodes(manager) == ["n2"]
            assert held.lost is None
            await held.release()
            assert await live_nodes(manager) == []

    run(scenario())


@pytest.mark.slow
def test_handle_follows_without_a_call_to_wait_moved(run, embedded):
    async def scenario():
        async with embedded() as manager:
            held = await allocate_on_n1(manager, lease_ttl=3)
            await manager.migrate(held.id, to="n2", deadline="10m")
            await until(lambda: held.node_id == "n2")
            await held.renew()
            with pytest.raises(Rejected, match="replaces is still active"):
                await held.resize({"cpu": 2})
            await held.finish_move()
            await held.resize({"cpu": 2})
            assert held.allocated_resources == {"cpu": 2}

    run(scenario())


@pytest.mark.slow
def test_deadline_before_the_next_renewal_is_not_a_loss(run, embedded):
    async def scenario():
        async with embedded() as manager:
            held = await allocate_on_n1(manager, lease_ttl=2)
            await manager.migrate(held.id, to="n2", deadline="50ms")
            await until(lambda: held.node_id == "n2")
            assert held.lost is None
            assert await live_nodes(manager) == ["n2"]
            await until_renewed(manager, "a")
            assert await live_nodes(manager) == ["n2"], "the lease of the replacement is kept"

    run(scenario())


def test_wait_moved_works_without_a_lease(run, make):
    async def scenario():
        async with make() as manager:
            held = await allocate_on_n1(manager)
            waiting = asyncio.ensure_future(held.wait_moved())
            await asyncio.sleep(0.05)
            await manager.migrate(held.id, to="n2", deadline="10m")
            move = await asyncio.wait_for(waiting, WAIT_TIMEOUT_S)
            assert (move.new_id, held.node_id) == (held.id, "n2")

    run(scenario())


def test_wait_moved_reports_an_earlier_migration(run, embedded):
    async def scenario():
        async with embedded() as manager:
            held = await allocate_on_n1(manager)
            await manager.migrate(held.id, to="n2", deadline="1ms")
            await until_ended(manager, held.id)
            move = await asyncio.wait_for(held.wait_moved(), WAIT_TIMEOUT_S)
            assert move.new_node_id == "n2"
            assert await live_nodes(manager) == ["n2"]

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("deadline", ["10m", "1ms"])
def test_release_also_releases_the_replacement(run, embedded, deadline):
    async def scenario():
        async with embedded() as manager:
            held = await allocate_on_n1(manager)
            await manager.migrate(held.id, to="n2", deadline=deadline)
            await asyncio.sleep(0.3)
            await held.release()
            assert await live_nodes(manager) == []
            await held.release()

    run(scenario())


@pytest.mark.slow
def test_cancelled_migration_returns_the_handle_to_the_original(run, embedded):
    async def scenario():
        async with embedded() as manager:
            held = await allocate_on_n1(manager, lease_ttl=3)
            first = held.id
            new = (await manager.migrate(held.id, to="n2", deadline="10m")).replacement
            await until(lambda: held.node_id == "n2")
            release = allocator_pb2.ReleaseRequest(
                allocation_id=new.id, fencing_token=new.fencing_token, agent_id="a"
            )
            await manager.client.allocator.release(release)
            await until(lambda: held.node_id == "n1")
            assert held.id == first
            moves = [await held.wait_moved() for _ in range(2)]
            assert [move.new_node_id for move in moves] == ["n2", "n1"]
            await until_renewed(manager, "a")
            assert held.lost is None
            await held.renew()

    run(scenario())


def test_array_member_migrates_alone(run, embedded):
    async def scenario():
        async with embedded() as manager:
            held = await allocate_on_n1(manager, count=3, lease_ttl=3)
            second = held.members[1].id
            await manager.migrate(second, to="n2", deadline="10m")
            move = await asyncio.wait_for(held.wait_moved(), WAIT_TIMEOUT_S)
            assert move.old_id == second
            assert [member.node_id for member in held.members] == ["n1", "n2", "n1"]
            await held.release()
            assert await live_nodes(manager) == []

    run(scenario())


def test_external_release_is_reported_as_a_loss(run, embedded):
    async def scenario():
        async with embedded() as manager:
            held = await allocate_on_n1(manager, lease_ttl=3)
            release = allocator_pb2.ReleaseRequest(
                allocation_id=held.id, fencing_token=held.fencing_token, agent_id="a"
            )
            await manager.client.allocator.release(release)
            lost = await asyncio.wait_for(held.wait_lost(), WAIT_TIMEOUT_S)
            assert isinstance(lost, Rejected)
            assert lost.code == "RELEASED"
            with pytest.raises(Rejected):
                await held.release()

    run(scenario())

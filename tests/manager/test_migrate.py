"""Migration and drains from outside, through the API of an embedded replica."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc import Rejected, ResourceRequest
from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2, simulation_pb2, types_pb2

if TYPE_CHECKING:
    from tests.conftest import Run
    from tests.manager.conftest import Make


def test_the_replacement_is_there_before_the_old_one_ends(run: Run, embedded: Make) -> None:
    async def scene() -> None:
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 4})
            held = await manager.allocate_resources(
                ResourceRequest(agent_id="a", resources={"cpu": 3}, lease_ttl="30s")
            )
            with pytest.raises(Rejected, match="free on one eligible node") as refused:
                await manager.migrate(held.id)
            assert refused.value.numbers["asked.cpu"] == 3000
            await manager.register_node("n2", {"cpu": 4})
            answer = await manager.migrate(held.id, deadline="10m")
            assert answer.allocation.state == types_pb2.Allocation.STATE_MIGRATING
            assert answer.allocation.replacement_id == answer.replacement.id
            assert answer.replacement.node_id == "n2"
            assert answer.replacement.fencing_token > held.fencing_token
            assert answer.replacement.replaces_id == held.id
            mine = await manager.allocations_of("a", keep_alive=False)
            assert [each.node_id for each in mine] == ["n1", "n2"]
            released = await manager.client.allocator.release(
                allocator_pb2.ReleaseRequest(
                    allocation_id=held.id, fencing_token=held.fencing_token, agent_id="a"
                )
            )
            assert released.replacement_id == answer.replacement.id
            (left,) = await manager.allocations_of("a", keep_alive=False)
            assert left.id == answer.replacement.id
            found = await manager.client.allocator.get(allocator_pb2.GetRequest(id=held.id))
            assert found.allocation.end_reason == "MIGRATED"
            assert found.allocation.replacement_id == answer.replacement.id

    run(scene())


def test_a_drain_moves_what_finds_room_and_says_what_does_not(run: Run, embedded: Make) -> None:
    async def scene() -> None:
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 8})
            for cpu in (3, 5):
                asked = ResourceRequest(agent_id=f"a_{cpu}", resources={"cpu": cpu})
                await manager.allocate_resources(asked)
            await manager.register_node("n2", {"cpu": 4})
            request = fleet_pb2.DrainRequest(node_id="n1")
            for _ in range(2):
                answer = await manager.client.fleet.drain(request)
                assert (answer.moving_count, answer.staying_count) == (1, 1)
            quiet = fleet_pb2.DrainRequest(node_id="n2", in_place=True)
            answer = await manager.client.fleet.drain(quiet)
            assert (answer.moving_count, answer.staying_count) == (0, 1)

    run(scene())


def test_a_migration_that_is_tried_in_vain_says_what_is_in_its_way(
    run: Run, embedded: Make
) -> None:
    async def scene() -> None:
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 8})
            held = await manager.allocate_resources(
                ResourceRequest(agent_id="a", resources={"cpu": 3})
            )
            await manager.register_node("n2", {"cpu": 2})
            step = simulation_pb2.WhatIfStep(
                migrate=allocator_pb2.MigrateRequest(allocation_id=held.id)
            )
            outcome = (await manager.what_if(step)).outcomes[0]
            assert outcome.rejected.code == "NO_CAPACITY"
            (blockers,) = [each.blockers for each in outcome.why.sets]
            assert [each.code for each in blockers] == ["ELSEWHERE", "NO_CAPACITY"]
            assert blockers[0].message.startswith("n1 is the source node")
            assert [each.what for each in outcome.why.changes] == ["GROW"]
            # The log's own refusal is explained in the same way.
            with pytest.raises(Rejected):
                await manager.migrate(held.id)
            client = manager.client
            events = (await client.events.read(events_pb2.ReadRequest(page_size=1000))).events
            (refused,) = [event for event in events if event.type == "Refused"]
            why = await client.allocator.explain(
                allocator_pb2.ExplainRequest(
                    event_index=refused.index, event_sequence=refused.sequence
                )
            )
            assert [each.code for each in why.sets[0].blockers] == ["ELSEWHERE", "NO_CAPACITY"]
            await manager.register_node("n2", {"cpu": 4})
            moved = (await manager.migrate(held.id)).replacement
            why = await client.allocator.explain(allocator_pb2.ExplainRequest(request_id=moved.id))
            assert (why.decision.event, why.decision.node_id) == ("Granted", "n2")

    run(scene())


def test_a_migration_can_be_tried_first(run: Run, embedded: Make) -> None:
    async def scene() -> None:
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 4})
            held = await manager.allocate_resources(
                ResourceRequest(agent_id="a", resources={"cpu": 1})
            )
            step = simulation_pb2.WhatIfStep(
                migrate=allocator_pb2.MigrateRequest(allocation_id=held.id)
            )
            tried = await manager.what_if(
                step,
                simulation_pb2.WhatIfStep(
                    register_node=fleet_pb2.RegisterNodeRequest(
                        node_id="n2", capacity={"cpu": 4000}, static=True
                    )
                ),
                step,
            )
            first, _, last = tried.outcomes
            assert first.rejected.code == "NO_CAPACITY"
            assert last.subject > held.id
            assert len(await manager.allocations_of("a", keep_alive=False)) == 1

    run(scene())


def test_a_migration_goes_on_where_it_was_when_the_replica_comes_back(
    run: Run, embedded: Make
) -> None:
    async def scene() -> None:
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 4})
            held = await manager.allocate_resources(
                ResourceRequest(agent_id="a", resources={"cpu": 1})
            )
            await manager.register_node("n2", {"cpu": 4})
            made = (await manager.migrate(held.id, deadline="1500ms")).replacement
        async with embedded() as manager:
            async with asyncio.timeout(20):
                while True:
                    left, *others = await manager.allocations_of("a", keep_alive=False)
                    if not others:
                        break
                    await asyncio.sleep(0.05)
            assert (left.id, left.fencing_token) == (made.id, made.fencing_token)
            found = await manager.client.allocator.get(allocator_pb2.GetRequest(id=held.id))
            assert found.allocation.end_reason == "MIGRATED"

    run(scene())

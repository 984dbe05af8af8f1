"""Migrations and drains through the API of an embedded replica."""

import asyncio

import pytest

from raftalloc import Rejected, ResourceRequest
from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2, simulation_pb2, types_pb2


def test_replacement_is_granted_before_the_original_ends(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 4})
            held = await manager.allocate_resources(
                ResourceRequest(agent_id="a", resources={"cpu": 3}, lease_ttl="30s")
            )
            with pytest.raises(Rejected, match=r"not enough .* free") as caught:
                await manager.migrate(held.id)
            assert caught.value.numbers["asked.cpu"] == 3000
            await manager.register_node("n2", {"cpu": 4})
            response = await manager.migrate(held.id, deadline="10m")
            assert response.allocation.state == types_pb2.Allocation.STATE_MIGRATING
            assert response.allocation.replacement_id == response.replacement.id
            assert response.replacement.node_id == "n2"
            assert response.replacement.fencing_token > held.fencing_token
            assert response.replacement.replaces_id == held.id
            allocations = await manager.allocations_of("a", keep_alive=False)
            assert [each.node_id for each in allocations] == ["n1", "n2"]
            released = await manager.client.allocator.release(
                allocator_pb2.ReleaseRequest(
                    allocation_id=held.id, fencing_token=held.fencing_token, agent_id="a"
                )
            )
            assert released.replacement_id == response.replacement.id
            (left,) = await manager.allocations_of("a", keep_alive=False)
            assert left.id == response.replacement.id
            found = await manager.client.allocator.get(allocator_pb2.GetRequest(id=held.id))
            assert found.allocation.end_reason == "MIGRATED"
            assert found.allocation.replacement_id == response.replacement.id

    run(scenario())


@pytest.mark.slow
def test_drain_counts_moving_and_staying_allocations(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 8})
            for cpu in (3, 5):
                submitted = ResourceRequest(agent_id=f"a_{cpu}", resources={"cpu": cpu})
                await manager.allocate_resources(submitted)
            await manager.register_node("n2", {"cpu": 4})
            request = fleet_pb2.DrainRequest(node_id="n1")
            for _ in range(2):
                response = await manager.client.fleet.drain(request)
                assert (response.moving_count, response.staying_count) == (1, 1)
            in_place = fleet_pb2.DrainRequest(node_id="n2", in_place=True)
            response = await manager.client.fleet.drain(in_place)
            assert (response.moving_count, response.staying_count) == (0, 1)

    run(scenario())


def test_maintenance_window_keeps_long_work_away_until_it_is_cancelled(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 8})
            window_id = await manager.drain("n1", start_time="+1h", duration="4h")
            (node,) = (await manager.client.fleet.list_nodes(fleet_pb2.ListNodesRequest())).nodes
            assert [each.reservation_id for each in node.maintenance] == [window_id]
            long_work = ResourceRequest(agent_id="a", resources={"cpu": 1}, duration="2h")
            assert "maintenance" in (await manager.allocate_resources(long_work)).reason
            await manager.terminate(window_id, reason="postponed")
            assert (await manager.allocate_resources(long_work)).node_id == "n1"

    run(scenario())


def test_rejected_migration_is_explained(run, embedded):
    async def scenario():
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
            # A real rejection gets the same explanation.
            with pytest.raises(Rejected):
                await manager.migrate(held.id)
            client = manager.client
            events = (await client.events.read(events_pb2.ReadRequest(page_size=1000))).events
            (rejected,) = [event for event in events if event.type == "Refused"]
            explanation = await client.allocator.explain(
                allocator_pb2.ExplainRequest(
                    event_index=rejected.index, event_sequence=rejected.sequence
                )
            )
            assert [each.code for each in explanation.sets[0].blockers] == [
                "ELSEWHERE",
                "NO_CAPACITY",
            ]
            await manager.register_node("n2", {"cpu": 4})
            moved = (await manager.migrate(held.id)).replacement
            explanation = await client.allocator.explain(
                allocator_pb2.ExplainRequest(request_id=moved.id)
            )
            assert (explanation.decision.event, explanation.decision.node_id) == ("Granted", "n2")

    run(scenario())


def test_what_if_predicts_a_migration(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 4})
            held = await manager.allocate_resources(
                ResourceRequest(agent_id="a", resources={"cpu": 1})
            )
            step = simulation_pb2.WhatIfStep(
                migrate=allocator_pb2.MigrateRequest(allocation_id=held.id)
            )
            predicted = await manager.what_if(
                step,
                simulation_pb2.WhatIfStep(
                    register_node=fleet_pb2.RegisterNodeRequest(
                        node_id="n2", capacity={"cpu": 4000}, static=True
                    )
                ),
                step,
            )
            first, _, last = predicted.outcomes
            assert first.rejected.code == "NO_CAPACITY"
            assert last.subject > held.id
            assert len(await manager.allocations_of("a", keep_alive=False)) == 1

    run(scenario())


@pytest.mark.slow
def test_migration_continues_after_a_restart(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 4})
            held = await manager.allocate_resources(
                ResourceRequest(agent_id="a", resources={"cpu": 1})
            )
            await manager.register_node("n2", {"cpu": 4})
            replacement = (await manager.migrate(held.id, deadline="1500ms")).replacement
        async with embedded() as manager:
            async with asyncio.timeout(20):
                while True:
                    left, *others = await manager.allocations_of("a", keep_alive=False)
                    if not others:
                        break
                    await asyncio.sleep(0.05)
            assert (left.id, left.fencing_token) == (replacement.id, replacement.fencing_token)
            found = await manager.client.allocator.get(allocator_pb2.GetRequest(id=held.id))
            assert found.allocation.end_reason == "MIGRATED"

    run(scenario())

"""Planning and applying a rebalance on an embedded replica."""

from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc import Constraint, Operator, ResourceRequest
from raftalloc.client.handles import live_allocations, rebalance

if TYPE_CHECKING:
    from raftalloc import ResourceManager


async def crowd_first_node(manager: ResourceManager) -> list[int]:
    """Put a movable, a constrained and a non-preemptible allocation on the first of three nodes."""
    await manager.register_node("n1", {"cpu": 10}, attributes={"disk": "fast"})
    bound = (Constraint("disk", Operator.IN, ["fast"]),)
    requests = (
        ResourceRequest(agent_id="free", resources={"cpu": 3}),
        ResourceRequest(agent_id="bound", resources={"cpu": 3}, constraints=bound),
        ResourceRequest(agent_id="spared", resources={"cpu": 3}, non_preemptible=True),
    )
    ids = [(await manager.allocate_resources(request)).id for request in requests]
    await manager.register_node("n2", {"cpu": 10})
    await manager.register_node("n3", {"cpu": 2})
    return ids


def test_plan_moves_only_movable_work_and_reports_its_gain(run, embedded):
    async def scenario():
        async with embedded() as manager:
            free, *_ = await crowd_first_node(manager)
            plan = await manager.rebalance()
            assert plan == replace(await manager.rebalance(), index=plan.index), "nothing changed"
            assert len(await manager.allocations_of("free", keep_alive=False)) == 1
            (move,) = plan.moves
            assert (move.allocation_id, move.from_node, move.to_node) == (free, "n1", "n2")
            # 0.9 squared; then 0.6 squared and 0.3 squared; over three nodes.
            assert (plan.before, plan.after) == (270_000, 150_000)
            assert move.gain == 120_000
            assert move.resources == {"cpu": 3_000}

    run(scenario())


def test_applied_plan_starts_migrations(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await crowd_first_node(manager)
            (move,) = (await manager.rebalance(apply=True)).moves
            old, new = await manager.allocations_of("free", keep_alive=False)
            assert (old.id, new.node_id) == (move.allocation_id, move.to_node)
            assert (await manager.rebalance()).moves == (), "a migrating allocation was moved again"

    run(scenario())


def test_migrating_allocation_counts_only_on_its_target(run, embedded):
    """Otherwise a second allocation would be moved, and later moved back."""

    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 8})
            for number in range(3):
                request = ResourceRequest(agent_id=f"a_{number}", resources={"cpu": 2})
                await manager.allocate_resources(request)
            await manager.register_node("n2", {"cpu": 8})
            first = await manager.rebalance(apply=True)
            assert len(first.moves) == 1
            second = await manager.rebalance()
            assert (second.before, second.moves) == (first.after, ())

    run(scenario())


def test_balanced_fleet_needs_no_moves(run, embedded):
    async def scenario():
        async with embedded() as manager:
            for node in ("n1", "n2"):
                await manager.register_node(node, {"cpu": 4})
                request = ResourceRequest(agent_id=node, resources={"cpu": 3})
                await manager.allocate_resources(request)
            assert (await manager.rebalance()).moves == ()

    run(scenario())


def test_plan_builds_messages_only_for_the_fullest_nodes(run, embedded, monkeypatch):
    decoded = set()
    allocation_decoder = live_allocations.allocation_decoder

    def recording_decoder(columns):
        assert not columns.others, "the replica built messages"
        decode = allocation_decoder(columns)
        return lambda row: decoded.add(columns.id[row]) or decode(row)

    monkeypatch.setattr(live_allocations, "allocation_decoder", recording_decoder)
    monkeypatch.setattr(live_allocations, "PAGE_ROWS", 4)
    monkeypatch.setattr(rebalance, "CANDIDATE_NODES", 1)

    async def scenario():
        async with embedded() as manager:
            request = ResourceRequest(agent_id="a", resources={"cpu": 1})
            await manager.register_node("large", {"cpu": 100})
            for _ in range(7):
                await manager.allocate_resources(request)
            await manager.register_node("small", {"cpu": 2}, attributes={"size": "small"})
            request = replace(request, constraints=(Constraint("size", Operator.IN, ["small"]),))
            crowded = [(await manager.allocate_resources(request)).id for _ in range(2)]
            await manager.register_node("empty", {"cpu": 100}, attributes={"size": "small"})
            (move,) = (await manager.rebalance(max_moves=1)).moves
            assert (move.allocation_id, move.to_node) == (crowded[0], "empty")
            assert decoded == set(crowded)

    run(scenario())

"""Random calls for pools, and for reservations beyond one window on one node. See operations.py."""

import pytest

from raftalloc import Policy, Rejected, ResourceRequest, Terms
from raftalloc.api.v1 import fleet_pb2, pools_pb2, reservations_pb2, simulation_pb2
from tests.random_api.operations import (
    NODES,
    POOLS,
    TEAMS,
    agent,
    operation,
    recent,
    request,
    subset,
)

ELASTIC = "burst"
TEMPLATE = {"cpu": 4_000, "memory": 16 * 1024}
ANY_VERSION = -1


def unique(rng, prefix):
    return f"{prefix}{rng.getrandbits(48)}"


def pool_request(rng):
    spec = pools_pb2.PoolSpec(
        name=rng.choice(POOLS),
        policy=rng.choice([0, *map(int, Policy)]),
        dedicated_to=rng.choice([[], [], ["org"], rng.sample(TEAMS, 2)]),
    )
    return pools_pb2.SetPoolRequest(spec=spec, version=rng.choice([0, ANY_VERSION, ANY_VERSION]))


def move_request(rng):
    running = rng.choice(pools_pb2.MoveNodesRequest.Running.values())
    return pools_pb2.MoveNodesRequest(
        node_ids=rng.sample([*NODES, "gateway"], rng.randint(1, 2)),
        pool=rng.choice(["", *POOLS]),
        running=running,
        timeout_ms=rng.choice([0, 300]) if running > pools_pb2.MoveNodesRequest.RUNNING_KEEP else 0,
    )


@operation(3, emits="PoolSet")
async def set_pool(world, rng):
    await world.client.pools.set_pool(pool_request(rng))


@operation(emits="PoolDeleted")
async def delete_pool(world, rng):
    spec = pools_pb2.PoolSpec(name=unique(rng, "empty"))
    await world.client.pools.set_pool(pools_pb2.SetPoolRequest(spec=spec))
    for name in (spec.name, rng.choice(POOLS)):
        await world.client.pools.delete_pool(pools_pb2.DeletePoolRequest(name=name))


@operation(3, emits="NodeMoved", fast_path=False)
async def move_nodes(world, rng):
    await world.client.pools.move_nodes(move_request(rng))


@operation(1)
async def read_pools(world, rng):
    at_index = rng.choice([0, *(each.index for each in recent(rng, world.allocations))])
    listed = await world.client.pools.list_pools(pools_pb2.ListPoolsRequest(at_index=at_index))
    for pool in recent(rng, list(listed.pools)):
        found = await world.client.pools.get_pool(
            pools_pb2.GetPoolRequest(name=pool.spec.name, at_index=at_index)
        )
        assert len(found.node_ids) == found.pool.nodes_count


@operation(emits="PoolNodeChanged", fast_path=False)
async def autoscale(world, rng):
    """Ask for a node of the elastic pool, then do one round of an autoscaler's work."""
    pools = world.client.pools
    elastic = pools_pb2.Elasticity(
        capacity=TEMPLATE,
        attributes={"zone": "a"},
        min_nodes=rng.choice([0, 0, 1]),
        max_nodes=3,
        cooldown_ms=100,
        startup_timeout_ms=1_000,
    )
    spec = pools_pb2.PoolSpec(name=ELASTIC, elastic=elastic)
    await pools.set_pool(pools_pb2.SetPoolRequest(spec=spec, version=ANY_VERSION))
    waiting = ResourceRequest(
        agent_id="burst_1", resources={"cpu": 3}, duration=0.2, wait=1, terms=Terms(pool=ELASTIC)
    )
    await world.client.allocator.allocate(waiting.to_message())
    scale = pools_pb2.ScalePoolRequest(name=ELASTIC, idempotency={"key": unique(rng, "scale")})
    ordered = (await pools.scale_pool(scale)).ordered_node_ids
    assert (await pools.scale_pool(scale)).ordered_node_ids == ordered
    assert world.ordered.isdisjoint(ordered)
    world.ordered.update(ordered)
    for node_id in ordered:
        if rng.random() < 0.3:
            await pools.abandon_order(pools_pb2.AbandonOrderRequest(node_id=node_id))
        else:
            await world.client.fleet.register_node(
                fleet_pb2.RegisterNodeRequest(node_id=node_id, capacity=TEMPLATE, static=True)
            )
    for node in (await pools.get_pool(pools_pb2.GetPoolRequest(name=ELASTIC))).managed:
        await pools.confirm_removal(pools_pb2.ConfirmRemovalRequest(node_id=node.node_id))


def reserve_request(rng, **fields):
    options = {
        "pool": rng.choice([*POOLS, ELASTIC]),
        "shared_with": rng.sample(["org", *TEAMS], rng.randint(1, 2)),
        "idle_timeout_ms": 300,
        **rng.choice([{"nodes": 2}, {"all_nodes": True}]),
    }
    common = {
        "workflow_id": "planned",
        "agent_id": agent(rng),
        "resources": {"cpu": rng.choice([500, 2_000]), **subset(rng, {"api_quota": 10}, 0.2)},
        "duration_ms": rng.choice([300, 1_500]),
    }
    return reservations_pb2.ReserveRequest(**common | subset(rng, options, 0.3) | fields)


async def reserve(world, rng, **fields):
    response = await world.client.reservations.reserve(reserve_request(rng, **fields))
    world.planned.append(response.reservation)


@operation(4, fast_path=False)
async def reserve_nodes(world, rng):
    whole_nodes = {"resources": {}, "nodes": rng.randint(1, 2), "all_nodes": False}
    kinds = [
        {"start_ms": await world.now_ms() + 300},
        {"earliest": True},
        {"earliest": True, "name": rng.choice(["day", "night"])},
        {"earliest": True, **whole_nodes},
        {"standing": True, "duration_ms": 0},
    ]
    await reserve(world, rng, **rng.choice(kinds))


@operation(fast_path=False)
async def update_reservation(world, rng):
    await reserve(world, rng, start_ms=await world.now_ms() + 600_000)
    number = world.planned[-1].id
    change = rng.choice([{"resources": {"cpu": 1}}, {"start_time": "+20m"}, {"duration": 1}])
    try:
        assert (await world.manager.update_reservation(number, **change)).id == number
    finally:
        await (await world.manager.get_reservation(number)).cancel()


@operation(1, emits="SeriesExtended", fast_path=False)
async def reserve_recurring(world, rng):
    cron, timezone = rng.choice(["* * * * *", "0 9 * * 1-5"]), rng.choice(["", "Europe/Berlin"])
    await reserve(world, rng, cron=cron, timezone=timezone)


@operation(emits="ReservationTriggered", fast_path=False)
async def trigger(world, rng):
    reservations, name = world.client.reservations, unique(rng, "alarm")
    await reservations.reserve(reserve_request(rng, on_trigger=name, expires_after_ms=600_000))
    call = reservations_pb2.TriggerRequest(name=name, idempotency={"key": name})
    for _ in range(2):
        assert (await reservations.trigger(call)).fired_count == 1
    with pytest.raises(Rejected) as again:
        await reservations.trigger(reservations_pb2.TriggerRequest(name=name))
    assert again.value.code == "UNKNOWN_TRIGGER"


@operation(fast_path=False)
async def reserve_on_workflow(world, rng):
    workflow_id = unique(rng, "flow")
    condition = {rng.choice(["on_workflow_start", "on_workflow_end"]): workflow_id}
    await reserve(world, rng, expires_after_ms=rng.choice([100, 3_000]), **condition)
    step = request(world, rng, workflow_id=workflow_id, duration=0.2)
    world.record([await world.manager.allocate_resources(step)])


@operation(3, fast_path=False)
async def draw_from_planned(world, rng):
    for reservation in recent(rng, world.planned):
        draw = ResourceRequest(
            agent_id=reservation.agent_id,
            workflow_id=reservation.workflow_id,
            resources=rng.choice([{"cpu": 0.5}, {"cpu": 0.5, "memory": "64Mi"}]),
            duration=0.2,
            reservation_id=reservation.id,
        )
        await world.manager.explain(draw)
        world.allocations += world.record([await world.manager.allocate_resources(draw)])


@operation(8, fast_path=False)
async def cancel_planned(world, _rng):
    """Keep only the latest, because standing and recurring reservations would fill the fleet."""
    if len(world.planned) > 3:
        await world.client.reservations.cancel(
            reservations_pb2.CancelReservationRequest(id=world.planned.pop(0).id)
        )


@operation(1)
async def read_reservations(world, rng):
    reservations = world.client.reservations
    listed = await reservations.list(reservations_pb2.ListReservationsRequest())
    for each in recent(rng, list(listed.reservations)):
        await reservations.get(reservations_pb2.GetReservationRequest(id=each.id))


@operation(1)
async def what_if_pools(world, rng):
    steps = [
        {"set_pool": pool_request(rng)},
        {"move_nodes": move_request(rng)},
        {"delete_pool": {"name": rng.choice(POOLS)}},
        {"reserve": reserve_request(rng, on_trigger="drill")},
        {"trigger": {"name": "drill"}},
    ]
    await world.manager.what_if(*(simulation_pb2.WhatIfStep(**step) for step in steps))

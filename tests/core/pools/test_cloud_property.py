"""Random work on a cloud with stock-outs, slow and failed boots, and machines 3% under the template."""

import random  # noqa: TID251 - seeded
from dataclasses import replace

import pytest

from raftalloc.core.model import commands, events
from raftalloc.core.model.records import REJECTED
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
    Spread,
)
from tests.core.pools.cloud import GB, NEVER, Cloud, cloud_pool
from tests.core.pools.harness import on, waiting
from tests.core.support.commands import node
from tests.core.support.harness import HOUR, MINUTE
from tests.marks import campaign

STEP = 2 * MINUTE


def undersized(machine):
    return replace(machine, capacity=tuple((kind, n * 97 // 100) for kind, n in machine.capacity))


def feasible_request(rng, number):
    """Return a request that the pool `large` could serve alone."""
    count, gang, label = rng.choice((1, 2, 4)), rng.random() < 0.4, ("job", str(number))
    layouts = (
        on("", gang_layout=GANG_STRICT_SPREAD),
        on("", gang_layout=GANG_STRICT_PACK, gang_key="zone"),
    )
    spread = on("", labels=(label,), spread=(Spread("zone", label),))
    return waiting(
        rng.choice("abc"),
        cpu=rng.choice((1000, 4000, 8000)),
        memory=rng.choice((1, 16, 32)) * GB,
        count=count,
        gang=gang,
        terms=rng.choice((on(""), on(""), on("large"), *(layouts if gang else (spread,)))),
        priority=rng.choice(commands.PRIORITIES),
        duration_ms=rng.choice((1, 10, 40)) * MINUTE,
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(campaign(short=2, long=40)))
def test_feasible_work_starts_without_an_order_loop_and_pools_return_to_their_minimum(seed):
    rng = random.Random(seed)
    pools = [
        cloud_pool(
            name,
            cpu=8000 * size,
            memory=32 * GB * size,
            attributes=(("zone", name),),
            min_nodes=rng.choice((0, 0, 1)),
            max_nodes=rng.choice((4, 10)),
            consolidate=rng.random() < 0.5,
        )
        for name, size in (("spot", 1), ("small", 1), ("large", 2))
    ]
    cloud = Cloud(
        *pools,
        *rng.choice(([], [node("fixed", cpu=4000, memory=16 * GB)])),
        waiting("infeasible", memory=64 * GB),
        boot_ms=lambda _: rng.choice((2, 2, 2, 2, 2, 4, 6, 8, 14, NEVER)) * MINUTE,
        build=undersized,
        **({"replicas": None} if seed else {}),
    )
    members = 0
    for number in range(16):
        if number % 4 == 0:
            cloud.stock = {pool.name: rng.choice((0, 1, 3, 10)) for pool in pools}
        request = feasible_request(rng, number)
        assert cloud.submit(request).status != REJECTED
        members += request.count
        cloud.run(rng.choice((0, 1, 10)) * STEP, STEP)
    cloud.stock = {"spot": pools[0].min_nodes, "small": 2}
    for _ in range(12):
        if cloud.state.live_count() or len(cloud.state.queue.requests) > 1:
            cloud.run(HOUR, STEP)
    assert sum(not each.replaces for each in cloud.events(events.Granted)) == members
    orders = cloud.run(HOUR, STEP).orders.total()
    assert cloud.run(4 * HOUR, 10 * STEP).orders.total() == orders
    assert [cloud.sizes()[pool.name] for pool in pools] == [pool.min_nodes for pool in pools]
    assert cloud.created.total() <= 2 * members

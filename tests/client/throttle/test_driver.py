"""The limiter's driver on a real event loop."""

import asyncio

import pytest

from raftalloc import Priority
from raftalloc.client.throttle.registry import Identity, LimiterRegistry
from tests.client.throttle.harness import NAME, Cluster


@pytest.mark.parametrize("has_started", [False, True])
def test_cancelled_token_request_task_hangs_no_caller(has_started):
    cluster = Cluster(requests="10/s")

    class Service:
        async def draw(self, request, **options):
            return await asyncio.sleep(0.001, cluster.draw(request))

    async def scenario():
        registry = LimiterRegistry(Service(), outage_timeout=10)
        limiter = registry.limiter(Identity(NAME, "", "", Priority.MEDIUM))
        waiting = asyncio.create_task(limiter.acquire(timeout=10))
        for _ in range(2 + has_started):
            await asyncio.sleep(0)
        assert bool(cluster.state.throttle.provider(NAME).holders) == has_started
        assert limiter._driver._task.cancel()
        (await waiting).settle()
        (await limiter.acquire(timeout=10)).settle()
        await registry.close()
        assert cluster.available() == [8]

    asyncio.run(scenario())

"""The cache of query results."""

import asyncio

from raftalloc.web.cache import Fetched, QueryCache


def test_result_that_has_just_arrived_has_a_lifetime():
    async def scenario():
        cache = QueryCache()

        async def fetch():
            latecomers.append(asyncio.create_task(cache.get("key", 5, fetch)))
            return Fetched(b"{}")

        await cache.get("key", 5, fetch)
        return await latecomers[0]

    latecomers = []
    assert 0 < asyncio.run(scenario()).lifetime <= 5

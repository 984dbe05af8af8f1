import asyncio
from contextlib import aclosing

import pytest

from raftalloc.integrations.kubernetes.api import Api, ApiError, Resource
from raftalloc.integrations.kubernetes.cache import Cache
from tests.waiting import until

pytestmark = pytest.mark.cluster

MAPS = Resource("api/v1", "configmaps")


def test_a_cache_follows_changes_with_any_text_in_one_watch(plane, namespace, run, monkeypatch):
    monkeypatch.setattr("raftalloc.integrations.kubernetes.api.PAGE_SIZE", 2)
    text = "a\x85b\u2028c\nd"

    def body(name):
        return {"metadata": {"name": name, "labels": {"test": namespace}}, "data": {"v": "1"}}

    async def scenario():
        async with aclosing(Api(plane.kubeconfig)) as api:
            for name in "abc":
                await api.create(MAPS.path(namespace), body(name))
            cache = Cache(api, MAPS, lambda each: each["data"]["v"], labels=f"test={namespace}")
            changes = []
            cache.subscribe(lambda key, old, new: changes.append((key[-1], old, new)))
            task = asyncio.create_task(cache.run())
            await cache.synced.wait()
            await api.patch(MAPS.path(namespace, "a"), {"data": {"v": text}})
            await api.patch(MAPS.path(namespace, "b"), {"data": {"other": "2"}})
            with pytest.raises(ApiError) as conflict:
                await api.delete(MAPS.path(namespace, "b"), uid="another")
            await api.delete(MAPS.path(namespace, "c"))
            await until(lambda: len(cache.items) == 2)
            task.cancel()
            await asyncio.wait([task])
            assert await api.get(MAPS.path(namespace, "c")) is None
        assert changes[3:] == [("a", "1", text), ("c", "1", None)]
        assert (cache.lists, conflict.value.status) == (1, 409)

    run(scenario())

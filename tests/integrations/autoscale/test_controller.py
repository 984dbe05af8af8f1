"""The autoscaler's loop against an embedded replica, with a hook that records its calls."""

import asyncio

from raftalloc.api.v1 import pools_pb2
from raftalloc.integrations.autoscale import controller
from raftalloc.integrations.autoscale.controller import Autoscaler
from raftalloc.integrations.autoscale.hooks import HookFailed
from tests.server.support.embedded import register, run


class Provider:
    def __init__(self, client, failing=(), hanging=()):
        self.client, self.failing, self.hanging = client, failing, hanging
        self.calls, self.reports = [], []

    async def __call__(self, change):
        self.calls.append((change.action, change.node_id))
        if change.action in self.hanging:
            await asyncio.Event().wait()
        if change.action in self.failing:
            raise HookFailed("no capacity")

    def autoscaler(self, interval=0.01):
        timeout = 0.05 if self.hanging else 30
        options = {"names": [], "interval": interval, "hook_timeout": timeout}
        return Autoscaler(self.client, self, report=self.reports.append, **options)

    async def restart_and_run_once(self):
        await self.autoscaler().run_once()

    def actions(self):
        return [action for action, _ in self.calls]

    async def stages(self):
        found = await self.client.pools.get_pool(pools_pb2.GetPoolRequest(name="p"))
        return [node.stage for node in found.managed]


async def set_size(client, nodes, **settings):
    elastic = {"capacity": {"cpu": 4000}, "min_nodes": nodes, "max_nodes": nodes, **settings}
    request = pools_pb2.SetPoolRequest(spec={"name": "p", "elastic": elastic}, version=-1)
    await client.pools.set_pool(request)


def test_concurrent_and_restarted_autoscalers_order_each_node_once():
    async def scenario(client):
        await set_size(client, 3)
        provider = Provider(client)
        await asyncio.gather(*(provider.restart_and_run_once() for _ in range(4)))
        await provider.restart_and_run_once()
        assert provider.actions() == ["create"] * 3
        assert len(set(provider.calls)) == 3

    run(scenario)


def test_node_that_never_arrives_is_deleted_and_replaced_under_a_new_id():
    async def scenario(client):
        await set_size(client, 1, startup_timeout_ms=1)
        provider = Provider(client)
        while len(provider.calls) < 3:
            await provider.restart_and_run_once()
        assert provider.actions() == ["create", "delete", "create"]
        first, deleted, second = (node_id for _, node_id in provider.calls)
        assert first == deleted != second

    run(scenario)


def test_failed_create_is_cleaned_up_and_not_repeated_before_the_backoff():
    async def scenario(client):
        await set_size(client, 1)
        provider = Provider(client, failing=["create"])
        autoscaler = provider.autoscaler(interval=60)
        for _ in range(4):
            await autoscaler.run_once()
        assert (provider.actions(), await provider.stages()) == (["create", "delete"], [])
        assert (provider.reports[0].failed, provider.reports[0].message) == (
            True,
            "create failed: no capacity",
        )

    run(scenario)


def test_create_that_hangs_keeps_its_order_so_that_the_node_can_still_join():
    async def scenario(client):
        await set_size(client, 1)
        provider = Provider(client, hanging=["create"])
        await provider.restart_and_run_once()
        await provider.restart_and_run_once()
        ((_, node_id),) = provider.calls
        assert "did not finish within 0.05s" in provider.reports[0].message
        await register(client, node_id)
        assert await provider.stages() == ["ACTIVE"]

    run(scenario)


def test_delete_is_retried_until_it_succeeds():
    async def scenario(client):
        await set_size(client, 1)
        provider = Provider(client, failing=["delete"])
        await provider.restart_and_run_once()
        await register(client, provider.calls[0][1])
        await set_size(client, 0, cooldown_ms=1)
        while provider.actions().count("delete") < 2:
            await provider.restart_and_run_once()
        assert await provider.stages() == ["REMOVING"]
        provider.failing = ()
        await provider.restart_and_run_once()
        assert await provider.stages() == []

    run(scenario)


def test_stopping_finishes_running_calls_and_abandons_the_other_orders(monkeypatch):
    monkeypatch.setattr(controller, "HOOKS_MAX", 1)

    async def scenario(client):
        await set_size(client, 2)
        stop, provider = asyncio.Event(), Provider(client)

        async def hook(change):
            stop.set()
            while not autoscaler._is_stopping:  # noqa: ASYNC110
                await asyncio.sleep(0)

        autoscaler = Autoscaler(
            client, hook, names=["p"], interval=60, hook_timeout=30, report=print
        )
        await autoscaler.run(stop)
        assert await provider.stages() == ["ORDERED", "REMOVING"]

    run(scenario)

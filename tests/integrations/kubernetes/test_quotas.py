"""ResourceQuotas in both directions, on a real API server with the chart's permissions."""

import asyncio
from contextlib import aclosing, asynccontextmanager

import pytest

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, quotas_pb2
from raftalloc.client.stubs.quotas import edit_quota
from raftalloc.core.model.quantities import AMOUNT_MAX
from raftalloc.integrations.kubernetes.apiserver.api import Api
from raftalloc.integrations.kubernetes.apiserver.events import Recorder
from raftalloc.integrations.kubernetes.caches.view import View
from raftalloc.integrations.kubernetes.quotas import mapping as quota_mapping
from raftalloc.integrations.kubernetes.quotas import sync as quotas
from raftalloc.integrations.kubernetes.runtime.controller import run_components
from tests.integrations.kubernetes.chart import service_account
from tests.server.support.embedded import run
from tools.support.kubernetes.plane import container
from tools.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture(scope="module")
def kubeconfig(plane):
    with service_account(plane, plane.add_namespace("quota-sync"), "controller") as path:
        yield path


@pytest.fixture
def tenant(plane, namespace, kubeconfig, monkeypatch):
    monkeypatch.setattr(quotas, "POLL_SECONDS", 0.05)
    return Tenant(plane, namespace, kubeconfig)


class Tenant:
    """A namespace, and the quota of the same name."""

    def __init__(self, plane, name, kubeconfig):
        self.plane, self.name, self.kubeconfig = plane, name, kubeconfig
        self.path = f"api/v1/namespaces/{name}/resourcequotas"

    @asynccontextmanager
    async def controller(self, client):
        self.client = client
        async with aclosing(Api(self.kubeconfig)) as api:
            recorder, view = Recorder(api), View(client, api, "kubernetes-test")
            components = [recorder, view, quotas.QuotaSync(view, recorder)]
            task = asyncio.create_task(run_components(components))
            try:
                yield
            finally:
                assert not task.done(), task.exception()
                task.cancel()
                await asyncio.wait([task])

    def set_owner(self, owner):
        self.plane.patch(
            f"api/v1/namespaces/{self.name}", {"metadata": {"labels": {quotas.OWNER: owner}}}
        )

    def add(self, name, hard, **spec):
        self.plane.create(self.path, {"metadata": {"name": name}, "spec": {"hard": hard, **spec}})

    async def quota(self):
        listed = (await self.client.quotas.list_quotas()).quotas
        return next((each for each in listed if each.agent_type == self.name), None)

    async def limits(self):
        return quota_mapping.configured_limits(await self.quota())

    async def published(self):
        return (self.plane.get(f"{self.path}/raftalloc") or {"spec": {}})["spec"].get("hard")

    async def wait_for_event(self, reason):
        async def is_recorded():
            events = self.plane.get(f"api/v1/namespaces/{self.name}/events")["items"]
            return any(each["reason"] == reason for each in events)

        await settles(is_recorded, True)


async def settles(read, expected):
    deadline = asyncio.get_running_loop().time() + WAIT_TIMEOUT_S
    while (value := await read()) != expected:
        assert asyncio.get_running_loop().time() < deadline, value
        await asyncio.sleep(0.05)


@pytest.mark.slow
def test_kubernetes_limits_are_enforced_in_the_tree(tenant):
    tenant.add(
        "a", {"cpu": "4", "requests.memory": "2Gi", "pods": "9", "requests.amd.com/gpu": "1"}
    )
    tenant.add("b", {"requests.cpu": "1500m", "limits.cpu": "1", "requests.nvidia.com/gpu": "2"})
    tenant.add("scoped", {"cpu": "1m"}, scopes=["Terminating"])
    imported = {"cpu": 1500, "memory": 2048, "gpu": 3000, "allocations": 9}

    async def scenario(client):
        node = fleet_pb2.RegisterNodeRequest(node_id="n", capacity={"cpu": 8000})
        await client.fleet.register_node(node)
        async with tenant.controller(client), tenant.controller(client):
            tenant.set_owner("both")
            await tenant.wait_for_event("InvalidQuotaOwner")
            assert await tenant.quota() is None
            tenant.set_owner("kubernetes")
            await settles(tenant.limits, imported)
            await tenant.wait_for_event("QuotaScopeIgnored")
            request = allocator_pb2.AllocateRequest(
                agent_id="a", agent_type=tenant.name, resources={"cpu": 2000}
            )
            assert "QUOTA" in str((await client.allocator.allocate(request)).rejected)
            changes = {"limits": {"cpu": 64, "api_quota": 5}, "weight": 2}
            await edit_quota(client.quotas, tenant.name, changes)
            await settles(tenant.limits, imported)
        tenant.plane.delete(f"{tenant.path}/b")
        async with tenant.controller(client):
            await settles(tenant.limits, {**imported, "cpu": 4000, "gpu": 1000})
            quota = await tenant.quota()
            assert (quota.parent, quota.weight) == ("default", 2000)
            assert any(each.kind == "api_quota" and each.limit == 5000 for each in quota.kinds)
            tenant.add("huge", {"requests.ephemeral-storage": "1e30", "pods": "1e30"})
            tenant.plane.delete(f"{tenant.path}/a")
            await settles(tenant.limits, {"disk": AMOUNT_MAX, "allocations": AMOUNT_MAX})
            assert await tenant.published() is None

    run(scenario)


@pytest.mark.slow
def test_raftalloc_limits_are_published_and_never_imported_back(tenant):
    async def set_quota(client, name, parent="", **limits):
        request = quotas_pb2.SetQuotaRequest(agent_type=name, parent=parent, limits=limits)
        await client.quotas.set_quota(request)

    async def scenario(client):
        gpus = {"requests.nvidia.com/gpu": "1", "requests.amd.com/gpu": "1"}
        hard = {"requests.cpu": "2", "requests.memory": "1Gi", **gpus}
        tenant.set_owner("raftalloc")
        tenant.add("raftalloc", {"pods": "1"})
        async with tenant.controller(client), tenant.controller(client):
            await tenant.wait_for_event("QuotaMissing")
            await set_quota(client, "org", memory=1024)
            await set_quota(client, tenant.name, "org", cpu=2000, memory=4096, gpu=500, api_quota=9)
            await tenant.wait_for_event("QuotaConflict")
            assert await tenant.published() == {"pods": "1"}
            tenant.plane.delete(f"{tenant.path}/raftalloc")
            await settles(tenant.published, hard)
            tenant.plane.patch(f"{tenant.path}/raftalloc", {"spec": {"hard": {"pods": "1"}}})
            await settles(tenant.published, hard)
            await settles(create_large_pod, True)
        await set_quota(client, tenant.name, cpu=3000)
        async with tenant.controller(client):
            await settles(tenant.published, {"requests.cpu": "3"})
            tenant.set_owner(None)
            await settles(tenant.published, None)
            assert await tenant.limits() == {"cpu": 3000}
            tenant.set_owner("raftalloc")
            await settles(tenant.published, {"requests.cpu": "3"})
            tenant.add("own", {"cpu": "5"})
            tenant.set_owner("kubernetes")
            await settles(tenant.published, None)
            await settles(tenant.limits, {"cpu": 5000})

    async def create_large_pod():
        pod = {"metadata": {"name": "a"}, "spec": {"containers": [container(cpu=3, memory="1Mi")]}}
        pods = f"api/v1/namespaces/{tenant.name}/pods?dryRun=All"
        return "exceeded quota: raftalloc" in tenant.plane.http.post(pods, json=pod).text

    run(scenario)


@pytest.mark.slow
def test_the_default_namespace_cannot_limit_the_default_quota(plane, kubeconfig):
    tenant = Tenant(plane, "default", kubeconfig)
    tenant.set_owner("kubernetes")

    async def scenario(client):
        request = quotas_pb2.SetQuotaRequest(agent_type="default", limits={"cpu": 1})
        await client.quotas.set_quota(request)
        async with tenant.controller(client):
            await tenant.wait_for_event("QuotaConflict")
            assert await tenant.limits() == {"cpu": 1}

    try:
        run(scenario)
    finally:
        tenant.set_owner(None)


def test_published_limits_allow_whatever_raftalloc_can_grant():
    def quota(allowance, **cpu):
        kinds = [{"kind": "cpu", "limited": True, **cpu}]
        return quotas_pb2.QuotaUsage(kinds=kinds, allowance=allowance)

    ancestry = [
        quota({"burst": 1500, "allocations_max": 4}, limit=1000, limit_now=2000),
        quota({"soft": True, "allocations_max": 1}, limit=1),
        quota({}, limit=8000),
    ]
    assert quota_mapping.effective_limits(ancestry) == {"cpu": 3000, "allocations": 4}


@pytest.mark.parametrize(
    ("classes", "others", "expected"),
    [
        ({"mig.nvidia.com": "0"}, {}, {}),
        ({"mig.nvidia.com": "2", "h100": "1"}, {"cpu": "1"}, {"cpu": 1000}),
        ({"mig.nvidia.com": "2"}, {"requests.nvidia.com/gpu": "1"}, {"gpu": 3000}),
        ({"mig.nvidia.com": "2", "gpu.nvidia.com": "1"}, {}, {"gpu": 3000}),
        ({"gpu.nvidia.com": "0"}, {}, {"gpu": 0}),
    ],
)
def test_limit_on_a_narrower_class_counts_only_beside_a_general_one(classes, others, expected):
    hard = {f"{name}.deviceclass.resource.k8s.io/devices": limit for name, limit in classes.items()}
    known = ["gpu.nvidia.com", "mig.nvidia.com", "h100"]
    assert quota_mapping.import_limits([hard, others], gpu_classes=known) == expected

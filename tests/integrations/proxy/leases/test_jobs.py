"""What a CI job needs from a lease: its variables, its machine, the cause of a wait and protection."""

import asyncio
from unittest import mock

import pytest

from raftalloc.api.v1.access_pb2 import PrincipalLimits, SetPrincipalLimitsRequest
from raftalloc.client.client import Client
from raftalloc.client.stubs import allocator
from raftalloc.errors import Overloaded
from raftalloc.integrations.proxy.leases import details
from tests.integrations.llm.support import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_the_environment_ignores_that_of_the_proxy(tenant, manager, monkeypatch):
    monkeypatch.setenv("RAFTALLOC_ENCLOSING_ALLOCATIONS", "1:1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "7")
    monkeypatch.setenv("OMP_NUM_THREADS", "64")
    manager.register_node(f"{tenant.name}-box", {"cpu": 4}, attributes={"hostname": tenant.name})
    manager.register_node("phone-a", {"phone": 1}, provider=True, attributes={"serial": "AAA111"})
    grant = tenant.acquire(resources={"cpu": 2.5, "phone": 1}, host=tenant.name)
    expected = {
        "CUDA_VISIBLE_DEVICES": "",
        "OMP_NUM_THREADS": "2",
        "RAFTALLOC_ATTRIBUTE_PHONE_SERIAL": "AAA111",
        "RAFTALLOC_ENCLOSING_ALLOCATIONS": f"{grant['id']}:{grant['fencing_token']}",
        "RAFTALLOC_GRANTED_CPU": "2.5",
        "RAFTALLOC_SUPPLIER_PHONE": "phone-a",
    }
    assert grant["environment"].items() >= expected.items()
    assert tenant.renew(grant)["environment"] == grant["environment"]


def test_host_confines_only_node_resources(tenant, manager):
    for name in "here", "there":
        manager.register_node(name, {}, devices=["L4"], attributes={"hostname": name})
    grant = tenant.acquire(resources={"gpu": 1}, host="there")
    assert (grant["node"], grant["environment"]["CUDA_VISIBLE_DEVICES"]) == ("there", "0")
    assert tenant.acquire(resources={"gpu": 1}, host="there").code == "NO_CAPACITY"
    assert tenant.acquire(resources={"gpu": 1}, host="laptop").code == "UNKNOWN_NODE"
    assert tenant.acquire(host="laptop").status == 201


def test_a_host_that_lacks_the_kind_is_named_as_the_cause(tenant, manager):
    manager.register_node("small", {"cpu": 1}, attributes={"hostname": "small"})
    manager.register_node("large", {"disk": 8}, attributes={"hostname": "large"})
    error = tenant.acquire(resources={"disk": 1}, host="small")["error"]
    assert (error["code"], error["field"]) == ("UNSATISFIABLE", "host")
    assert error["remedy"] == "use a host that can serve the request"
    assert tenant.acquire(resources={"disk": 1}, host="large").status == 201
    error = tenant.acquire(resources={"disk": 1}, host="large", constraints=["zone=eu"])["error"]
    assert error["field"] == "constraints"


def test_a_wait_names_its_holder(tenant):
    holder = tenant.acquire(agent="deploy-17")
    waiters = [tenant.acquire(wait="10m", key="k"), tenant.acquire(wait="10m")]
    for reply in *waiters, tenant.acquire(wait="10m", key="k"), tenant.read(waiters[1]):
        assert reply["reason"] == "NO_CAPACITY"
        assert "deploy-17" in reply["message"]
    tenant.release(holder)
    assert f"{tenant.name}-http" in tenant.read(waiters[1])["message"]


def test_a_wait_hides_another_tenants_holder(tenant, new_tenant):
    new_tenant().acquire(resources={tenant.kind: 2}, agent="secret-project")
    waiter = tenant.acquire(wait="10m")
    for reply in waiter, tenant.read(waiter):
        assert "2 connections requested" in reply["message"]
        assert "secret-project" not in reply["message"]


def test_a_poll_asks_for_no_explanation(tenant, monkeypatch):
    tenant.acquire()
    waiter = tenant.acquire(wait="10m", lease="3s")
    monkeypatch.setattr(allocator.AllocatorService, "explain", None)
    assert tenant.renew(waiter).status == 202


def test_frequent_reads_repeat_a_cause(tenant, monkeypatch):
    monkeypatch.setattr(details, "SPARE_BURST", 0)
    explain = mock.AsyncMock(wraps=details._explain)
    monkeypatch.setattr(details, "_explain", explain)
    holder = tenant.acquire(agent="first")
    tenant.acquire(agent="second", wait="10m")
    waiter = tenant.acquire(wait="10m")
    tenant.release(holder)
    replies = [tenant.read(waiter) for _ in range(2 * (details.REPEATS_MAX + 1))]
    assert explain.await_count == 2  # One for each proxy.
    assert {each["reason"] for each in replies} == {"NO_CAPACITY"}
    assert all("second" in each["message"] for each in replies[-2:])
    assert all("recent" in each["message"] for each in replies if "first" in each["message"])


def test_a_tenant_gets_no_cause_that_an_administrator_read(
    tenant, new_tenant, manager, monkeypatch
):
    monkeypatch.setattr(details, "SPARE_BURST", 0)
    administrator = new_tenant()
    manager.bind_role(administrator.name, "admin")
    new_tenant().acquire(resources={tenant.kind: 2}, agent="secret-project")
    waiter = tenant.acquire(wait="10m")
    assert all("secret-project" in administrator.read(waiter)["message"] for _ in range(2))
    assert not any("secret-project" in tenant.read(waiter)["message"] for _ in range(2))


def test_a_read_survives_a_failed_explanation(tenant, monkeypatch):
    tenant.acquire()
    waiter = tenant.acquire(wait="10m")
    explain = mock.AsyncMock(side_effect=Overloaded("busy"))
    monkeypatch.setattr(allocator.AllocatorService, "explain", explain)
    assert [tenant.read(waiter).status for _ in range(2)] == [202, 202]
    assert explain.await_count


@pytest.mark.parametrize("is_granted", [True, False])
def test_a_read_survives_the_end_of_the_wait(tenant, monkeypatch, is_granted):
    holder = tenant.acquire()
    waiter = tenant.acquire(wait="10m")
    explain = details._explain

    async def explain_too_late(client, request_id):
        await asyncio.to_thread(tenant.release, holder if is_granted else waiter)
        return await explain(client, request_id)

    monkeypatch.setattr(details, "_explain", explain_too_late)
    reply = tenant.read(waiter)
    assert (reply.status, reply.get("reason")) == (202, None)
    assert tenant.read(waiter).status == (200 if is_granted else 410)


def test_renewals_do_not_read_the_provider_again(tenant, monkeypatch):
    read = mock.AsyncMock(wraps=details.supplier_variables)
    monkeypatch.setattr(details, "supplier_variables", read)
    grant = tenant.acquire()
    assert all(tenant.renew(grant)["environment"] == grant["environment"] for _ in range(6))
    assert read.await_count == 2  # One for each proxy.


def test_only_a_permitted_caller_protects_its_lock(tenant, new_tenant, manager):
    manager.set_queue(preemption="lower_priority", min_run=0)
    assert tenant.acquire(non_preemptible=True).status == 403
    operator = new_tenant(role="admin")
    protected = operator.acquire(1, non_preemptible=True, priority="low")
    plain = operator.acquire(1, priority="medium")
    operator.acquire(1, priority="high", wait="10m")
    eventually(lambda: operator.renew(plain).get("reason"), "PREEMPTED")
    assert operator.renew(protected)["state"] == "granted"


def test_the_listing_has_all_of_the_callers_own_work(tenant, new_tenant, manager, monkeypatch):
    monkeypatch.setattr(allocator, "PAGE_SIZE", 2)
    administrator = new_tenant()
    manager.bind_role(administrator.name, "admin")
    tenant.acquire()
    tenant.acquire(wait="1m")
    own = {"quota": administrator.name, "wait": "1m", "workflow": "nightly"}
    replies = [administrator.acquire(1, agent=f"job-{each}", **own) for each in range(5)]
    listed = administrator.call("GET", "/-/allocations")["allocations"]
    fields = ("id", "state", "agent", "quota", "resources")
    assert listed == [
        {name: reply[name] for name in fields} | {"workflow": "nightly"} for reply in replies
    ]
    assert [each["state"] for each in listed] == ["granted"] * 2 + ["waiting"] * 3


def test_the_listing_renews_nothing(tenant):
    tenant.acquire(lease="500ms")
    eventually(lambda: tenant.call("GET", "/-/allocations")["allocations"], [])


def test_a_stored_refusal_asks_for_a_new_key(tenant, cluster, on_loop):
    async def limit_pending():
        async with Client(cluster.endpoints, tls=cluster.tls) as client:
            limits = PrincipalLimits(principal=tenant.name, pending=1)
            await client.access.set_principal_limits(SetPrincipalLimitsRequest(limits=limits))

    on_loop(limit_pending())
    earlier = [tenant.acquire(), tenant.acquire(wait="1m")]
    refused = tenant.acquire(wait="1m", key="first")
    for each in reversed(earlier):
        tenant.release(each)
    repeated = tenant.acquire(wait="1m", key="first")
    assert (refused.status, repeated.status) == (429, 409)
    for reply in refused, repeated:
        assert "use a new Idempotency-Key" in reply["error"]["remedy"]
    assert tenant.acquire(wait="1m", key="second").status == 201


@pytest.mark.parametrize("path", ["status", "allocations", "openapi.json", "balance"])
def test_head_works_wherever_get_does(tenant_of_module, path):
    head, get = (tenant_of_module.call(method, f"/-/{path}") for method in ("HEAD", "GET"))
    assert (head.status, head) == (200, {})
    assert head.headers["content-type"] == get.headers["content-type"]

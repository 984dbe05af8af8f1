"""The leader merges patches: concurrent edits keep each other's changes, and a retry applies nothing."""

import asyncio

import pytest

from raftalloc.api.v1 import (
    access_pb2,
    analytics_pb2,
    audit_pb2,
    quotas_pb2,
    throttle_pb2,
    types_pb2,
)
from raftalloc.client.client import Client
from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.errors import Forbidden, InvalidRequest, Overloaded, Rejected
from raftalloc.service.leader import call_log
from tests.server.auth.support import run
from tests.server.support.calls import call_rpc
from tests.server.support.cluster import running_cluster
from tools.support.waiting import WAIT_TIMEOUT_S, until

KINDS = ("cpu", "memory", "gpu", "disk", "network", "cache")


def quota_edit(value, kind="cpu", name="team", **fields):
    patch = {"name": name, "limits": {kind: value * 1000}}
    return quotas_pb2.EditQuotaRequest(patch=patch, **fields)


def limit_edit(value, seconds=60, quota="", **fields):
    rate = {"dimension": "requests", "amount": value, "period_ms": seconds * 1000}
    patch = {"name": "api", "quota": quota, "rates": [rate]}
    return throttle_pb2.EditLimitRequest(patch=patch, **fields)


def price_edit(value, kind="cpu", **fields):
    patch = {"rates": [{"kind": kind, "micros_per_hour": value}]}
    return analytics_pb2.EditPricesRequest(patch=patch, **fields)


def limits_of(usage):
    return {each.kind: each.limit // 1000 for each in usage.kinds if each.limited}


EDITS = {
    "Quotas/EditQuota": (quota_edit, lambda response: limits_of(response.quota)["cpu"]),
    "Throttle/EditLimit": (limit_edit, lambda response: response.status.limit.rates[0].amount),
    "Analytics/EditPrices": (
        price_edit,
        lambda response: response.prices.rates[-1].micros_per_hour,
    ),
}


@pytest.mark.parametrize("method", EDITS)
@pytest.mark.parametrize("has_key", [True, False])
def test_a_retry_returns_the_first_outcome(method, has_key):
    build, read = EDITS[method]

    async def scenario(harness):
        transport = await harness.transport("ops")
        await harness.bind("ops", "admin")
        session = (await (await harness.as_principal("ops")).allocator.open_session()).session
        fields = {"key": "k"} if has_key else {"session": session, "sequence": 1}
        request = build(2, idempotency=types_pb2.Idempotency(**fields))
        await call_rpc(transport, method, build(1))
        first, twin = await asyncio.gather(
            *(call_rpc(transport, method, request) for _ in range(2))
        )
        await call_rpc(transport, method, build(3))
        retry = await call_rpc(transport, method, request)
        assert first.index == twin.index == retry.index
        assert (read(first), read(retry)) == (2, 3)
        if has_key:
            other = await call_rpc(transport, method, build(4, idempotency=request.idempotency))
            assert read(other) == 4, "another patch is not mistaken for the retry"

    run(scenario)


@pytest.mark.slow
def test_under_held_rules_a_new_leader_recognizes_a_retry(tmp_path, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports, '[upgrade]\nrules = "hold"') as cluster:
            leader = await cluster.leader()
            follower, _ = await cluster.followers()
            sent = []
            for method, (build, _) in EDITS.items():
                request = build(2, idempotency={"key": "k"})
                sent.append((method, request, await call_rpc(follower.transport, method, request)))
                await call_rpc(follower.transport, method, build(3))
            async with Client([leader.address]) as client:
                assert (await client.admin.status()).rules_version == PREVIOUS_RULES
                await client.admin.transfer_leadership()
            await until(lambda: not leader.replica.sample().is_leader)
            await cluster.followers()
            successor = await cluster.leader()
            for method, request, first in sent:
                retry = await call_rpc(successor.transport, method, request)
                assert (retry.index, EDITS[method][1](retry)) == (first.index, 3)

    asyncio.run(scenario())


def test_a_retry_repeats_a_rejection():
    async def scenario(harness):
        await harness.bind("ops", "admin")
        transport = await harness.transport("ops")
        request = quota_edit(1, idempotency={"key": "k"})
        request.patch.parent = "org"
        for _ in range(2):
            with pytest.raises(Rejected, match="org") as caught:
                await call_rpc(transport, "Quotas/EditQuota", request)
            assert caught.value.code == "UNKNOWN_QUOTA"
            await harness.add_quota("org")

    run(scenario)


def test_concurrent_edits_keep_each_others_changes():
    async def scenario(harness):
        client = harness.admin
        whole = quotas_pb2.SetQuotaRequest(agent_type="team", weight=2000)
        await client.quotas.set_quota(whole)
        await asyncio.gather(
            client.quotas.set_quota(whole),
            *(client.quotas.edit_quota(quota_edit(1, kind)) for kind in KINDS),
            *(client.throttle.edit_limit(limit_edit(9, seconds)) for seconds in range(1, 13)),
            *(client.analytics.edit_prices(price_edit(1, kind)) for kind in KINDS),
        )
        read = await client.quotas.get_quota_usage(
            quotas_pb2.GetQuotaUsageRequest(agent_type="team")
        )
        assert limits_of(read.quota).keys() == set(KINDS)
        limit = await client.throttle.get_limit(throttle_pb2.GetLimitRequest(name="api"))
        assert len(limit.status.limit.rates) == 12
        assert len((await client.analytics.get_prices()).prices.rates) == len(KINDS)

    run(scenario)


def test_a_tenant_edits_only_below_its_own_quota():
    async def scenario(harness):
        for name, parent in (("mine", ""), ("sub", "mine"), ("theirs", "")):
            await harness.add_quota(name, parent)
        await harness.admin.quotas.edit_quota(quota_edit(7, name="theirs"))
        tenant = await harness.as_principal("tenant", "quota-admin", quota="mine")
        assert limits_of((await tenant.quotas.edit_quota(quota_edit(1, name="sub"))).quota) == {
            "cpu": 1
        }
        await tenant.throttle.edit_limit(limit_edit(5, quota="sub"))
        for denied in (
            tenant.quotas.edit_quota(quota_edit(1, name="mine")),
            tenant.quotas.edit_quota(quota_edit(1, name="theirs")),
            tenant.throttle.edit_limit(limit_edit(5)),
            tenant.throttle.edit_limit(limit_edit(5, quota="theirs")),
            tenant.analytics.edit_prices(price_edit(1)),
        ):
            with pytest.raises(Forbidden):
                await denied
        viewer = await harness.as_principal("viewer", "viewer", quota="mine")
        for name, is_visible in (("sub", True), ("theirs", False)):
            request = quotas_pb2.PreviewQuotaRequest(patch=quota_edit(3, "gpu", name).patch)
            preview = await viewer.quotas.preview_quota(request)
            assert (preview.HasField("previous"), "cpu" in preview.node.limits) == (is_visible,) * 2

    run(scenario)


def test_a_denied_edit_is_recorded_as_the_write_that_it_stands_for(monkeypatch):
    monkeypatch.setattr(call_log, "REPORT_SECONDS", 0.1)

    async def scenario(harness):
        await harness.bind("viewer", "viewer")
        transport = await harness.transport("viewer")
        for method, (build, _) in EDITS.items():
            with pytest.raises(Forbidden):
                await call_rpc(transport, method, build(1))
        denials = audit_pb2.AuditReadRequest(filter={"kinds": ["denial"]})
        records = []
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while len(records) < len(EDITS):
                await asyncio.sleep(call_log.REPORT_SECONDS)
                records = (await harness.admin.audit.read(denials)).records
        assert [(each.action, each.name) for each in records] == [
            ("Quotas/ApplyQuotas", "team"),
            ("Throttle/SetLimit", "api"),
            ("Analytics/SetPrices", ""),
        ]

    run(scenario)


@pytest.mark.parametrize("method", EDITS)
def test_a_keyed_retry_passes_a_call_limit(method):
    build, _ = EDITS[method]

    async def scenario(harness):
        await harness.bind("ops", "admin")
        transport = await harness.transport("ops")
        request = build(2, idempotency={"key": "k"})
        first = await call_rpc(transport, method, request)
        limits = {"principal": "ops", "calls_per_second": 1}
        await harness.admin.access.set_principal_limits(
            access_pb2.SetPrincipalLimitsRequest(limits=limits)
        )
        for _ in range(20):
            assert (await call_rpc(transport, method, request)).index == first.index
        with pytest.raises(Overloaded):
            await call_rpc(transport, method, build(3, idempotency={"key": "new"}))

    run(scenario)


def test_malformed_patches_name_their_field():
    def quota(**fields):
        return "Quotas/EditQuota", quotas_pb2.EditQuotaRequest(patch={"name": "a", **fields})

    def limit(**change):
        patch = {"name": "a", "rates": [change]}
        return "Throttle/EditLimit", throttle_pb2.EditLimitRequest(patch=patch)

    def prices(**fields):
        return "Analytics/EditPrices", analytics_pb2.EditPricesRequest(patch=fields)

    cases = [
        (quota(name=""), "patch.name"),
        (quota(removals=[{"setting": "name"}]), "patch.removals[0].setting"),
        (quota(removals=[{"setting": "soft", "name": "cpu"}]), "patch.removals[0].name"),
        (quota(removals=[{"setting": "budgets", "period": 1}]), "patch.removals[0].period"),
        (quota(caps=[{"kind": "cpu", "amount_unit_s": 1}]), "patch.caps[0].kind"),
        (quota(limits={"cpu": -1}), "nodes[0].limits.cpu"),
        (limit(dimension="calls", amount=1, period_ms=1000), "patch.rates[0].dimension"),
        (limit(dimension="tokens", amount=1), "patch.rates[0].period_ms"),
        (prices(rates=[{"kind": "cpu", "micros_per_hour": -1}]), "prices.rates[0].micros_per_hour"),
        (prices(imported={"limit": "a"}), "patch.imported.provider"),
        (prices(timezone="Mars"), "timezone"),
    ]

    async def scenario(harness):
        await harness.bind("ops", "admin")
        transport = await harness.transport("ops")
        for (method, request), field in cases:
            with pytest.raises(InvalidRequest) as caught:
                await call_rpc(transport, method, request)
            assert caught.value.field == field

    run(scenario)

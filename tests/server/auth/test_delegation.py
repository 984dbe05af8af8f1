"""Scoped administrators divide their rights, and strict bindings bound reservations and nodes."""

import asyncio

import pytest

from raftalloc.api.v1 import (
    access_pb2,
    allocator_pb2,
    fleet_pb2,
    quotas_pb2,
    reservations_pb2,
)
from raftalloc.client.model.quotas import parse_quota_node
from raftalloc.core.model import required_rules
from raftalloc.core.model.commands import CommandEnvelope, SwitchRules
from raftalloc.errors import Forbidden, RaftallocError
from raftalloc.server.wiring import components
from tests.server.auth.support import HOUR_MS, apply, request, run, two_tenants

DAY_MS = 24 * HOUR_MS


async def nominal_cores(harness):
    listed = (await harness.admin.quotas.list_quotas()).quotas
    return {q.agent_type: kind.nominal / 1000 for q in listed for kind in q.kinds if kind.nominal}


def test_child_cannot_lift_what_was_set_above():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        await apply(harness.admin, "root", agent_limits={"cpu": 8}, agent_allocations_max=2)
        await apply(harness.admin, "risk", nominal={"cpu": 8}, borrowing_limits={"cpu": 0})
        given = {"parent": "risk", "nominal": {"cpu": 2}}
        await apply(harness.admin, "given", **given)
        for name, field, settings in (
            ("kid", "nominal.cpu", {"nominal": {"cpu": 100}}),
            ("kid", "nominal.gpu", {"nominal": {"gpu": 1}}),
            ("kid", "agent_limits.cpu", {"agent_limits": {"cpu": 30}}),
            ("kid", "agent_allocations_max", {"agent_allocations_max": 3}),
            ("given", "nominal.cpu", {"nominal": {"cpu": 3}}),
            ("given", "lending_limits.cpu", given | {"lending_limits": {"cpu": 0}}),
            ("given", "adjustments", given | {"adjustments": {"up": "waiting>1: nominal+20%"}}),
        ):
            with pytest.raises(Forbidden, match=f"^{field}: "):
                await apply(risk, name, **{"parent": "risk"} | settings)
        await apply(risk, "kid", parent="risk", limits={"cpu": 100}, agent_limits={"cpu": 4})
        assert (await risk.allocator.allocate(request("kid", 30_000))).HasField("rejected")
        halves = [
            parse_quota_node(name, given | {"nominal": {"cpu": 1}}) for name in ("given", "kid")
        ]
        await risk.quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=halves))
        assert await nominal_cores(harness) == {"root": 10, "risk": 10, "given": 1, "kid": 1}

    run(scenario)


def test_shares_come_out_of_the_parent_and_shrink_with_it():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        await apply(harness.admin, "risk", nominal={"cpu": 8})
        for name, cores in (("a", 6), ("b", 2)):
            await apply(risk, name, parent="risk", nominal={"cpu": cores})
        assert await nominal_cores(harness) == {"root": 8, "risk": 8, "a": 6, "b": 2}
        with pytest.raises(Forbidden, match="has 8 to divide"):
            await apply(risk, "c", parent="risk", nominal={"cpu": 1})
        await apply(harness.admin, "risk", nominal={"cpu": 4})
        assert await nominal_cores(harness) == {"root": 4, "risk": 4, "a": 3, "b": 1}
        await risk.quotas.delete_quota(quotas_pb2.DeleteQuotaRequest(agent_type="a"))
        assert await nominal_cores(harness) == {"root": 4, "risk": 4, "b": 2}

    run(scenario)


def test_exemption_survives_a_scoped_change_but_cannot_be_raised():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        await apply(harness.admin, "root", agent_limits={"cpu": 8})
        await apply(harness.admin, "big", parent="risk", agent_limits={"cpu": 20})
        await apply(risk, "big", parent="risk", agent_limits={"cpu": 16}, weight=2)
        assert (await risk.allocator.allocate(request("big", 16_000))).HasField("granted")
        for settings in (
            {"agent_limits": {"cpu": 17}},
            {"agent_limits": {"cpu": 16}, "enforcement": "soft"},
        ):
            with pytest.raises(Forbidden):
                await apply(risk, "big", parent="risk", **settings)

    run(scenario)


def test_only_one_of_two_concurrent_tenants_gets_a_name():
    async def scenario(harness):
        tenants = zip(await two_tenants(harness), ("risk", "trading"), strict=True)
        calls = (apply(client, "etl", parent=name) for client, name in tenants)
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert sum(isinstance(each, RaftallocError) for each in results) == 1

    run(scenario)


def test_administrator_of_two_tenants_moves_nothing_between_them_and_gains_no_weight():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        await harness.bind("risk", "quota-admin", quota="default")
        await apply(risk, "kid", parent="risk", weight=5)
        with pytest.raises(Forbidden, match="change its tenant"):
            await apply(risk, "kid", parent="default")
        with pytest.raises(Forbidden, match=r"^weight"):
            await apply(risk, "new", parent="default", weight=5)

    run(scenario)


@pytest.mark.slow
def test_tenant_with_a_budget_cannot_set_aside_its_ancestors():
    async def scenario(harness):
        risk, trading = await two_tenants(harness)
        await apply(harness.admin, "root", budgets={"cpu": "100h/5h"})
        await apply(harness.admin, "risk", budgets={"cpu": "1h/5h"})
        fields = {"quota": "root", "amounts_unit_s": {"cpu": 50 * HOUR_MS}, "token": "t" * 32}
        with pytest.raises(Forbidden, match="budget of risk"):
            await risk.quotas.delegate_budget(
                quotas_pb2.DelegateBudgetRequest(agent_id="risk_1", **fields)
            )
        await trading.quotas.delegate_budget(
            quotas_pb2.DelegateBudgetRequest(agent_id="trading_1", **fields)
        )

    run(scenario)


def reserve(client, cpu=1_000, **fields):
    names = {"workflow_id": "w", "agent_type": "risk"}
    return client.reservations.reserve(
        reservations_pb2.ReserveRequest(resources={"cpu": cpu}, **names, **fields)
    )


@pytest.mark.slow
def test_draw_cannot_exceed_a_budget():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        await apply(harness.admin, "risk", budgets={"cpu": "1h/month"})
        booked = (await reserve(risk, 16_000, earliest=True, duration_ms=HOUR_MS)).reservation
        draw = request("risk", 16_000, reservation_id=booked.id, duration_ms=HOUR_MS // 2)
        assert (await risk.allocator.allocate(draw)).rejected.code == "BUDGET_EXCEEDED"

    run(scenario)


@pytest.mark.slow
def test_unlimited_protection_needs_the_permission():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        agent = await harness.as_principal("alice", "agent", quota="risk")
        for field, fields in (
            ("standing", {"standing": True}),
            ("standing", {"standing": True, "on_trigger": "go"}),
            ("duration_ms", {"earliest": True, "duration_ms": 8 * DAY_MS}),
            ("cron", {"cron": "@daily", "duration_ms": 23 * HOUR_MS}),
        ):
            with pytest.raises(Forbidden, match=f"^{field}: .* non-preemptible"):
                await reserve(agent, **fields)
            await reserve(risk, **fields)
        await reserve(agent, cron="@daily", duration_ms=12 * HOUR_MS)
        with pytest.raises(Forbidden, match=r"^cron: .* 31 of 42 .* non-preemptible"):
            await reserve(agent, cron="0 12 * * *", duration_ms=12 * HOUR_MS)
        await reserve(agent, cron="0 6 * * *", duration_ms=8 * HOUR_MS)

    run(scenario)


def test_concurrent_bookings_share_the_limit_on_protected_time():
    async def scenario(harness):
        await two_tenants(harness)
        agent = await harness.as_principal("alice", "agent", quota="risk")
        now_ms = (await agent.usage.utilization()).at_ms
        starts = (now_ms + (1 + 7 * week) * DAY_MS for week in range(5))
        replies = await asyncio.gather(
            *(reserve(agent, start_ms=each, duration_ms=7 * DAY_MS) for each in starts),
            return_exceptions=True,
        )
        codes = [each.code for each in replies if isinstance(each, Exception)]
        assert codes == ["PROTECTION_LIMIT"]

    run(scenario)


@pytest.mark.slow
def test_standing_reservation_does_not_protect_unreserved_kinds_indefinitely():
    async def scenario(harness):
        await two_tenants(harness)
        await harness.admin.fleet.register_node(
            fleet_pb2.RegisterNodeRequest(
                node_id="x", capacity={"cpu": 8_000, "disk": 8}, static=True
            )
        )
        await harness.admin.reservations.reserve(
            reservations_pb2.ReserveRequest(
                name="base",
                workflow_id="w",
                agent_type="risk",
                resources={"disk": 1},
                standing=True,
            )
        )
        agent = await harness.as_principal("alice", "agent", quota="risk")
        draw = request("risk", 4_000, reservation="base")
        draw.resources["disk"] = 1
        with pytest.raises(Forbidden, match=r"^resources\.cpu: .* non-preemptible"):
            await agent.allocator.allocate(draw)
        draw.duration_ms = HOUR_MS
        assert (await agent.allocator.allocate(draw)).HasField("granted")

    run(scenario)


def register(client, node_id, **attributes):
    message = fleet_pb2.RegisterNodeRequest(
        node_id=node_id, capacity={"cpu": 1_000}, attributes=attributes
    )
    return client.fleet.register_node(message)


def heartbeat(client, node_id):
    return client.fleet.heartbeat(fleet_pb2.HeartbeatRequest(node_ids=[node_id]))


@pytest.mark.slow
@pytest.mark.parametrize("report", [register, heartbeat])
def test_node_belongs_to_the_first_node_principal_that_reports_it(report):
    async def scenario(harness):
        one, two = [await harness.as_principal(name, "node") for name in ("host1", "host2")]
        await harness.add_node("n")
        await report(one, "n")
        await harness.add_node("n")
        for call in (register, heartbeat):
            with pytest.raises(Forbidden, match="belongs to another principal"):
                await call(two, "n")
            await call(one, "n")
        await harness.admin.fleet.remove_node(fleet_pb2.RemoveNodeRequest(node_id="n"))
        await register(two, "n")
        with pytest.raises(Forbidden):
            await report(one, "n")
        await harness.admin.access.unbind(access_pb2.UnbindRequest(principal="host2"))
        await report(one, "n")

    run(scenario)


def merge(client, source, memory=24):
    message = fleet_pb2.RegisterNodeRequest(
        node_id="n", capacity={"memory": memory}, merge={"source": source}
    )
    return client.fleet.register_node(message)


@pytest.mark.parametrize("source", ["SOURCE_PROGRAM", "SOURCE_AGENT"])
def test_second_machine_cannot_take_the_node_of_an_administrator(source):
    async def scenario(harness):
        await merge(await harness.as_principal("first", "admin"), source)
        second = await harness.as_principal("second", "node")
        with pytest.raises(Forbidden, match="another host name"):
            await merge(second, source, memory=1)
        with pytest.raises(Forbidden):
            await heartbeat(second, "n")
        (node,) = (await harness.admin.fleet.list_nodes()).nodes
        assert node.capacity["memory"] == 24

    run(scenario)


@pytest.mark.parametrize("has_registered", [False, True])
def test_idle_times_of_a_node_principal_count_only_for_a_machine_that_registered(has_registered):
    async def scenario(harness):
        host = await harness.as_principal("host", "node")
        node = fleet_pb2.RegisterNodeRequest(node_id="n", devices=["T4"], static=True)
        await harness.admin.fleet.register_node(node)
        if has_registered:
            await merge(host, "SOURCE_AGENT")
        await harness.admin.allocator.allocate(
            allocator_pb2.AllocateRequest(
                agent_id="a", resources={"gpu": 1000}, duration_ms=HOUR_MS
            )
        )
        report = {"node_id": "n", "idle_ms": [HOUR_MS]}
        for _ in range(2):  # The first heartbeat makes it the owner.
            await host.fleet.heartbeat(
                fleet_pb2.HeartbeatRequest(node_ids=["n"], measured=[report])
            )
        (held,) = (await harness.admin.allocator.list(allocator_pb2.ListRequest())).allocations
        assert held.HasField("gpu_idle_ms") == has_registered

    run(scenario)


def test_agent_takes_over_a_node_that_an_administrator_described():
    async def scenario(harness):
        await merge(await harness.as_principal("first", "admin"), "SOURCE_OPERATOR")
        await merge(await harness.as_principal("host", "node"), "SOURCE_AGENT")
        with pytest.raises(Forbidden):
            await merge(await harness.as_principal("second", "node"), "SOURCE_AGENT")

    run(scenario)


@pytest.mark.slow
def test_changing_the_pool_of_a_node_needs_manage_pools():
    async def scenario(harness):
        host = await harness.as_principal("host", "node")
        await register(host, "own", pool="secure")
        await harness.add_node("unowned", pool="secure")
        for node_id in ("own", "unowned"):
            for attributes in ({}, {"pool": "open"}):
                with pytest.raises(Forbidden, match="manage-pools"):
                    await register(host, node_id, **attributes)
        role = access_pb2.Role(name="mover", permissions=["manage-pools"])
        await harness.admin.access.set_role(access_pb2.SetRoleRequest(role=role))
        await harness.bind("host", "mover")
        await register(host, "own", pool="open")

    run(scenario)


@pytest.mark.slow
def test_bindings_from_older_rules_are_strict_and_keep_their_roles(monkeypatch):
    monkeypatch.setattr(components, "RULES_VERSION", 2)
    monkeypatch.setattr(required_rules, "PREVIOUS_RULES", 2)

    async def scenario(harness):
        await two_tenants(harness)
        agent = await harness.as_principal("alice", "agent", quota="risk")
        one, two = [await harness.as_principal(name, "node") for name in ("host1", "host2")]
        await register(one, "n")
        assert (await harness.admin.admin.status()).rules_version == 2
        await harness.replica._replica._proposer.submit([CommandEnvelope(SwitchRules(11))])
        await heartbeat(one, "n")
        await reserve(agent, duration_ms=HOUR_MS, earliest=True)
        for call in (reserve(agent, standing=True), register(two, "n", pool="other")):
            with pytest.raises(Forbidden):
                await call

    run(scenario)

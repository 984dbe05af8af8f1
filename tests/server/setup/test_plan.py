"""Applying a set-up file: at start-up, after an interruption, with prune, and as a tenant."""

from pathlib import Path

import pytest

from raftalloc import Forbidden, Rejected, SyncResourceManager
from raftalloc.api.v1 import access_pb2, fleet_pb2, pools_pb2
from raftalloc.config import load_config
from raftalloc.config.writer import to_yaml
from raftalloc.server.setup.plan import Plan
from raftalloc.server.setup.sections import export_setup
from tests.server.auth import support as auth
from tests.server.setup.support import FLEET, apply_text


@pytest.fixture
def manager(tmp_path):
    with SyncResourceManager(data_dir=tmp_path / "data") as opened:
        yield opened


@pytest.fixture
def path(tmp_path):
    return tmp_path / "fleet.yaml"


async def apply_as(client, path, text, on_change=lambda _: None):
    path.write_text(text)
    plan = Plan(load_config(path, {}, embedded=True))
    await plan.compare(client)
    plan.check_reservations()
    await plan.check_allowed(client)
    assert await plan.apply(client, on_change) == []
    return plan.changes


@pytest.mark.slow
def test_start_up_and_an_apply_interrupted_after_every_write_agree(manager, path):
    def interrupt(_change):
        raise InterruptedError

    attempts = 0
    while apply_text(manager, path, FLEET, dry_run=True):
        with pytest.raises(InterruptedError):
            manager.run(apply_as(manager.asynchronous.client, path, FLEET, interrupt))
        attempts += 1
    assert attempts == 14
    with SyncResourceManager(config_path=path) as started:
        assert started.export_config() == manager.export_config()
        started.get_reservation("nightly").cancel()


def test_a_restart_keeps_other_periods_and_logs_what_it_removes(path, caplog):
    text = (
        "providers: {openai: {api_quota: 900}}\npolicies: {throttling: {api_rate_limit: 600/min}}\n"
    )
    path.write_text(text)
    with SyncResourceManager(config_path=path) as manager:
        manager.set_rate_limit("openai", requests=["500/min", "10000/day"])
        manager.set_quota("team", {})
        manager.set_quota("a", {}, budgets={"gpu": "1h/day"})
    path.write_text(text + "quotas: {a: {parent: team}}")
    with SyncResourceManager(config_path=path) as manager:
        assert [each.rate for each in manager.get_rate_limit("openai").buckets] == [
            "600/min",
            "10000/day",
        ]
    assert "budgets.gpu: 1h/day (removed)" in caplog.text
    assert "requests: [500/min, 10000/day] -> [600/min, 10000/day]" in caplog.text


def test_export_and_prune_skip_what_no_file_declares(manager, path):
    client = manager.asynchronous.client
    apply_text(manager, path, FLEET.replace("max_nodes: 3", "max_nodes: 3, min_nodes: 1"))
    before = manager.export_config()
    manager.start_resource_tracking()
    manager.run(client.pools.scale_pool(pools_pb2.ScalePoolRequest(name="burst")))
    (ordered,) = manager.run(client.pools.get_pool(pools_pb2.GetPoolRequest(name="burst"))).managed
    manager.register_node(ordered.node_id, {"cpu": 8})
    assert manager.reserve_resources("w", "+1h", "1h", {"cpu": 1}, agent_type="implicit")
    manager.issue_token("worker")
    assert manager.export_config() == before
    assert apply_text(manager, path, before, prune=True) == []


def test_prune_deletes_only_in_the_sections_of_the_file(manager, path):
    apply_text(manager, path, FLEET + "quotas: {old: {}}")
    text = "reservations:\nbindings: {ci: {role: drainer, pool: burst}}\nquotas: {audit: {parent: risk}}"
    assert not any("delete" in each for each in apply_text(manager, path, text))
    assert apply_text(manager, path, text, prune=True) == [
        "delete reservations.audit/nightly",
        "delete bindings.ci as drainer for the cluster",
        "delete bindings.worker as agent for quota risk",
        "delete quotas.old",
    ]
    assert apply_text(manager, path, text, prune=True) == []
    assert apply_text(manager, path, "limits: {global: {}, watchers: 9}", prune=True) == []


def test_a_node_in_use_is_not_pruned_but_the_rest_is(manager, path):
    apply_text(manager, path, "nodes: {busy: {cpu: 1}, idle: {memory: 1}}")
    with manager.acquire(cpu=1, agent_id="a"), pytest.raises(Rejected, match=r"delete nodes\.busy"):
        apply_text(manager, path, "nodes:", prune=True)
    assert apply_text(manager, path, "nodes:", prune=True) == ["delete nodes.busy"]


def test_a_declared_node_keeps_its_discovered_values_and_its_move(manager, path):
    fleet = manager.asynchronous.client.fleet
    report = {"source": "SOURCE_AGENT", "discovered": {"capacity": {"cpu": 4000, "memory": 1024}}}
    manager.run(fleet.register_node(fleet_pb2.RegisterNodeRequest(node_id="n", merge=report)))
    apply_text(manager, path, "pools: {a: , b: }\nnodes: {n: {cpu: 2, taints: {x: y}}}")
    manager.move_nodes(["n"], to="a")
    for attributes, pool in (("", "a"), ("pool: b", "b"), ('pool: ""', "")):
        text = f"nodes: {{n: {{cpu: 2, attributes: {{{attributes}}}}}}}"
        assert apply_text(manager, path, text) == ["update nodes.n"]
        assert apply_text(manager, path, text) == []
        (node,) = manager.run(fleet.list_nodes()).nodes
        assert (node.capacity, node.taints) == ({"cpu": 2000, "memory": 1024}, {})
        assert node.attributes.get("pool", "") == pool


def test_a_window_that_is_over_is_skipped(manager, path, caplog):
    text = "reservations: {old: {resources: {cpu: 1}, start_time: 2020-01-01, duration: 1h}}"
    assert apply_text(manager, path, text) == []
    assert "its window is over" in caplog.text


@pytest.mark.slow
def test_tenants_apply_their_own_files_with_equal_names(path):
    text = "quotas: {T_a: {parent: T, cpu: 2, max_cpu_per_agent: 1}}\n"
    text += "reservations: {nightly: {agent_type: T_a, resources: {cpu: 1}, earliest: true, duration: 1h}}"

    async def scenario(harness):
        await harness.add_node("n")
        for name in ("risk", "trading"):
            await harness.add_quota(name)
            await harness.bind(name, "agent", quota=name)
            tenant, own = (
                await harness.as_principal(name, "quota-admin", quota=name),
                text.replace("T", name),
            )
            with pytest.raises(Forbidden, match="nothing was changed"):
                await apply_as(tenant, path, own + "\nnodes: {mine: {cpu: 1}}")
            assert len(await apply_as(tenant, path, own)) == 2
            assert await apply_as(tenant, path, own) == []
            draw = await tenant.allocator.allocate(auth.request(f"{name}_a", reservation="nightly"))
            assert draw.granted.allocations[0].reservation_id
        warnings = []
        export = to_yaml(await export_setup(tenant, warnings.append))
        assert "risk" not in export
        assert await apply_as(tenant, path, export) == []
        assert warnings[0].startswith("left out roles, bindings")
        assert list((await export_setup(harness.admin, warnings.append))["reservations"]) == [
            "risk_a/nightly",
            "trading_a/nightly",
        ]

    auth.run(scenario)


def test_a_tenant_prunes_only_what_it_manages(path):
    async def scenario(harness):
        await apply_as(
            harness.admin,
            path,
            "nodes: {n: {cpu: 8}}\nquotas: {risk: , kid: {parent: risk}, leaf: {parent: kid}}\n"
            "reservations: {given: {agent_type: risk, resources: {cpu: 1}, standing: true}}\n"
            "rate_limits: {llm: {requests: 9/min, quotas: {risk: {concurrency: 2}, kid: {concurrency: 1}}}}",
        )
        await harness.bind("ann", "agent", quota="risk")
        tenant, done = await harness.as_principal("ann", "quota-admin", quota="risk"), []
        path.write_text("quotas:\nrate_limits:\nreservations:")
        plan = Plan(load_config(path, {}, embedded=True), prune=True)
        await plan.compare(tenant)
        await plan.check_allowed(tenant)
        assert [each.code for each in await plan.apply(tenant, done.append)] == ["WRONG_OWNER"]
        assert {each.name for each in done} == {"llm for quota kid", "kid", "leaf"}

    auth.run(scenario)


@pytest.mark.slow
def test_the_examples_of_the_guide_apply(manager, path):
    text = (Path(__file__).parents[3] / "examples/every_section.yaml").read_text(encoding="utf-8")
    assert "create reservations.audit/nightly" in apply_text(manager, path, text)
    assert apply_text(manager, path, text) == []


def test_denials_are_applied_once_and_never_pruned(manager, path):
    text = "former_principals: [bob]\nrevoked_certificates: [{serial: '0A:B1'}]"
    created = ["create revoked_certificates.ab1", "create former_principals.bob"]
    assert apply_text(manager, path, text) == created
    assert apply_text(manager, path, text) == []
    other = text.replace("bob", "eve")
    assert apply_text(manager, path, other, prune=True) == ["create former_principals.eve"]


@pytest.mark.slow
def test_a_tenant_is_warned_about_its_own_budgets_without_a_denial(path):
    async def plan_notes(client, text):
        path.write_text(text)
        plan = Plan(load_config(path, {}, embedded=True), prune=True)
        await plan.compare(client)
        await plan.check_budgets(client)
        return plan.notes

    async def ask_about(client, agent_type):
        question = access_pb2.CanIRequest(
            permission="allocate", quota=agent_type, with_budget_warnings=True
        )
        return list((await client.access.can_i(question)).budget_warnings)

    async def scenario(harness):
        budget = "budgets: {cost: 100/30d}"
        fleet = "nodes: {n: {cpu: 8, attributes: {class: %s}}}\n"
        await apply_as(
            harness.admin,
            path,
            fleet % "spot" + "prices: {rates: {'cpu:spot': 1, 'cpu:dear': 4}}\n"
            f"quotas: {{risk: , kid: {{parent: risk, {budget}}}, rival: {{{budget}}}}}",
        )
        for team in ("kid", "rival"):
            await harness.admin.allocator.allocate(
                auth.request(team, duration_ms=90 * auth.HOUR_MS)
            )
        tenant = await harness.as_principal("ann", "quota-admin", quota="risk")
        renamed = "quotas: {child: {parent: risk, budgets: {cost: 40/30d}}, kid: {parent: child}}"
        overcommitted, forgotten = await plan_notes(tenant, renamed)
        assert "cost=40/30d of quota child" in overcommitted
        assert "quota adjust child" in forgotten
        assert await plan_notes(tenant, "prices: {rates: {'cpu:spot': 9}}") == []
        assert (
            await ask_about(await harness.as_principal("bot", "agent", quota="rivl"), "rivl") == []
        )
        assert "is rival" in (await ask_about(harness.admin, "rivl"))[0]
        role = access_pb2.Role(name="racker", permissions=["register-nodes", "manage-nodes"])
        await harness.admin.access.set_role(access_pb2.SetRoleRequest(role=role))
        machine = await harness.as_principal("machine", "racker")
        response = await machine.fleet.register_node(
            fleet_pb2.RegisterNodeRequest(
                node_id="n", capacity={"cpu": 8_000}, attributes={"class": "dear"}, static=True
            )
        )
        assert response.budget_warnings == ["this change overcommits a budget that you may not see"]

    auth.run(scenario)

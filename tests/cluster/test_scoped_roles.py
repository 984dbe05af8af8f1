"""The CLI and both managers do everything that a scoped role allows, and reveal no other tenant."""

import asyncio
import inspect
import re
import shlex
import sys
from contextlib import contextmanager

import pytest
from typer.testing import CliRunner

from raftalloc import ResourceManager, ResourceRequest, SyncResourceManager, Terms
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.core.model.cluster import access
from raftalloc.errors import Forbidden
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

OTHER = "trading"
SET_UP = f"""
    quota set org cpu=64
    quota set risk --parent org --nominal cpu=8
    quota set {OTHER} --parent org
    quota update risk --budget cpu=1000h/month
    pool create gpu
    node register box cpu=32 --attribute pool=gpu --attribute hostname=box
    node register spare cpu=32 --attribute pool=cpu
    limit set llm requests=100/s
    price set cpu=1
    submit cpu=1 --agent {OTHER}_1 --pool cpu --duration 1h
"""
QUOTA_FILE = '[quotas.filed]\nparent = "risk"\nnominal = {cpu = 2}\nagent_limits = {cpu = 1}\n'
SET_UP_FILE = """
quotas:
  etl: {parent: risk, nominal: {cpu: 2}, workflow_budgets: {cost: 5}}
rate_limits:
  llm:
    quotas: {etl: {concurrency: 3}}
reservations:
  nightly: {agent_type: etl, resources: {cpu: 1}, cron: 0 2 * * *, duration: 1h}
"""
OWN = "--agent risk_1 --pool gpu"
# By permission and kind of scope. A line that starts with `!` must be forbidden.
LINES = {
    (access.VIEW, "quota pool"): f"""
        status
        allocation list
        queue show
        queue list
        quota list
        quota tree
        quota rule list
        limit list
        limit show llm
        reservation list
        price list
        node list
        node show box
        pool list
        pool show gpu
        top --once
        usage
        usage report
        analyze trends
        analyze efficiency
        analyze bottlenecks
        analyze forecast
        analyze cost
        events read
        events history
        events timeline --agent risk_1
        explain cpu=1 {OWN}
        what-if 'submit cpu=1 {OWN}'
        ! audit log
    """,
    (access.VIEW, "quota"): """
        quota show risk
        usage risk
        quota diff quotas.toml
        limit explain llm --agent risk_1
    """,
    (access.ALLOCATE, "quota pool"): f"""
        submit cpu=1 {OWN} --duration 1s
        run cpu=1 {OWN} --hostname box -- {shlex.quote(sys.executable)} -c pass
        quota delegate cpu=1h --agent risk_1
        reservation create w cpu=1 {OWN} --on-trigger go --duration 1s
        ! submit cpu=1 --agent {OTHER}_1
    """,
    (access.RESERVE, "quota"): "reservation trigger go",
    (access.MANAGE_QUOTAS, "quota"): """
        quota set kid cpu=2 --parent risk
        quota update kid --nominal cpu=2 --grace 1m --budget cost=5/day --workflow-budget cost=1
        quota rule add kid busy 'waits>5m: nominal+20%'
        quota rule remove kid busy
        ! quota update kid --nominal cpu=100
        ! quota update risk cpu=100
        limit set llm --quota kid requests=5/s
        limit delete llm --quota kid
        quota apply quotas.toml --yes
        quota delete kid
        quota delete filed
    """,
    (access.REGISTER_NODES, "pool"): """
        node register extra memory=1 --attribute pool=gpu
        node heartbeat extra
        ! node register spare cpu=1
    """,
    (access.MANAGE_NODES, "pool"): """
        node cordon extra
        node uncordon extra
        node drain extra
        node remove extra
        rebalance
    """,
}


class User:
    def __init__(self, cluster, token=None):
        self.cluster, self.token = cluster, token

    def cli(self, line):
        own, dashes, command = line.removeprefix("!").partition(" -- ")
        tls, words = (
            self.cluster.tls,
            shlex.split(f"{own} --timeout {WAIT_TIMEOUT_S}{dashes}{command}"),
        )
        environment = {
            "RAFTALLOC_ENDPOINTS": ",".join(self.cluster.endpoints),
            "RAFTALLOC_TLS_CA": tls.ca,
            "RAFTALLOC_TLS_CERTIFICATE": tls.certificate,
            "RAFTALLOC_TLS_KEY": tls.key,
            "RAFTALLOC_TOKEN": self.token,
            "COLUMNS": "200",
        }
        result = CliRunner().invoke(app, words, env=environment, catch_exceptions=False)
        assert result.exit_code == (5 if line.startswith("!") else 0), (line, result.output)
        return result.stdout

    def script(self, text):
        return "".join(self.cli(line.strip()) for line in text.strip().splitlines())

    def bound(self, role, scope):
        name, option = f"{role}-{scope}", {"quota": "--scope risk", "pool": "--pool gpu"}[scope]
        self.cli(f"auth bind {name} --role {role} {option}")
        return User(self.cluster, self.cli(f"auth token create {name}").strip())

    @contextmanager
    def manager(self, kind):
        """Yield a manager, and a function that waits for the result of one of its calls."""
        options = {"tls": self.cluster.tls, "token": self.token, "timeout": WAIT_TIMEOUT_S}
        with asyncio.Runner() as runner:

            def done(result):
                return runner.run(result) if inspect.isawaitable(result) else result

            manager = kind(endpoints=self.cluster.endpoints, **options)
            try:
                done(manager.initialize())
                yield manager, done
            finally:
                done(manager.close())


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    cluster = LocalCluster.create(tmp_path_factory.mktemp("roles"), replicas=1, any_ports=True)

    async def start():
        cluster.start()
        await cluster.wait_responsive()
        await cluster.wait_leader()
        await cluster.close()

    try:
        asyncio.run(start())
        User(cluster).script(SET_UP)
        yield User(cluster)
    finally:
        asyncio.run(cluster.stop())


@pytest.fixture(autouse=True)
def quota_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "quotas.toml").write_text(QUOTA_FILE)


def allowed(table, role, scope):
    return [
        value
        for (permission, scopes), value in table.items()
        if permission in access.BUILT_IN_ROLES[role] and scope in scopes.split()
    ]


@pytest.mark.parametrize("scope", ["quota", "pool"])
@pytest.mark.parametrize("role", access.BUILT_IN_ROLES)
def test_cli(admin, role, scope):
    user = admin.bound(role, scope)
    assert role in user.cli("auth whoami")
    for script in allowed(LINES, role, scope):
        assert OTHER not in user.script(script)


def test_applied_quota_file_has_no_diff(admin):
    lead = admin.bound("quota-admin", "quota")
    lead.cli("quota apply quotas.toml --yes")
    assert "no changes" in lead.cli("quota diff quotas.toml")
    assert "nominal from parent" in lead.cli("quota show filed")
    lead.cli("quota delete filed")


def test_exported_quotas_apply_under_a_parent_that_the_caller_cannot_see(admin, tmp_path):
    lead = admin.bound("quota-admin", "quota")
    exported = lead.cli("export config")
    (tmp_path / "exported.yaml").write_text(exported)
    assert "no changes" in lead.cli("diff exported.yaml")
    lead.cli("apply exported.yaml --yes")
    assert lead.cli("export config") == exported


def test_quota_file_cannot_change_the_callers_grace_period_by_minutes(admin, tmp_path):
    admin.cli("quota update risk --grace 25h")
    lead = admin.bound("quota-admin", "quota")
    edited = re.sub("grace_period: .*", "grace_period: 1530m", lead.cli("export config"))
    (tmp_path / "edited.yaml").write_text(edited)
    lead.cli("! apply edited.yaml --yes")


def test_quota_file_cannot_raise_the_callers_own_quota(admin, tmp_path):
    (tmp_path / "raised.yaml").write_text("quotas: {risk: {parent: org, nominal: {cpu: 9}}}")
    admin.bound("quota-admin", "quota").cli("! apply raised.yaml --yes")


def test_scoped_administrator_applies_and_exports_its_set_up(admin, tmp_path):
    lead, path = admin.bound("admin", "quota"), tmp_path / "setup.yaml"
    path.write_text(SET_UP_FILE)
    lead.cli("apply --all setup.yaml --yes")
    assert "no changes" in lead.cli("diff --all setup.yaml")
    path.write_text(SET_UP_FILE.replace("cpu: 2", "cpu: 100"))
    lead.cli("! apply --all setup.yaml --yes")
    before, exported = admin.cli("export config"), lead.cli("export config")
    assert "nightly" in exported
    assert OTHER not in exported
    path.write_text(exported)
    assert "no changes" in lead.cli("apply --all setup.yaml --yes --prune")
    assert admin.cli("export config") == before


def own_request():
    return ResourceRequest(agent_id="risk_1", resources={"cpu": 1}, terms=Terms(pool="gpu"))


def read(manager, done):
    methods = """
        get_queue get_quota_tree get_prices get_utilization_metrics get_allocation_history list_pools
        list_rate_limits usage_report analyze_trends analyze_efficiency analyze_bottlenecks
        analyze_forecast analyze_cost
    """
    for name in methods.split():
        assert OTHER not in repr(done(getattr(manager, name)())), name
    assert done(manager.get_timeline(agent_id=f"{OTHER}_1")) == []
    done(manager.explain(own_request()))
    done(manager.what_if(own_request()))


def allocate(manager, done):
    for allocation in (
        done(manager.allocate_resources(own_request())),
        *done(manager.allocate_many([own_request()] * 9)),
    ):
        assert allocation.granted_at
        done(allocation.release())
    done(manager.return_budget(done(manager.delegate_budget("risk_1", {"cpu": "1h"}))))
    booked = manager.reserve_resources(
        "w", "earliest", "1h", {"cpu": 1}, agent_type="risk", pool="gpu"
    )
    done(done(booked).cancel())
    scopes = (
        lambda: manager.acquire({"cpu": 1}, agent_id="risk_1", pool="gpu"),
        lambda: manager.rate_limiter("llm", agent_id="risk_1").acquire(),
    )
    for scope in scopes:
        done(enter_async(scope) if isinstance(manager, ResourceManager) else enter(scope))


def enter(scope):
    with scope() as held:
        assert held is not None


async def enter_async(scope):
    async with scope() as held:
        assert held is not None


def terminate(manager, done):
    allocation = done(manager.allocate_resources(own_request()))
    done(manager.terminate(allocation.id, reason="stuck"))


def manage_quotas(manager, done):
    name = f"{done(manager.who_am_i()).principal}-{type(manager).__name__}"
    assert done(manager.set_quota(name, {"cpu": 2}, parent="risk")).parent == "risk"
    done(manager.update_quota(name, nominal={"cpu": 0.1}))
    done(manager.set_quota_rule(name, "busy", "waits>5m: nominal+20%"))
    done(manager.remove_quota_rule(name, "busy"))
    done(manager.set_rate_limit("llm", requests="5/s", quota=name))
    done(manager.delete_rate_limit("llm", quota=name))
    with pytest.raises(Forbidden):
        done(manager.update_quota(name, nominal={"cpu": 100}))


def register_nodes(manager, done):
    name = done(manager.who_am_i()).principal
    done(manager.register_node(name, {"memory": 1}, attributes={"pool": "gpu"}))
    done(manager.start_resource_tracking(node_id=f"{name}-host", attributes={"pool": "gpu"}))
    done(manager.stop_resource_tracking())
    with pytest.raises(Forbidden):
        done(manager.register_node("spare", {"cpu": 1}))


STEPS = {
    (access.VIEW, "quota pool"): read,
    (access.ALLOCATE, "quota pool"): allocate,
    (access.TERMINATE, "quota pool"): terminate,
    (access.MANAGE_QUOTAS, "quota"): manage_quotas,
    (access.REGISTER_NODES, "pool"): register_nodes,
}


@pytest.mark.parametrize("kind", [ResourceManager, SyncResourceManager])
@pytest.mark.parametrize("scope", ["quota", "pool"])
@pytest.mark.parametrize("role", access.BUILT_IN_ROLES)
def test_manager(admin, role, scope, kind):
    with admin.bound(role, scope).manager(kind) as (manager, done):
        assert done(manager.who_am_i()).principal == f"{role}-{scope}"
        for step in allowed(STEPS, role, scope):
            step(manager, done)

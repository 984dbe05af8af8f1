"""Quotas, policies, nodes and providers in a configuration file, and their effect."""

import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftalloc import Client, ConfigError, Priority, ResourceManager, ResourceRequest
from raftalloc.api.v1 import fleet_pb2
from raftalloc.cli.commands.quota.file import build_request, check_references
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.config import load_config, load_connection
from raftalloc.config.quotas import load_quota_file
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.runtime.system import SystemClock
from raftalloc.server.embedded import LocalTransport
from raftalloc.server.wiring.bootstrap import initial_commands
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.replica import open_replica

FLEET = """
nodes:
  box: {cpu: 40, memory: 100Gi, gpu: 2, gpu_model: T4, attributes: {cuda: 12.10}}
providers:
  llm: {api_quota: 900}
"""
LIMITS = """
limits:
  global: {max_cpu_per_agent: 20, max_memory_per_agent: 30, max_concurrent_allocations: 2}
  agent_types:
    audit: {cpu: 6, memory: 10, gpu: 1, api_quota: 50}
"""
POLICIES = """
policies:
  scheduling: {algorithm: FairShare, preemption_enabled: yes, backfill_enabled: true}
  quotas: {enforcement: strict, burst_allowance: 1.5, grace_period: 120}
  throttling: {enabled: true, cpu_threshold: 70%, memory_threshold: 75, api_rate_limit: 900}
"""


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(text, name="main.yaml"):
    Path(name).write_text(text)
    return name


def split_files():
    write(LIMITS, "limits.yaml")
    write(POLICIES, "policies.yaml")
    return write("include: [limits.yaml, policies.yaml]" + FLEET)


async def code(manager, agent, priority=Priority.HIGH, **resources):
    request = ResourceRequest(agent_id=agent, resources=resources, priority=priority)
    allocation = await manager.allocate_resources(request)
    return "GRANTED" if allocation.success else allocation.refusal.code


async def request_rates(manager):
    statuses = (await manager.client.throttle.list_limits()).limits
    return {each.limit.name: [rate.amount for rate in each.limit.rates] for each in statuses}


async def check_every_key(manager):
    queue = await manager.get_queue()
    assert (queue.order, queue.preemption, queue.reclaim) == ("fair_share", "lower_priority", "own")
    assert (queue.backfill, queue.cpu_threshold, queue.memory_threshold) == ("conservative", 70, 75)
    for excess in ({"cpu": 7}, {"memory": 11}, {"gpu": 2}, {"api_quota": 51}):
        assert await code(manager, "audit_agent", **excess) == "QUOTA_EXCEEDED"
    for excess in ({"cpu": 21}, {"memory": 31}):
        assert await code(manager, "other", **excess) == "QUOTA_EXCEEDED"
    codes = [await code(manager, "other", cpu=1, api_quota=1) for _ in range(3)]
    assert codes == ["GRANTED", "GRANTED", "QUOTA_EXCEEDED"]
    await manager.set_quota("later", {"cpu": 6})
    for agent in ("audit_1", "later_1"):
        assert await code(manager, agent, Priority.CRITICAL, cpu=10) == "QUOTA_EXCEEDED"
        assert await code(manager, agent, Priority.CRITICAL, cpu=9) == "GRANTED"
    lowered = await manager.update_quota("audit", {"cpu": 1})
    now = (await manager.get_utilization_metrics()).at
    assert 100 < (lowered.overrun_at - now).total_seconds() < 121
    await manager.register_node("search", {"api_quota.web": 5_000}, provider=True)
    assert await request_rates(manager) == {"llm": [900], "web": [900]}


def test_every_key_takes_effect_embedded(run):
    async def scenario():
        async with ResourceManager(split_files()) as manager:
            await check_every_key(manager)

    run(scenario())


@pytest.mark.slow
@pytest.mark.cluster
def test_every_key_takes_effect_on_a_cluster(run, monkeypatch):
    async def scenario():
        async with ResourceManager("local/group.toml") as manager:
            await check_every_key(manager)

    def cli(line):
        result = CliRunner().invoke(app, line.split())
        assert result.exit_code == 0, result.output
        return result.output

    started = cli(f"up --detach --replicas 1 --any-ports --config {split_files()}")
    try:
        assert "apply --all" not in started
        run(scenario())
        command = [sys.executable, "-X", "importtime", "-m", "raftalloc.cli.main", "quota", "list"]
        imports = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
        # Typer may import pydantic for its own use, so check for the schema.
        assert "raftalloc.config.schema" not in imports
        cli("admin apply-config limits.yaml")
        assert "apply --all -f main.yaml" in cli("up --detach --config main.yaml")
        cli("quota set audit gpu=none memory=12")
        assert "api_quota" in cli("quota set audit memory=1")
    finally:
        cli("down")


@pytest.mark.slow
def test_embedded_replica_applies_an_edited_file(run):
    async def scenario():
        async with ResourceManager(split_files()) as manager:
            await manager.set_queue(min_run=7)
            await manager.set_rate_limit("llm", requests="1/min", tokens="77/min")
        edited = POLICIES.replace("true", "false").replace("yes", "no").replace("strict", "soft")
        write(edited, "policies.yaml")
        async with ResourceManager("main.yaml") as manager:
            queue = await manager.get_queue()
            assert (queue.backfill, queue.preemption, queue.cpu_threshold) == ("none", "none", 0)
            assert queue.min_run == 7
            assert await request_rates(manager) == {"llm": [77]}
            assert await code(manager, "audit_1", cpu=20) == "GRANTED"
            async with ResourceManager(write(edited + "queue: {grace_ms: 5}")) as second:
                assert (await second.get_queue()).grace == 0.005
            with pytest.raises(ConfigError, match="close the earlier manager"):
                await ResourceManager(write(POLICIES)).initialize()

    run(scenario())


def test_new_leader_does_not_restore_a_removed_node(run, tmp_path):
    settings = {"tls": {"mode": "off"}, "storage": {"event_store": "inline"}}
    include = tmp_path / write(FLEET)
    config = LocalCluster.create(tmp_path, replicas=1, settings=settings, include=include).config

    @asynccontextmanager
    async def leader():
        clock = SystemClock()
        ports = system_ports(clock=clock, net=LocalNetwork(clock))
        replica = await open_replica(
            config, "n1", ports=ports, directory=str(tmp_path / "data"), on_fatal=print
        )
        try:
            await replica.wait_until_leader()
            async with Client(transport=LocalTransport(replica.dispatcher)) as client:
                yield client.fleet
        finally:
            await replica.close()

    async def scenario():
        async with leader() as fleet:
            await fleet.remove_node(fleet_pb2.RemoveNodeRequest(node_id="llm"))
        async with leader() as fleet:
            (node,) = (await fleet.list_nodes()).nodes
            assert (node.node_id, node.attributes) == ("box", {"cuda": "12.10"})

    run(scenario())


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("Policies:", ":1: Policies: unknown key; did you mean policies?"),
        ("policies:\n throttling:\n  enabld: true", ":3: policies.throttling.enabld: unknown key"),
        ("policies:\n throttling:\n  cpu_threshold: 0.8", ":3: policies.throttling.cpu_threshold"),
        ("policies:\n throttling:\n  cpu_threshold: true", ":3: policies.throttling.cpu_threshold"),
        ("policies:\n throttling:\n  api_rate_limit: lots", ":3: policies.throttling.api_rate"),
        ("policies:\n quotas:\n  burst_allowance: 0.5", ":3: policies.quotas.burst_allowance"),
        ("queue: {order: fifo}\npolicies: {scheduling: {algorithm: priority}}", "contradicts"),
        ("limits:\n teams:\n  a:\n   memroy: 1", "did you mean memory?"),
        ("limits:\n teams:\n  a:\n   cpu: 1\n   CPU: 2", ":5: limits.teams.a.CPU: sets limits.cpu"),
        ("nodes:\n a:\n  cpus: 1", ":3: nodes.a.cpus: cpus is not a valid resource kind"),
        ("nodes:\n a:\n  api_quota: 1", ":3: nodes.a.api_quota: is a provider resource"),
        ("nodes:\n a:\n  gpu: 0.5", ":3: nodes.a.gpu: must be the number of GPUs"),
        ("nodes:\n a:", ":2: nodes.a: is empty"),
        ("nodes: [a]", ":1: nodes: is not a table"),
        ("include: part.yaml", "more than 16 files"),
    ],
)
def test_error_names_the_included_file_and_line(text, message):
    write(text, "part.yaml")
    with pytest.raises(ConfigError, match=r"^part\.yaml:") as caught:
        initial_commands(load_config(write("include: part.yaml"), {}, embedded=True))
    assert message in str(caught.value)


@pytest.mark.parametrize(
    "text",
    [
        '[quotas.a]\nlimits = {memory = "2Gi", disk.ssd = 5}\nenforcement = "SOFT"',
        '[quotas.a]\nMemory = 2\ndisk.SSD = 5\nEnforcement = "soft"',
        '[limits.teams.a]\nmemory = 2\nmax_disk.ssd = 5\nenforcement = "soft"',
        "limits: {teams: {a: {memory: 2, disk.ssd: 5}}}\npolicies: {quotas: {enforcement: soft}}",
    ],
)
def test_spellings_of_a_quota_are_equivalent(text):
    (node,) = build_request(load_quota_file(Path(write(text, "quotas")))).nodes
    assert (node.limits, node.allowance.soft) == ({"memory": 2048, "disk.ssd": 5120}, True)


@pytest.mark.parametrize("rate", ["2000", "2,000", "2k", "2000.0", "2000 per minute"])
def test_spellings_of_throttling_are_equivalent(rate):
    text = f"policies:\n throttling:\n  cpu_threshold: 80 %\n  api_rate_limit: {rate}"
    config = load_config(write(text), {}, embedded=True)
    assert (config.api_rate_limit, config.queue.cpu_threshold) == ("2000/min", 80)


def test_unknown_parent_is_reported_with_its_line():
    file = load_quota_file(Path(write('[quotas.team]\n[quotas.a]\nparent = "taem"', "q.toml")))
    with pytest.raises(ConfigError, match=r"q.toml:3: quotas.a.parent: .* did you mean team\?"):
        check_references(file, {})


@pytest.mark.slow
def test_clients_do_not_import_the_schema(tmp_path):
    config = LocalCluster.create(tmp_path).config
    assert load_connection(config.path) == config
    script = f"""
import sys, resource_manager, raftalloc.cli.main, raftalloc.cli.commands.quota.main
raftalloc.config.load_connection({config.path!r})
raftalloc.config.embedded_config("data", {{}})
print(sorted(sys.modules.keys() & {{"pydantic", "yaml"}}))
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "[]\n"

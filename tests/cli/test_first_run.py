"""A new user's first commands, against an embedded replica."""

import contextlib
import csv
import io
import json
import os
from datetime import datetime
from pathlib import Path

import pytest

from raftalloc.cli import output
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.output import Exit
from raftalloc.config import find_client_tls
from raftalloc.config.discovery import find_cluster


@pytest.mark.slow
def test_empty_cluster_suggests_a_registration(cli):
    for demand, problem, remedy in (
        ("cpu=1", "no node with cpu is registered", "raftalloc node register"),
        ("gpu=1", "no node with a GPU is registered", "--gpu"),
        ("api_quota=5", "no provider of api_quota is registered", "--provider"),
    ):
        error = cli(f"submit {demand}", Exit.FAILURE).stderr
        assert problem in error
        assert remedy in error
    assert "add --provider" in cli("node register llm api_quota=5", Exit.FAILURE).stderr


@pytest.mark.slow
def test_names_are_printed_as_typed(cli):
    cli("node register box cpu=4")
    agent, workflow = "job:fire:1", "[b]a:x:b\\"
    for line in (
        f"submit cpu=1 -a {agent} -w '{workflow}'",
        "events read",
        f"events history -a {agent}",
    ):
        assert {agent, workflow} <= set(cli(line).stdout.split())
    assert ":fire:" in cli("node show :fire:", Exit.FAILURE).stderr


def test_events_name_enums_and_mark_automatic_quotas(cli):
    cli("node register box cpu=4")
    cli("quota set batch cpu=2")
    cli("submit cpu=1 --priority high")
    cli("cordon box")
    events = map(json.loads, cli("events read --json").stdout.splitlines())
    details = {event["type"]: event["detail"] for event in events}
    assert (details["Granted"]["priority"], details["Granted"]["priority_name"]) == (3, "HIGH")
    assert details["NodeStateChanged"]["state_name"] == "CORDONED"
    *_, explicit, implicit = cli("events read --type QuotaSet").stdout.splitlines()
    assert "automatically" in implicit
    assert "automatically" not in explicit


@pytest.mark.slow
def test_mistyped_names_get_suggestions(cli):
    cli("node register worker-1 cpu=4")
    cli("quota set research cpu=2")
    for line, hint in (
        ("node show wroker-1", '"worker-1"?'),
        ("node cordon WORKER-1", '"worker-1"?'),
        ("quota show reserch", '"research"?'),
        ("quota delete reserch", '"research"?'),
        ("quota set lab cpu=1 --parent reserch", '"research"?'),
        ("usage reserch", '"research"?'),
        ("usage reprot", "`usage report`?"),
    ):
        assert hint in cli(line, Exit.FAILURE).stderr
    assert "did you mean" not in cli("node show zzz", Exit.FAILURE).stderr


@pytest.mark.slow
def test_kubectl_style_commands_work(cli):
    cli("node register box cpu=4")
    for line in ("get nodes -o json", "-ojson node status", "node ls -o=json", "--json get nodes"):
        assert json.loads(cli(line).stdout)["nodes"][0]["node_id"] == "box"
    assert "use json" in cli("get nodes -o xml", Exit.USAGE).stderr
    Path("q.toml").write_text("[quotas.batch]\nlimits = { cpu = 2 }\n")
    cli("quota apply -f q.toml --yes")
    assert "batch" in cli("get quotas").stdout
    assert cli("version").stdout.startswith("raftalloc ")
    assert "--deadline" in cli("help drain").stdout


def test_dry_run_allocates_nothing(cli):
    cli("node register box cpu=4")
    assert "would be placed on box" in cli("submit cpu=4 --dry-run").stdout
    cli("submit cpu=5 --dry-run", Exit.FAILURE)
    assert json.loads(cli("alloc list --json").stdout)["allocations"] == []


@pytest.mark.slow
def test_time_before_the_cluster_existed_is_explained(cli):
    assert "did not exist yet" in cli("at utilization --time -10m").stderr
    cli("node register box cpu=4")
    registered = json.loads(cli("events read --type NodeRegistered --json").stdout)
    assert cli(f"at nodes --time '{output.format_time(registered['at_ms'])}'").stderr == ""


@pytest.mark.slow
def test_reports_have_costs_and_a_period(cli):
    cli("node register box cpu=4")
    cli("submit cpu=4")
    Path("rates.toml").write_text("[rates]\ncpu = 1000\n")
    assert "Period: 20" in cli("usage report").stdout
    rows = list(csv.DictReader(io.StringIO(cli("usage report --csv --rates rates.toml").stdout)))
    assert {(row["kind"], bool(row["cost"])) for row in rows} == {("cpu", False), ("cost", True)}
    for row in rows:
        assert datetime.fromisoformat(row["from"]) < datetime.fromisoformat(row["to"])


def test_subdirectory_finds_only_the_users_own_cluster(tmp_path, monkeypatch):
    cluster = LocalCluster.create(tmp_path / "local", replicas=1, any_ports=True)
    cluster._write_run_file()
    (tmp_path / "src/app").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "src/app")
    assert find_cluster().endpoints == tuple(cluster.endpoints)
    assert find_client_tls(cluster.endpoints, {}) == cluster.tls
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert find_cluster() is None


@pytest.mark.slow
@pytest.mark.cluster
def test_host_name_addresses_use_the_local_certificates(tmp_path, monkeypatch, raftalloc):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    config = Path(LocalCluster.create(tmp_path / "local", replicas=1, any_ports=True).config.path)
    config.write_text(config.read_text().replace("127.0.0.1", "localhost"))
    try:
        for line in (f"up --detach --config {config}", "node register n cpu=1"):
            result = raftalloc(*line.split())
            assert result.exit_code == Exit.OK, result.output
        with contextlib.chdir(tmp_path.parent):
            assert raftalloc("status", "--config", str(config)).exit_code == Exit.OK
            assert "cpu=0/1" in raftalloc("--config", str(config), "node", "list").stdout
    finally:
        raftalloc("down")


def test_agent_command_previews_its_registration(cli):
    node = json.loads(cli("agent --show --json -a zone=a --capacity disk=2").stdout)
    assert (node["capacity"]["disk"], node["attributes"]["zone"]) == (2048, "a")
    assert "--disk-path" in cli("agent --disk-path missing", Exit.USAGE).stderr


def test_policy_file_limits_registered_apis_and_warns_about_its_scope(cli):
    cli("node register llm --provider api_quota.new=900 api_quota.tuned=900")
    cli("limit set tuned requests=7/min")
    Path("p.yaml").write_text(
        "policies: {quotas: {burst_allowance: 1.5}, throttling: {api_rate_limit: 50}}"
    )
    warnings = cli("admin apply-config p.yaml").stderr
    assert "policies.quotas was applied only to the quotas in this file (0)" in warnings
    assert "providers registered later" in warnings
    assert "50/min" in cli("limit show new").stdout
    assert "7/min" in cli("limit show tuned").stdout
    Path("p.yaml").write_text("")
    assert "p.yaml has no queue settings" in cli("admin apply-config p.yaml").stderr


def test_full_node_names_its_holders(cli):
    cli("node register box cpu=2")
    cli("submit cpu=2 --agent forgotten")
    assert "forgotten (2, no lease)" in cli("submit cpu=1", Exit.FAILURE).stderr


@pytest.mark.slow
def test_ordinary_spellings_are_granted(cli):
    cli("node register box cpu=64 memory=64Gi --gpu L4:1 -a zone=eu -a speed=2.55")
    cli("node register llm --provider api_quota.openai=900")
    for words, resources in (
        ("CPU=500m,memory=512Mi", {"cpu": 500, "memory": 512}),
        ("memory=0.1 gpu=0 --duration 01:30:00 --timeout 5s", {"memory": 102}),
        ("api_quota.OpenAI=600/hour --duration PT1H", {"api_quota.openai": 10_000}),
        ("gpu=1 --gpu-model l4 --policy best-fit", {"gpu": 1000}),
        ("cpu=1 -c zone==eu -c 'zone in (eu,us)' -c 'speed>2.5'", {"cpu": 1000}),
    ):
        (granted,) = json.loads(cli(f"submit {words} --json").stdout)["granted"]["allocations"]
        assert {kind: int(amount) for kind, amount in granted["resources"].items()} == resources
    assert len(cli("events read --type granted").stdout.splitlines()) == 5
    for kind, meant in (("mem", "memory"), ("cpus", "cpu")):
        assert f"did you mean {meant}?" in cli(f"submit {kind}=4", Exit.USAGE).stderr


@pytest.mark.parametrize(
    ("clean", "variant"),
    [
        ('"90m"', '"1h30m"'),
        ("cpu = 0.25, memory = 2", 'cpu = "250m", memory = "2Gi"'),
        ('"disk.ssd"', "disk.ssd"),
        ("[quotas", "\ufeff[quotas"),
    ],
)
def test_variant_of_a_quota_file_changes_nothing(cli, clean, variant):
    text = '[quotas.a]\ngrace_period = "90m"\nlimits = {cpu = 0.25, memory = 2, "disk.ssd" = 9}\n'
    Path("q.toml").write_text(text)
    cli("quota apply q.toml --yes")
    Path("q.toml").write_text(text.replace(clean, variant), encoding="utf-8")
    assert "no changes" in cli("quota diff q.toml").stdout


@pytest.mark.slow
def test_variants_of_a_rates_file_cost_the_same(cli):
    cli("node register box cpu=4 disk.ssd=9 -a class=big")
    cli("submit cpu=4 disk.ssd=9")
    cli("submit cpu=1", Exit.FAILURE)
    rejected = json.loads(cli("events read --type Refused --json").stdout)
    report = f"usage report --by agent-type --since '24h ago' --until {rejected['at_ms']} --json"
    clean = '[rates]\ncpu = {big = 100000}\n"disk.ssd" = 300000\n'
    costs = []
    for text in (clean, clean.replace('"', ""), clean.upper(), "\ufeff" + clean):
        Path("rates.toml").write_text(text, encoding="utf-8")
        result = cli(f"{report} --rates rates.toml")
        assert not result.stderr
        costs.append(json.loads(result.stdout)["costs"])
    assert costs[0]
    assert costs == [costs[0]] * 4

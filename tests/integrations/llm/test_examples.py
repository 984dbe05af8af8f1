"""The examples run as shipped, and the framework recipes as a scoped tenant of a real server."""

import asyncio
import os
import re
import runpy
import subprocess
import sys
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from raftalloc import SyncResourceManager, TokenUsage
from raftalloc.cli.local_cluster import LocalCluster
from tests.integrations.llm.support import eventually
from tools.support.mock_provider.account import price_table
from tools.support.mock_provider.server import REPLY
from tools.support.mock_provider.tool_calls import ToolCallingProvider
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
EXAMPLES = Path(__file__).parents[3] / "examples"
ON_LOOPBACK = Path(__file__).with_name("run_recipe.py")


def run_example(name, directory):
    command = [sys.executable, "-W", "error", EXAMPLES / name]
    return subprocess.check_output(command, cwd=directory, text=True)


def test_the_rate_limit_example_avoids_429s(tmp_path):
    output = run_example("llm_rate_limit.py", tmp_path)
    unlimited, limited = re.findall(r"(\d+) succeeded, (\d+) got HTTP 429", output)
    assert int(unlimited[1]) > 0
    assert limited == ("60", "0")


def test_the_budget_example_stops_only_the_looping_workflow(tmp_path):
    output = run_example("workflow_budget.py", tmp_path)
    assert re.search("runaway: stopped.*BUDGET_EXCEEDED.*report: finished", output, re.DOTALL)
    rows = re.findall(r"^(\w+) +([\d.]+) +([\d.]+) +[\d.]+$", output, re.MULTILINE)
    compute, tokens = ({row[0]: float(row[column]) for row in rows} for column in (1, 2))
    assert min(compute["runaway"], compute["report"], tokens["report"]) > 0
    assert 4 < tokens["runaway"] <= 5
    bill = float(re.search(r"provider's bill: ([\d.]+)", output)[1])
    assert sum(tokens.values()) == pytest.approx(bill, abs=0.001)


@pytest.fixture(scope="module")
def tenant(tmp_path_factory):
    """Yield an administrator's manager, and the environment of an agent of `research`."""
    cluster = LocalCluster.create(tmp_path_factory.mktemp("cluster"), replicas=1, any_ports=True)
    cluster.start()
    try:
        with SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as admin:
            for name in ("openai", "anthropic"):
                admin.set_rate_limit(name, requests="600/min", tokens="90000/min")
                admin.update_prices(token_rates={name: price_table()["mock"]})
            admin.set_quota("research", {}, workflow_budgets={"cost": 5})
            admin.bind_role("agents", "agent", quota="research")
            limiter = admin.rate_limiter("openai", agent_id="research_1", workflow_id="spent")
            limiter.acquire(tokens=1).settle(usage=TokenUsage(output=1_000_000))
            eventually(lambda: admin.analyze_cost().total > 5)
            environment = {
                "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
                "RAFTALLOC_TLS_DIRECTORY": str(Path(cluster.config.path).with_name("certs")),
                "RAFTALLOC_TOKEN": admin.issue_token("agents").secret,
            }
            yield admin, environment
    finally:
        asyncio.run(cluster.stop())


def run_recipe(framework, workflows, environment, openai, anthropic, directory):
    providers = {
        "OPENAI_BASE_URL": f"{openai.url}/v1",
        "OPENAI_API_KEY": "unused",
        "ANTHROPIC_BASE_URL": anthropic.url,
        "ANTHROPIC_API_KEY": "unused",
    }
    recipe = EXAMPLES / "frameworks" / f"with_{framework}.py"
    return subprocess.run(
        [sys.executable, ON_LOOPBACK, recipe, *workflows],
        env=os.environ | environment | providers,
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("framework", "calls"), [("langgraph", 4), ("pydantic_ai", 2), ("openai_agents", 2)]
)
def test_a_recipe_is_billed_exactly_and_stops_at_its_budget(
    framework, calls, tenant, provider, tmp_path
):
    admin, environment = tenant
    result = run_recipe(framework, [framework, "spent"], environment, provider, provider, tmp_path)
    assert (result.returncode, "BUDGET_EXCEEDED" in result.stderr) == (1, True), result.stderr
    assert REPLY in result.stdout
    assert provider.statuses == {200: calls}

    def cost():
        groups = admin.analyze_cost("workflow").groups
        return [(each.api, each.estimated) for each in groups if each.group == framework]

    eventually(cost, [(pytest.approx(float(provider.bill())), 0)])


@pytest.mark.cluster
@pytest.mark.heavy
def test_pydantic_ai_runs_its_tool_and_falls_back_during_a_pause(tenant, provider, tmp_path):
    def call_tool_and_fail(_question):
        primary.retry_after_s = 600
        return [("count_orders", {})]

    admin, environment = tenant
    admin.register_node("postgres", {"db_connections": 1}, provider=True)
    with ToolCallingProvider(call_tool_and_fail) as primary:
        result = run_recipe("pydantic_ai", ["paused"], environment, primary, provider, tmp_path)
    admin.resume_provider("openai")
    assert result.returncode == 0, result.stderr
    assert primary.statuses == {200: 1, 429: 1}
    assert provider.statuses == {200: 2}
    assert [each.workflow_id for each in admin.get_allocation_history(agent_id="research")] == [
        "paused"
    ]


def peak_use(log):
    """Return the most tools that used each resource at once, by the tools' own record."""
    by_worker = defaultdict(Counter)
    peaks = Counter()
    for event, worker, *resources in map(str.split, log.read_text().splitlines()):
        if event == "start":
            by_worker[worker].update(resources)
        elif event == "end":
            by_worker[worker].subtract(resources)
        else:
            assert by_worker.pop(worker)["gpu0"] == 1
        peaks |= sum(by_worker.values(), Counter())
    return peaks


@pytest.mark.cluster
@pytest.mark.heavy
def test_support_agent_shares_its_tools_and_is_billed_exactly(tmp_path, capsys):
    example = runpy.run_path(str(EXAMPLES / "support_agent/run.py"))
    example["WORKER"][1:] = [ON_LOOPBACK, example["WORKER"][1], "unused"]
    example["main"](tmp_path)
    output = capsys.readouterr().out
    assert re.findall(r"ticket-(\d) of \w+: (answered|interrupted)", output) == [
        ("2", "answered"),
        ("3", "answered"),
        ("4", "interrupted"),
        ("4", "answered"),
        ("5", "answered"),
    ]
    assert "ticket-5 of globex: answered by llama" in output
    assert peak_use(tmp_path / "tools.log") == {"gpu0": 1, "database": 2}
    ours, providers = map(float, re.findall(r"bill: +([\d.]+)", output))
    assert ours == providers > 0

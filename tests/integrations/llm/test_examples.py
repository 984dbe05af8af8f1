"""The examples run as shipped, and the framework recipes as a scoped tenant of a real server."""

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftalloc import SyncResourceManager, TokenUsage
from raftalloc.cli.local_cluster import LocalCluster
from tests.integrations.llm.support import eventually
from tools.support.mock_provider.account import price_table
from tools.support.mock_provider.server import REPLY
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
EXAMPLES = Path(__file__).parents[3] / "examples"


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


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("framework", "calls"), [("langgraph", 4), ("pydantic_ai", 4), ("openai_agents", 2)]
)
def test_a_recipe_is_billed_exactly_and_stops_at_its_budget(
    framework, calls, tenant, provider, tmp_path
):
    admin, environment = tenant
    providers = {
        "OPENAI_BASE_URL": f"{provider.url}/v1",
        "OPENAI_API_KEY": "unused",
        "ANTHROPIC_BASE_URL": provider.url,
        "ANTHROPIC_API_KEY": "unused",
    }
    recipe = EXAMPLES / "frameworks" / f"with_{framework}.py"
    result = subprocess.run(
        [sys.executable, Path(__file__).with_name("run_recipe.py"), recipe, framework, "spent"],
        env=os.environ | environment | providers,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode, "BUDGET_EXCEEDED" in result.stderr) == (1, True), result.stderr
    assert REPLY in result.stdout
    assert provider.statuses == {200: calls}

    def cost():
        groups = admin.analyze_cost("workflow").groups
        return [(each.api, each.estimated) for each in groups if each.group == framework]

    eventually(cost, [(pytest.approx(float(provider.bill())), 0)])

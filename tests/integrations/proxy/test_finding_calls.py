"""The command logs the calls of a key that only makes calls, and the event filters find them."""

import asyncio
import json

import aiohttp
import pytest
from typer.testing import CliRunner

from raftalloc.cli.main import app
from tests.integrations.llm.support import PROMPT
from tools.support.proxy import run_proxy

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def test_end_users_call_is_in_the_log_and_in_the_events(team, cluster, manager, provider, tmp_path):
    path, customer = tmp_path / "calls.jsonl", f"{team.name}-customer"
    manager.bind_role(customer, "caller", quota=team.name)
    token = manager.issue_token(customer)
    options = (f"--call-log={path}", "--workflow-from=user", f"--api-key-env={team.name}=KEY")

    async def call_and_stop():
        upstream = f"{team.name}={provider.url}"
        async with run_proxy(cluster, upstream, "--timeout=120s", *options, KEY=provider.key) as (
            proxy,
            url,
        ):
            async with aiohttp.request(
                "POST",
                f"{url}/{team.name}/v1/chat/completions",
                json=PROMPT | {"user": "fan"},
                headers={"x-api-key": token.secret},
            ) as response:
                await response.read()
            proxy.terminate()
            assert await proxy.wait() == 0
        return float(response.headers["x-raftalloc-cost"])

    cost = asyncio.run(call_and_stop())
    record = json.loads(path.read_text())
    assert (record["token_id"], record["workflow"], record["cost"]) == (token.id, "fan", cost)
    team.expect_cost(cost)

    def events(*words):
        variables = {
            "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
            "RAFTALLOC_TLS_DIRECTORY": str(cluster.config.tls.directory),
        }
        result = CliRunner().invoke(app, ["events", *words, "--json"], env=variables)
        assert result.exit_code == 0, result.output
        return {json.loads(line)["type"] for line in result.stdout.splitlines()}, result.stderr

    for owner in ("--workflow=fan", f"--agent={customer}"):
        assert events("read", "--type=CallsBilled", owner)[0] == {"CallsBilled"}
        assert events("read", "--all", owner)[0] >= {"CallsBilled", "RateDrawn"}
        assert not events("read", owner)[0]
    assert not events("read", "--type=CallsBilled", "--workflow=other")[0]
    assert "events read --type CallsBilled --workflow fan" in events("timeline", "-w", "fan")[1]

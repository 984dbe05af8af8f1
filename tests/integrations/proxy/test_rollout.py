"""The guide's rollout, run as written, while two teams call through the proxy."""

import re
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftalloc.cli import connection
from raftalloc.cli.main import app
from tests.integrations.llm.support import PROMPT, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

GUIDE = Path(__file__).parents[3] / "docs/guides/proxy.md"
CODING_AGENT = PROMPT | {"max_tokens": 32_000}


def test_no_step_refuses_a_team_and_every_call_is_billed(
    team, cluster, manager, provider, monkeypatch
):
    monkeypatch.setattr(connection, "open_client", lambda _: cluster.client())
    manager.delete_rate_limit(team.name)
    assert "UNKNOWN_RATE_LIMIT" in team.call().text
    steps = re.search(r"## Introduce limits.*?```sh\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
    keys = [team.token.secret]
    for step in steps.replace("openai", team.name).splitlines():
        result = CliRunner().invoke(app, shlex.split(step, comments=True)[1:])
        assert result.exit_code == 0, result.output
        assert "refuses" not in result.stderr
        if "token create" in step:
            keys.append(result.stdout.strip())
        for key in keys:
            assert team.call(body=CODING_AGENT, authorization=f"Bearer {key}").status == 200, step
    assert len(keys) == 2
    eventually(
        lambda: manager.analyze_cost().total, pytest.approx(float(provider.bill()), abs=2e-6)
    )

"""`limit set` keeps what it does not name, and `quota set` says when a limit paces no calls."""

import json
import re
import shlex

import pytest
from typer.testing import CliRunner

from raftalloc.cli import connection
from raftalloc.cli.main import app

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def run(cluster, monkeypatch):
    monkeypatch.setattr(connection, "open_client", lambda _: cluster.client())

    def invoke(command):
        result = CliRunner().invoke(app, shlex.split(command))
        assert result.exit_code == 0, result.output
        return " ".join(result.output.split())

    return invoke


@pytest.mark.parametrize(
    "setting",
    [
        "concurrency=2",
        "tokens=5/s",
        "requests=9/day",
        "--burst requests=3",
        "--fallback-percent 20",
        "--breaker open_for=5s",
        "--adaptive off",
    ],
)
def test_limit_set_keeps_the_settings_that_it_omits(run, setting):
    def stored(name, words):
        shown = json.loads(run(f"limit set {name} {words} --json"))
        return shown["status"]["limit"] | {"name": ""}

    edited, direct = (f"{way}-{setting.encode().hex()}" for way in ("edited", "direct"))
    stored(edited, f"requests=600/min {setting}")
    assert stored(edited, "requests=700/min") == stored(direct, f"requests=700/min {setting}")


@pytest.mark.parametrize(
    ("name", "kind", "amount", "rate"),
    [
        ("maps", "api_quota", "5/min", "5/min"),
        ("geo", "api_quota", "0.5", "30/h"),
        ("db", "query_capacity", "7", "7/s"),
    ],
)
def test_quota_set_gives_the_limit_that_paces_calls(run, name, kind, amount, rate):
    command = f"quota set crawl {kind}.{name}={amount}"
    remedy = re.search("to pace calls, run `raftalloc (.*?)`", run(command))[1]
    assert remedy.startswith(f"limit set {name} --quota crawl requests={rate}")
    run(remedy)
    assert "to pace calls" not in run(command)

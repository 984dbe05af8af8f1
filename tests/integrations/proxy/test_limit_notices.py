"""Commands say when they remove a limit, or set one that paces no calls."""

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
def test_limit_set_prints_what_it_removed(run, setting):
    run(f"limit set llama requests=600/min {setting}")
    assert "removed" not in run(f"limit set llama requests=700/min {setting}")
    assert f"removed: {setting} (" in run("limit set llama requests=100000/min")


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

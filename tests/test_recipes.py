"""The scripts in examples/recipes keep the limits that they describe."""

import re
import runpy
import subprocess
import sys
from contextlib import ExitStack
from itertools import count, pairwise
from pathlib import Path

import psycopg
import pytest

from tests.integrations.export.servers import HOST, Postgres, running

pytestmark = pytest.mark.slow

RECIPES = Path(__file__).parents[1] / "examples/recipes"
CONNECTION_LIMITS = {"orders": 3, "reports": 5}


@pytest.fixture
def run(monkeypatch, capsys):
    def run(name, *arguments):
        monkeypatch.setattr(sys, "argv", [name, *arguments])
        runpy.run_path(str(RECIPES / name), run_name="__main__")
        return capsys.readouterr().out

    return run


def test_students_hold_one_a100_at_a_time(run, monkeypatch):
    spans = []
    moments = count()
    run_job = subprocess.check_output

    def timed_job(command, **options):
        start = next(moments)
        card = run_job(command, **options)
        if command[-1].startswith("students") and card != "3\n":
            spans.append((start, next(moments)))
        return card

    monkeypatch.setattr(subprocess, "check_output", timed_job)
    cards = re.findall(r"ran on card (\d), (\w+)", run("share_gpus.py"))
    assert len(cards) == 8
    assert all((card == "3") == (model == "T4") for card, model in cards)
    assert all(end <= start for (_, end), (start, _) in pairwise(sorted(spans)))


def test_at_most_four_browsers_are_open(run):
    assert run("limit_browsers.py") == "crawled 20 pages with at most 4 browsers\n"


@pytest.mark.cluster
def test_postgresql_refuses_no_worker(run):
    with running(Postgres) as server:
        server.query("CREATE ROLE worker LOGIN PASSWORD 'secret'")
        urls = {}
        for name, limit in CONNECTION_LIMITS.items():
            server.query(f"CREATE DATABASE {name} CONNECTION LIMIT {limit}")
            urls[name] = f"postgresql://worker:secret@{HOST}:{server.port}/{name}"
        assert (
            run("cap_databases.py", *urls.values()) == "orders: 30 queries\nreports: 30 queries\n"
        )
        # The server's own limits are in force, and leave the recipe no margin.
        for name, limit in CONNECTION_LIMITS.items():
            with ExitStack() as connections:
                for _ in range(limit):
                    connections.enter_context(psycopg.connect(urls[name]))
                with pytest.raises(psycopg.OperationalError, match="too many connections"):
                    psycopg.connect(urls[name])

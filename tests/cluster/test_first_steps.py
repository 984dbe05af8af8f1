"""The README and the tutorial work one after the other in a shell, through the `raftalloc` entry point.

`scripts/check-install` also runs this against the installed wheel.
"""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from raftalloc.cli.replicas.ports import HOST
from tests.doc_examples import read
from tests.integrations.export.servers import Postgres, running

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

ROOT = Path(__file__).parents[2]


def shell_lines(markdown):
    """Yield the page's `raftalloc` commands and Python programs as shell commands."""
    for language, block in re.findall(r"```(sh|python)\n(.*?)```", markdown, re.DOTALL):
        if language == "python":
            yield f"printf %s {shlex.quote(block)} >example.py"
            yield "python example.py"
            continue
        for line in re.findall(r"(?m)^raftalloc .*", block):
            command, _, exit_code = line.partition("# exit code ")
            command = command.replace("raftalloc up ", "raftalloc up --any-ports ")
            yield f"{command} && exit 1 || [ $? = {exit_code[0]} ]" if exit_code else command


@pytest.mark.timeout(600)
def test_readme_and_tutorial_work_in_one_shell(tmp_path, monkeypatch, program):
    program("psql")
    tutorial = read(ROOT / "docs/getting-started.md")
    first_cluster, team_cluster = tutorial.split("## A team of agents in one file")
    script = [
        "trap 'raftalloc down' EXIT",
        "mkdir readme tutorial team",
        "cd readme",
        *shell_lines(read(ROOT / "README.md")),
        "raftalloc down",
        "cd ../tutorial",
        *shell_lines(first_cluster),
        "cd ../team",
        shlex.join(["cp", str(ROOT / "examples/compliance/fleet.yaml"), "."]),
        *shell_lines(team_cluster),
    ]
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    with running(Postgres) as server:
        database = {"PGHOST": HOST, "PGPORT": str(server.port), "PGUSER": "postgres"}
        command = ["sh", "-exc", "\n".join(script)]
        printed = subprocess.check_output(
            command, cwd=tmp_path, env=os.environ | database, text=True
        )
    assert "(1,)\n" in printed
    assert "(1 row)\n" in printed
    assert printed.count("granted on ") >= 2
    assert not list(tmp_path.glob("*/raftalloc-data")), "a program did not find the cluster"

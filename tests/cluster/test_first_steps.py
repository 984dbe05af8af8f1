"""The README and the tutorial work one after the other in a shell, through the `raftalloc` entry point.

`scripts/check-install` also runs this against the installed wheel.
"""

import os
import re
import shlex
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from raftalloc.cli.replicas.ports import HOST
from tests.doc_examples import README, ROOT, code_blocks, read
from tests.integrations.export.servers import Postgres, running

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

VARYING_NUMBERS = r"(?<=request )\d+|\d+(?= s ago)"


def shell_lines(markdown):
    """Yield the page's `raftalloc` commands and Python programs as shell commands.

    The output of a command in a `console` block is appended to the file `shown`.
    """
    for language, block in re.findall(r"```(sh|python|console)\n(.*?)```", markdown, re.DOTALL):
        if "import openai" in block and not find_spec("openai"):
            continue  # The environment of `check-install` has no SDK.
        if language == "python":
            yield f"printf %s {shlex.quote(block)} >example.py"
            yield "python example.py"
        elif language == "console":
            for command in re.findall(r"(?m)^\$ (raftalloc .*)", block):
                yield f"{command} >>shown 2>&1"
        else:
            yield from map(shell_command, re.findall(r"(?m)^raftalloc .*", block))


def shell_command(line):
    command, _, exit_code = line.partition("# exit code ")
    command = command.replace("raftalloc up ", "raftalloc up --any-ports ")
    return f"{command} && exit 1 || [ $? = {exit_code[0]} ]" if exit_code else command


def comparable(output):
    """Ignore where lines wrap, and the numbers that depend on timing."""
    return re.sub(VARYING_NUMBERS, "N", " ".join(output.split()))


@pytest.mark.timeout(600)
def test_readme_and_tutorial_work_in_one_shell(tmp_path, monkeypatch):
    tutorial = read(ROOT / "docs/getting-started.md")
    first_cluster, team_cluster = tutorial.split("## A team of agents in one file")
    script = [
        "trap 'raftalloc down' EXIT",
        "mkdir readme tutorial team",
        "cd readme",
        *shell_lines(read(README)),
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
    documented = re.sub(r"(?m)^\$ .*", "", "".join(code_blocks(README, "console")))
    assert comparable(read(tmp_path / "readme/shown")) == comparable(documented)
    assert "(1,)\n" in printed
    assert "granted on " in printed
    assert not list(tmp_path.glob("*/raftalloc-data")), "a program did not find the cluster"

"""The README's commands and Python example work in order against one cluster."""

import json
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest

from raftalloc.cli.output import Exit

README = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")
CLI = [sys.executable, "-m", "raftalloc.cli.main"]


def code_blocks(language):
    return re.findall(rf"```{language}\n(.*?)```", README, re.DOTALL)


@pytest.mark.cluster
@pytest.mark.heavy
def test_cluster_still_grants_after_the_examples_and_a_heartbeat_timeout(
    tmp_path, monkeypatch, raftalloc
):
    def cli(line, exit_code=Exit.OK):
        result = raftalloc(*shlex.split(line, comments=True)[1:], "--json")
        assert result.exit_code == exit_code, result.output
        return json.loads(result.stdout)

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    monkeypatch.setenv("RAFTALLOC_FLEET_HEARTBEAT_TIMEOUT_MS", "1000")
    up, register, run = re.findall(r"(?m)^raftalloc [^#\n]+", "".join(code_blocks("sh")))
    # The job is replaced, because this test has no database.
    job = [*shlex.split(run.partition(" -- ")[0])[1:], "--", "echo", "ran"]
    program = code_blocks("python")[1]
    try:
        assert len(cli(f"{up} --any-ports")["replicas"]) == 1
        cli(register)
        assert subprocess.check_output([*CLI, *job], text=True) == "ran\n"
        printed = subprocess.check_output([sys.executable, "-c", program], text=True)
        assert printed.startswith("granted on ")
        assert not Path("raftalloc-data").exists()
        cli("raftalloc up --detach")
        assert "keeps its size of 1" in raftalloc("up", "--detach", "--replicas", "3").stderr

        # Once this node is lost, the timeout has also passed since the example's last heartbeat.
        cli("raftalloc node register silent cache=1 --heartbeat")
        while cli("raftalloc node show silent")["state"] != "LOST":
            time.sleep(0.1)
        cli("raftalloc submit cpu=1 memory=512Mi")

        error = cli("raftalloc submit cache=1", Exit.FAILURE)["error"]
        assert "node silent is lost" in error["message"]
        cli(re.findall(r"`(.+?)`", error["remedy"])[-1])
        cli("raftalloc submit cache=1")

        # The guides start with a plain `up`.
        cli("raftalloc down")
        assert len(cli("raftalloc up --detach --register")["replicas"]) == 1
        cli("raftalloc submit db_connections=4")
    finally:
        raftalloc("down")

"""Only a node that was registered with `--heartbeat` is lost when it falls silent."""

import json
import re
import shlex
import time

import pytest

from raftalloc import SyncResourceManager
from raftalloc.cli.output import Exit

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]


@pytest.fixture
def cli(tmp_path, monkeypatch, raftalloc):
    """Start one replica with this machine as a node, and return a function that runs a command."""

    def run(line, exit_code=Exit.OK):
        result = raftalloc(*shlex.split(line)[1:], "--json")
        assert result.exit_code == exit_code, result.output
        return json.loads(result.stdout)

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    monkeypatch.setenv("RAFTALLOC_FLEET_HEARTBEAT_TIMEOUT_MS", "1000")
    try:
        run("raftalloc up --detach --register --replicas 1 --any-ports")
        yield run
    finally:
        raftalloc("down")


def lose_a_silent_node(cli):
    cli("raftalloc node register silent cache=1 --heartbeat")
    while cli("raftalloc node show silent")["state"] != "LOST":
        time.sleep(0.1)


def test_machine_from_up_outlives_a_program_that_tracked_it(cli):
    with SyncResourceManager() as manager:
        manager.start_resource_tracking()
    lose_a_silent_node(cli)  # The timeout has now also passed since the program's last heartbeat.
    cli("raftalloc submit cpu=1 memory=512Mi")


def test_remedy_for_a_lost_node_makes_it_usable(cli):
    lose_a_silent_node(cli)
    error = cli("raftalloc submit cache=1", Exit.FAILURE)["error"]
    assert "node silent is lost" in error["message"]
    cli(re.findall(r"`(.+?)`", error["remedy"])[-1])
    cli("raftalloc submit cache=1")

"""A data directory that release 0.2.0 left crashing opens and serves.

Commit 3f2352fa wrote fixtures/crashed with these commands, and exited when the budget ran out:

    node register box cpu=8
    queue set --grace 0s
    quota set team --budget cpu=10s/day,preempt
    reservation create base cpu=4 --type team --standing
    submit cpu=1 --agent other_1
    submit cpu=2 --agent team_1 --wait 1h --on-preempt requeue
"""

import json
import shutil
from pathlib import Path

import pytest

from raftalloc.cli.replicas.ports import free_ports
from tests.compat.deployment import Deployment

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_directory_that_crashed_in_settle_serves_again(tmp_path):
    shutil.copytree(Path(__file__).with_name("fixtures") / "crashed", tmp_path / "data")
    assert "RecursionError" in (tmp_path / "data/n1/stopped.json").read_text(encoding="utf-8")
    deployment = Deployment(tmp_path, free_ports(3))
    with deployment.running():
        deployment.online("submit cpu=1 --agent other_2")
        allocations = deployment.online("allocation list")["allocations"]
        events = json.dumps(deployment.online("events read"))
    assert {"other_1", "other_2"} <= {each["agent_id"] for each in allocations}
    assert "PREEMPTED" in events
    assert "EntrySkipped" not in events

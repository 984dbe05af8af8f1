"""Crashed data directories open and serve, with every acknowledged write."""

import json
import re
import shutil
from pathlib import Path

import pytest

from raftalloc.cli.replicas.ports import free_ports
from tests.compat.deployment import Deployment
from tests.compat.recording.crashes import Cluster
from tests.compat.surface import differences

FIXTURES = Path(__file__).with_name("fixtures")

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_directory_that_crashed_in_settle_serves_again(tmp_path):
    """Release 0.2.0 wrote the fixture with these commands, and exited when the budget ran out.

    node register box cpu=8
    queue set --grace 0s
    quota set team --budget cpu=10s/day,preempt
    reservation create base cpu=4 --type team --standing
    submit cpu=1 --agent other_1
    submit cpu=2 --agent team_1 --wait 1h --on-preempt requeue
    """
    shutil.copytree(FIXTURES / "crashed", tmp_path / "data")
    assert "RecursionError" in (tmp_path / "data/n1/stopped.json").read_text(encoding="utf-8")
    deployment = Deployment(tmp_path, free_ports(3))
    with deployment.running():
        deployment.online("submit cpu=1 --agent other_2")
        allocations = deployment.online("allocation list")["allocations"]
        events = json.dumps(deployment.online("events read"))
    assert {"other_1", "other_2"} <= {each["agent_id"] for each in allocations}
    assert "PREEMPTED" in events
    assert "EntrySkipped" not in events


@pytest.mark.parametrize(
    "fixture",
    sorted(FIXTURES.glob("crashed-*/replicas-*")),
    ids=lambda path: f"{path.parent.name}-{path.name}",
)
def test_grants_that_are_only_in_the_raft_log_are_decided_as_before(fixture, tmp_path, capfd):
    expected = json.loads((fixture / "expected.json").read_text(encoding="utf-8"))
    shutil.copytree(fixture / "data", tmp_path / "data")
    cluster = Cluster(tmp_path, size=int(fixture.name.removeprefix("replicas-")))
    with cluster.running():
        results = {query: cluster.online(query) for query in expected["queries"]}
        cluster.online("submit cpu=1 --agent new_1")
        *kept, new = cluster.online("allocation list")["allocations"]
        cluster.snapshot_each_replica()
        cluster.online("status --digest")

    assert list(differences(expected["queries"], results)) == []
    assert len(kept) == len(expected["queries"]["allocation list"]["allocations"])
    assert new["fencing_token"] > max(each["fencing_token"] for each in kept)
    recovered = re.findall(r"recovered .* index=(\d+)", capfd.readouterr().err)
    assert len(recovered) == len(cluster.replica_ids)
    logged = [each["index"] for each in kept if each["agent_id"] != "stored_1"]
    assert max(map(int, recovered)) < min(logged), "the event store already had a grant"

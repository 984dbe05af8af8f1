"""`up` waits as long as its replicas make progress, and its advice leads to a cluster."""

import itertools
import re
import shlex
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from raftalloc.cli import output
from raftalloc.cli.commands.cluster import readiness, up
from raftalloc.cli.local_cluster import GroupError, LocalCluster
from raftalloc.errors import Unavailable


@pytest.fixture
def slow_cluster():
    """A cluster whose replica responds after three timeouts."""
    late = Unavailable("n1 did not respond")
    return Mock(
        replica_ids=["n1"],
        directory=Path("local"),
        wait_responsive=AsyncMock(side_effect=[late, late, late, None]),
        wait_leader=AsyncMock(return_value="n1"),
        statuses=AsyncMock(return_value={"n1": late}),
    )


def test_up_outwaits_a_replica_that_is_still_working(run, slow_cluster, monkeypatch):
    monkeypatch.setattr(readiness, "process_cpu_seconds", Mock(side_effect=[0.1, 0.2, 0.3]))
    assert run(readiness.wait_while_progressing(slow_cluster)) == "n1"


def test_up_gives_up_on_a_stalled_replica_and_names_the_logs(run, slow_cluster, monkeypatch):
    monkeypatch.setattr(readiness, "process_cpu_seconds", Mock(return_value=0.1))
    with pytest.raises(Unavailable) as caught:
        run(readiness.wait_while_progressing(slow_cluster))
    assert output.remedy_for(caught.value) == "see the logs in local/logs"


def test_up_gives_up_on_a_replica_that_works_but_never_responds(run, slow_cluster, monkeypatch):
    slow_cluster.wait_responsive.side_effect = Unavailable("n1 did not respond")
    monkeypatch.setattr(readiness, "process_cpu_seconds", Mock(side_effect=itertools.count(1)))
    with pytest.raises(Unavailable):
        run(readiness.wait_while_progressing(slow_cluster))


def test_progress_of_a_peer_does_not_count_for_a_stalled_replica(run, slow_cluster, monkeypatch):
    late = Unavailable("n1 did not respond")
    slow_cluster.statuses.side_effect = [{"n1": late, "n2": Mock(applied_index=n)} for n in (1, 2)]
    monkeypatch.setattr(readiness, "process_cpu_seconds", Mock(return_value=0.1))
    with pytest.raises(Unavailable):
        run(readiness.wait_while_progressing(slow_cluster))


def test_advice_for_an_occupied_directory_starts_a_cluster_from_the_file(tmp_path, monkeypatch):
    file = tmp_path / "agents.yaml"
    file.write_text("nodes: {n: {cpu: 1}}")
    LocalCluster.create(tmp_path / "local")
    monkeypatch.setattr(LocalCluster, "is_fresh", False)
    with pytest.raises(GroupError) as caught:
        up._find_or_create_cluster(tmp_path / "local", file, None, any_ports=False)
    *_, config, _, directory = shlex.split(re.findall("`(raftalloc up .*?)`", str(caught.value))[0])
    cluster = up._find_or_create_cluster(Path(directory), Path(config), None, any_ports=False)
    assert "nodes" in cluster.config.setup

"""`up` waits as long as its replicas make progress."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from raftalloc.cli import output
from raftalloc.cli.commands.cluster import up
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
    monkeypatch.setattr(up, "process_cpu_seconds", Mock(side_effect=[0.1, 0.2, 0.3]))
    assert run(up._wait_while_progressing(slow_cluster)) == "n1"


def test_up_gives_up_on_a_stalled_replica_and_names_the_logs(run, slow_cluster, monkeypatch):
    monkeypatch.setattr(up, "process_cpu_seconds", Mock(return_value=0.1))
    with pytest.raises(Unavailable) as caught:
        run(up._wait_while_progressing(slow_cluster))
    assert output.remedy_for(caught.value) == "see the logs in local/logs"

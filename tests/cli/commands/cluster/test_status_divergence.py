"""`raftalloc status` when a replica has diverged."""

import pytest

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.cluster.status import _print_status, assess_health, replicas_table
from raftalloc.cli.output import Exit


def status(replica_id: str, **fields: object) -> admin_pb2.StatusResponse:
    return admin_pb2.StatusResponse(replica_id=replica_id, leader_id="n1", **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "reporter",
    [
        status("n2", divergence="the chain digest at index 7 differs"),
        status("n2", differing=["n3"]),
    ],
)
def test_divergence_reported_by_any_replica_fails(reporter: admin_pb2.StatusResponse):
    statuses = {"a:1": status("n1", role="leader"), "a:2": reporter}
    health = assess_health(statuses)
    assert health.diverged
    assert health.exit_code is Exit.FAILURE


def test_diverged_replica_is_marked_in_the_table(capsys: pytest.CaptureFixture[str]):
    statuses = {"a:1": status("n1"), "a:2": status("n2", divergence="why")}
    output.console().print(replicas_table(statuses))
    rows = capsys.readouterr().out.splitlines()
    assert ["DIVERGED" in row for row in rows if " n1" in row or " n2" in row] == [False, True]


def test_consistent_cluster_is_healthy():
    statuses = {"a:1": status("n1", role="leader"), "a:2": status("n2")}
    assert assess_health(statuses).exit_code is Exit.OK


def test_diverged_replica_is_not_reported_as_a_non_member(capsys):
    statuses = {"a:1": status("n1"), "a:2": status("n2", divergence="why", without_seat=True)}
    _print_status(statuses, assess_health(statuses))
    advice = capsys.readouterr().err
    assert "n2 has stopped serving" in advice
    assert "not a member" not in advice

"""`raftalloc replica`: listing and changing the Raft members."""

import json
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli.commands.cluster.status import assess_health
from raftalloc.cli.output import Exit
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from collections.abc import Callable

    from typer.testing import Result

    from tests.cli.conftest import FakeCluster

    Raftalloc = Callable[..., Result]

N1 = admin_pb2.Member(
    replica_id="n1", address="127.0.0.1:7001", voter=True, leader=True, match_index=9
)
LEARNER = admin_pb2.Member(replica_id="n4", address="127.0.0.1:7004", match_index=5, heard_ms=12)
VOTER = admin_pb2.Member(replica_id="n4", address="127.0.0.1:7004", voter=True, match_index=9)
ADDRESSES = ("--raft", "127.0.0.1:7104", "--grpc", "127.0.0.1:7004", "--http", "127.0.0.1:7204")


def members(*each: admin_pb2.Member) -> admin_pb2.ListReplicasResponse:
    return admin_pb2.ListReplicasResponse(members=each, last_index=9)


def test_list_shows_roles_and_progress(fake_cluster: FakeCluster, raftalloc: Raftalloc):
    fake_cluster.respond("ListReplicas", members(N1, LEARNER))
    printed = raftalloc("replica", "list").stdout
    assert "leader" in printed
    assert "learner" in printed
    assert "5 of 9" in printed
    found = json.loads(raftalloc("replica", "list", "--json").stdout)
    assert [each["replica_id"] for each in found["members"]] == ["n1", "n4"]


def test_non_voting_leader_is_flagged(fake_cluster: FakeCluster, raftalloc: Raftalloc):
    leader = admin_pb2.Member(replica_id="n2", leader=True, match_index=9)
    fake_cluster.respond("ListReplicas", members(leader, VOTER))
    assert "leader, non-voter" in raftalloc("replica", "list").stdout
    replicas = [admin_pb2.Replica(replica_id=each, learner=each == "n2") for each in ("n1", "n2")]
    leader_status = admin_pb2.StatusResponse(
        replica_id="n2", role="leader", leader_id="n2", replicas=replicas
    )
    fake_cluster.respond("Status", leader_status)
    printed = raftalloc("status")
    assert "leader, non-voter" in printed.stdout
    assert "learners: n2; a quorum is 1 of 1 voters" in printed.stderr
    assert json.loads(raftalloc("status", "--json").stdout)["learners"] == ["n2"]


def test_replica_with_lost_data_is_flagged(fake_cluster: FakeCluster, raftalloc: Raftalloc):
    lost = admin_pb2.Member(replica_id="n3", voter=True, stranger=True, heard_ms=90_000)
    fake_cluster.respond("ListReplicas", members(N1, lost))
    printed = raftalloc("replica", "list")
    assert "voter, DATA LOST" in printed.stdout
    assert "raftalloc replica replace n3" in printed.output
    fake_cluster.respond(
        "Status", admin_pb2.StatusResponse(replica_id="n3", without_seat=True, leader_id="n1")
    )
    printed = raftalloc("status")
    assert "NOT A MEMBER" in printed.stdout
    assert "raftalloc replica replace n3" in printed.output


@pytest.mark.slow
def test_add_waits_until_the_replica_is_a_voter(fake_cluster: FakeCluster, raftalloc: Raftalloc):
    responses = [members(N1, LEARNER), members(N1, LEARNER), members(N1, VOTER)]
    fake_cluster.respond("AddReplica", admin_pb2.AddReplicaResponse(index=7))
    fake_cluster.respond("ListReplicas", lambda _: responses.pop(0))
    result = raftalloc("replica", "add", "n4", *ADDRESSES)
    assert result.exit_code == 0
    assert "n4 has caught up and is a voter" in result.stdout
    assert result.stderr.count("n4 is a learner until it has caught up") == 1
    assert responses == []
    request = fake_cluster.only_request("AddReplica")
    assert (request.replica_id, request.raft_address) == ("n4", "127.0.0.1:7104")


def test_zero_wait_prints_the_learners_progress(fake_cluster: FakeCluster, raftalloc: Raftalloc):
    fake_cluster.respond("ReplaceReplica", admin_pb2.ReplaceReplicaResponse(index=7))
    fake_cluster.respond("ListReplicas", members(N1, LEARNER))
    printed = raftalloc("replica", "replace", "n4", "--wait", "0").stdout
    assert "n4 is a learner at index 5 of 9" in printed


def test_rejection_shows_its_remedy(fake_cluster: FakeCluster, raftalloc: Raftalloc):
    fake_cluster.respond(
        "RemoveReplica",
        Rejected("LAST_VOTER", "n1 is the last voter", remedy="add another first"),
    )
    rejected = raftalloc("replica", "remove", "n1")
    assert rejected.exit_code != 0
    assert "add another first" in rejected.stderr


def test_removed_replica_is_shown_but_not_counted(fake_cluster: FakeCluster, raftalloc: Raftalloc):
    def status(replica_id: str, *members: str, **fields: Any) -> admin_pb2.StatusResponse:
        named = [admin_pb2.Replica(replica_id=each, address=f"{each}:7001") for each in members]
        return admin_pb2.StatusResponse(replica_id=replica_id, replicas=named, **fields)

    leader = status("n1", "n1", role="leader", leader_id="n1", applied_index=9)
    removed = status("n3", "n1", "n2", "n3", without_seat=True, removed=True, applied_index=20)
    statuses = {"a:1": leader, "b:1": removed}
    found = assess_health(statuses)
    assert (found.leader, found.up, found.total) == ("n1", 1, 1)
    assert found.exit_code is Exit.OK
    fake_cluster.respond("Status", removed)
    printed = raftalloc("status")
    assert "removed" in printed.stdout
    assert "n3 was removed from the cluster; stop its process" in printed.output
    assert "replica replace" not in printed.output

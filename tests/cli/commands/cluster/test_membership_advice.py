"""`status` names each mistake in growing a cluster."""

import pytest

from raftalloc.api.v1.admin_pb2 import Member, Replica, StatusResponse
from raftalloc.cli.commands.cluster import status as command
from raftalloc.errors import Unavailable

N2 = Member(replica_id="n2", address="n2:7001", raft_address="n2:7101", http_address="n2:7201")


def leader(*others, **fields):
    replicas = [Replica(replica_id="n1"), *others]
    return StatusResponse(
        replica_id="n1", role="leader", leader_id="n1", replicas=replicas, applied_index=9, **fields
    )


@pytest.fixture
def status(fake_cluster, raftalloc, monkeypatch):
    def run(*responses, options=(), code=0):
        async def fetch_statuses(*_, **__):
            return {f"n{number}:7001": each for number, each in enumerate(responses, 1)}

        monkeypatch.setattr(command, "fetch_statuses", fetch_statuses)
        result = raftalloc("status", *options)
        assert result.exit_code == code
        return " ".join(result.output.split())

    return run


@pytest.mark.parametrize("configured", [[N2], []], ids=["current", "0.6.0"])
def test_new_replica_is_to_be_added(status, configured):
    printed = status(
        leader(), StatusResponse(replica_id="n2", without_seat=True, configured_replicas=configured)
    )
    assert "replica add n2" in printed
    assert "replica replace" not in printed


def test_wiped_member_is_to_be_replaced(status):
    wiped = StatusResponse(
        replica_id="n2", leader_id="n1", without_seat=True, configured_replicas=[N2]
    )
    printed = status(leader(Replica(replica_id="n2")), wiped)
    assert "replica replace n2" in printed
    assert "replica add" not in printed


def test_replica_that_is_only_in_the_file_does_not_fail_strict(status):
    printed = status(leader(configured_replicas=[N2]), options=["--strict"])
    assert "replica add n2 --raft n2:7101 --grpc n2:7001 --http n2:7201" in printed


def test_sole_voter_leads_beside_an_unreachable_learner(status):
    learner = Replica(replica_id="n2", learner=True, unreachable_addresses={"grpc": "n2:7010"})
    assert "grpc address n2:7010" in status(leader(learner), Unavailable("down"))


def test_unreachable_leader_is_not_blamed_on_a_lost_majority(status):
    follower = StatusResponse(replica_id="n2", leader_id="n1", leader_address="n1:7001")
    printed = status(Unavailable("down"), follower, code=3)
    assert "API at n1:7001" in printed
    assert "more than half" not in printed

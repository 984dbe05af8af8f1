"""Which conditions of a replica fail `status --strict`, and which only warn."""

from raftalloc.api.v1.admin_pb2 import StatusResponse
from raftalloc.cli.commands.cluster.status_problems import find_problems, find_warnings

LEADER = StatusResponse(replica_id="n1", role="leader", term=2, leader_address="n1:7001")


def test_restarted_replica_is_a_problem_until_it_has_heard_from_the_leader():
    follower = StatusResponse(replica_id="n2", role="follower", term=2)
    (problem,) = find_problems([LEADER, follower])
    assert problem.text.startswith("n2 has no contact")
    follower.leader_address = LEADER.leader_address
    assert not list(find_problems([LEADER, follower]))


def test_slow_disk_warns_but_does_not_hold_up_a_rolling_restart():
    follower = StatusResponse(
        replica_id="n2", leader_address="n1:7001", store_problems={"syncs": "the disk is slow"}
    )
    assert [each.text for each in find_warnings([LEADER, follower])] == ["n2: the disk is slow"]
    assert not list(find_problems([LEADER, follower]))

"""Derive the members and the leader from the replicas' statuses."""

from typing import TYPE_CHECKING

from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.api.v1 import admin_pb2


def member_ids(response: admin_pb2.StatusResponse) -> set[str]:
    """Return the member IDs according to one replica."""
    ids = {each.replica_id for each in response.replicas}
    return ids - {response.replica_id} if response.removed else ids | {response.replica_id}


def find_leader(statuses: Mapping[str, admin_pb2.StatusResponse | RaftallocError]) -> str:
    """Return the ID of a replica that leads a majority of the voters, or an empty string."""
    responses = [status for status in statuses.values() if not isinstance(status, RaftallocError)]
    leaders = [status for status in responses if status.role == "leader"]
    for leader in leaders:
        learners = {each.replica_id for each in leader.replicas if each.learner}
        followers = sum(
            status.leader_id == leader.replica_id and status.replica_id not in learners
            for status in responses
        )
        voters = member_ids(leader) - learners if leader.replicas else statuses
        if followers * 2 > len(voters):
            return leader.replica_id
    return ""

"""Validation of replica ids in membership changes."""

from unittest.mock import AsyncMock, Mock

import pytest

from raftalloc.api.v1 import admin_pb2
from raftalloc.errors import InvalidRequest
from raftalloc.server.servicers.members import ReplicasServicer


@pytest.mark.parametrize("replica_id", ["n.4", "-n4", "_n4", "ca", "client", "client-a"])
def test_id_that_the_config_rejects_can_be_removed_but_not_added(run, replica_id):
    servicer = ReplicasServicer()
    servicer._consensus = Mock(remove_member=AsyncMock(return_value=7))
    with pytest.raises(InvalidRequest, match="not a valid replica id"):
        run(servicer.AddReplica(admin_pb2.AddReplicaRequest(replica_id=replica_id), Mock()))
    run(servicer.RemoveReplica(admin_pb2.RemoveReplicaRequest(replica_id=replica_id), Mock()))
    servicer._consensus.remove_member.assert_awaited_once_with(replica_id)

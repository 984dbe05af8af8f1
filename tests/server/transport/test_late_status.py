"""Sending an error status can race with the end of the call."""

import logging

import grpc
import pytest

from raftalloc.api.v1 import allocator_pb2_grpc
from raftalloc.service.leader.proposer import Proposer
from tests.server.support.calls import allocate_request
from tests.server.support.cluster import running_cluster


@pytest.mark.slow
def test_calls_that_reach_their_deadline_log_no_error(
    tmp_path, run, free_ports, monkeypatch, caplog
):
    def never_commit(*_, **__):
        yield

    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            leader = await cluster.leader()
            monkeypatch.setattr(Proposer, "commit", never_commit)
            async with grpc.aio.insecure_channel(leader.address) as channel:
                stub = allocator_pb2_grpc.AllocatorStub(channel)
                for _ in range(10):
                    calls = [stub.Allocate(allocate_request(), timeout=0.05) for _ in range(20)]
                    for call in calls:
                        assert await call.code() is not grpc.StatusCode.OK
            monkeypatch.undo()

    with caplog.at_level(logging.ERROR):
        run(scenario())
    assert not caplog.records

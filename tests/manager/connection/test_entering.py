"""Both managers wait out an election when they are entered, and accept a cluster that is only busy."""

import asyncio
from itertools import repeat
from unittest.mock import AsyncMock

import pytest

from raftalloc import ResourceManager, SyncResourceManager
from raftalloc.api.v1.usage_pb2 import UtilizationResponse
from raftalloc.client.rpc.transport import Contact, GrpcTransport
from raftalloc.errors import NoLeader, Overloaded, Unavailable
from tools.support.waiting import WAIT_TIMEOUT_S

ELECTION = [NoLeader("no leader")] * 3


@pytest.fixture(params=[ResourceManager, SyncResourceManager])
def enter(request, monkeypatch, free_ports):
    """Return a function that enters a manager whose calls get these replies, and counts the calls."""

    async def enter_async(manager):
        async with manager:
            pass

    def enter(replies, timeout=WAIT_TIMEOUT_S):
        unary = AsyncMock(side_effect=replies)
        monkeypatch.setattr(GrpcTransport, "unary", unary)
        monkeypatch.setattr(GrpcTransport, "check_health", AsyncMock(return_value=Contact.FAILED))
        manager = request.param(endpoints=[f"127.0.0.1:{free_ports(1)[0]}"], timeout=timeout)
        if request.param is ResourceManager:
            asyncio.run(enter_async(manager))
        else:
            with manager:
                pass
        return unary.await_count

    return enter


def test_election_is_waited_out(enter):
    assert enter([*ELECTION, (UtilizationResponse(), {})]) == 4


def test_new_leader_that_sheds_load_counts_as_reached(enter):
    assert enter([*ELECTION, Overloaded("busy", retry_after=2 * WAIT_TIMEOUT_S)]) == 4


def test_cluster_without_a_leader_for_the_whole_timeout_is_unavailable(enter):
    with pytest.raises(Unavailable):
        enter(repeat(NoLeader("no leader")), timeout=0.05)

"""Which failures are worth waiting out, and the cost of dialling a stopped replica."""

import asyncio
from types import SimpleNamespace

import pytest

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.client import Client, expect_cluster
from raftalloc.client.handles.waiting.deadline import WaitDeadline
from raftalloc.client.rpc.channels import SecureChannels, Untrusted, WrongName
from raftalloc.client.rpc.members import Members, shared_members
from raftalloc.client.rpc.outages import Outages
from raftalloc.errors import NoLeader, Overloaded, Unavailable
from tests.client.conftest import FakeReplica, open_session
from tools.support.waiting import until

STOPPED = SimpleNamespace(outage_remedy=lambda: "restart it")


@pytest.mark.parametrize(
    ("error", "recorded", "expected"),
    [
        (Unavailable("refused"), None, False),
        (Unavailable("refused"), STOPPED, True),
        (Overloaded("busy"), None, True),
        (NoLeader(), None, True),
        (Untrusted("another CA"), STOPPED, False),
        (WrongName("another host"), STOPPED, False),
    ],
)
def test_only_a_known_cluster_is_expected_to_recover(error, recorded, expected):
    outages = Outages(Members(), lambda: 0)
    outages.find_known_cluster = lambda: recorded
    outages.record_failure("a:1", error)
    assert outages.expects_recovery() == expected


def call_patiently(client):
    request = allocator_pb2.OpenSessionRequest()
    return WaitDeadline(client, 3_600_000).read(lambda: client.allocator.open_session(request))


def test_wrong_address_fails_despite_a_long_wait(run):
    async def scenario():
        async with Client([FakeReplica().address], timeout=0.1) as client:
            with pytest.raises(Unavailable):
                await call_patiently(client)

    shared_members.cache_clear()  # An earlier test may have used the port.
    run(scenario())


def test_wait_for_a_stopped_cluster_names_the_remedy_and_keeps_no_channel(run, caplog, monkeypatch):
    opened = []
    open_channel = SecureChannels._open

    def record(channels, *overrides):
        opened.append(channels)
        return open_channel(channels, *overrides)

    monkeypatch.setattr(SecureChannels, "_open", record)

    async def scenario():
        replica = FakeReplica(handlers={"Allocator/OpenSession": open_session})
        async with Client([replica.address], timeout=0.3) as client:
            expect_cluster(client, lambda: STOPPED)
            call = asyncio.create_task(call_patiently(client))
            await until(lambda: "restart it" in caplog.text and client.faults > 3)
            assert opened[0]._current is None
            await replica.start()
            assert (await call).session == 7
            await replica.stop()

    run(scenario())

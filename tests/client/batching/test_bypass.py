"""A request whose reply may be held bypasses the batches only if it cannot overtake an earlier call."""

import asyncio

import pytest

from raftalloc.api.multiplex import REPLY_WAIT
from raftalloc.api.v1.allocator_pb2 import AllocateRequest, ReleaseRequest
from raftalloc.client.batching.bypass import HeldReplyWriter
from raftalloc.client.client import Client
from raftalloc.client.rpc.retry import Caller
from tools.support.waiting import until

REQUEST = AllocateRequest(agent_id="a", resources={"cpu": 1})
EARLIER_CALLS = {
    "request": lambda allocator: allocator.allocate(REQUEST),
    "release": lambda allocator: allocator.release(ReleaseRequest(allocation_id=1, agent_id="a")),
}


@pytest.fixture
def holds(monkeypatch):
    """Record whether each write asks for a hold. None of them is answered."""
    recorded = []

    async def write(*_, metadata=(), **__):
        recorded.append(REPLY_WAIT in dict(metadata))
        await asyncio.Event().wait()

    monkeypatch.setattr(Caller, "write", write)
    return recorded


@pytest.mark.parametrize(
    ("earlier", "is_sent", "bypasses"),
    [
        ("request", False, False),
        ("request", True, False),
        ("release", False, False),
        ("release", True, True),
    ],
)
def test_request_bypasses_only_a_sent_call_of_another_kind(
    run, replicas, holds, earlier, is_sent, bypasses
):
    async def scenario():
        async with replicas(1) as cluster, Client([cluster[0].address]) as client:
            first = asyncio.create_task(EARLIER_CALLS[earlier](client.allocator))
            if is_sent:
                await until(lambda: holds)
            writer = HeldReplyWriter(client.allocator._bypass, wait_ms=500)
            second = asyncio.create_task(client.allocator.allocate(REQUEST, _writer=writer))
            await asyncio.sleep(0)  # A bypass writes without yielding.
            first.cancel()
            second.cancel()
            await asyncio.wait([first, second])

    run(scenario())
    assert any(holds) == bypasses

"""A refused call frees its request when it ends, without the garbage collector."""

import asyncio
import gc
import tracemalloc
from contextlib import suppress

import grpc
import pytest

from raftalloc.api import multiplex
from raftalloc.api.ranks import MEDIUM
from raftalloc.api.v1 import allocator_pb2 as pb
from raftalloc.api.v1 import calls_pb2, events_pb2
from raftalloc.errors import InvalidRequest, Overloaded
from raftalloc.runtime.memory import gc_paused
from raftalloc.server import item_counts
from raftalloc.server.rpc import Call, parse_message
from raftalloc.server.transport import interceptors
from raftalloc.service.leader.backlog import QUEUE_SHARES
from raftalloc.service.leader.proposer import Proposer
from tests.server.support.calls import allocate_request, embedded_transport
from tests.server.support.cluster import running_cluster
from tools.support.waiting import until

SIZE = 500_000
ALLOCATE = "/raftalloc.api.v1.Allocator/Allocate"
APPLY = "/raftalloc.api.v1.Allocator/Apply"
STREAM = "/raftalloc.api.v1.Allocator/AllocateStream"
LONG_NAME = pb.AllocateRequest(agent_id="a" * SIZE)
VALID_BATCH = pb.ApplyRequest(forms=[allocate_request()], form=[1], agents=["a" * SIZE])
INVALID_ROWS = pb.ApplyRequest(forms=[LONG_NAME], form=[1, 1, 7])


async def send(channel, route, message, *, cancels=False, **options):
    """Make one call, and wait until it ends."""
    method = ALLOCATE if isinstance(message, pb.AllocateRequest) else APPLY
    data = message.SerializeToString()
    if route == "unary":
        call = channel.unary_unary(method)(data, **options)
    elif route == "stream":
        data = (
            data if method == ALLOCATE else pb.AllocateRequest(columns=message).SerializeToString()
        )
        call = channel.stream_stream(STREAM)(iter([data]), **options)
    else:
        part = calls_pb2.UnaryCall(id=1, method=method, request=data)
        data = calls_pb2.MultiplexRequest(calls=[part]).SerializeToString()
        call = channel.stream_stream(multiplex.PATH)(iter([data]), **options)
    if cancels:
        await asyncio.sleep(0.1)
        call.cancel()
    elif route != "unary":
        with suppress(grpc.aio.AioRpcError):
            async for _ in call:
                pass
    await call.code()


async def find_retained():
    """Return the number of calls that are still in memory, and where the server's requests came from."""
    for _ in range(100):
        calls = sum(type(each) is Call for each in gc.get_objects(0))
        requests = [
            str(trace.traceback)
            for trace in tracemalloc.take_snapshot().traces
            if trace.size >= SIZE and trace.traceback[0].filename != __file__
        ]
        if not (calls or requests):
            break
        await asyncio.sleep(0.02)
    return calls, requests


@pytest.mark.slow
def test_refused_calls_are_freed_on_every_route(tmp_path, run, free_ports, monkeypatch):
    async def never_submit(*_, **__):
        await asyncio.Event().wait()

    def never_commit(*_, **__):
        yield

    async def check(channel, reason, message, **options):
        for route in ("unary", "stream", "multiplex"):
            await send(channel, route, message, **options)
        assert await find_retained() == (0, []), reason

    async def refuse_calls(channel):
        await check(channel, "validation", LONG_NAME)
        await check(channel, "invalid rows", INVALID_ROWS)
        await check(channel, "authentication", LONG_NAME, metadata=[("authorization", "Bearer x")])
        watch = events_pb2.WatchRequest(filter={"agent_id": "a" * SIZE}).SerializeToString()
        await channel.unary_stream("/raftalloc.api.v1.Events/Watch")(watch).code()
        assert await find_retained() == (0, [])
        with monkeypatch.context() as patch:
            patch.setitem(QUEUE_SHARES, MEDIUM, 0)
            await check(channel, "overload", VALID_BATCH)
            await check(channel, "overload in the intake loop", allocate_request())
        with monkeypatch.context() as patch:
            patch.setattr(Proposer, "submit", never_submit)
            patch.setattr(Proposer, "commit", never_commit)
            await check(channel, "deadline", VALID_BATCH, timeout=0.1)
            await check(channel, "cancellation", VALID_BATCH, cancels=True)
            await check(channel, "deadline in the intake loop", allocate_request(), timeout=0.1)
            await check(channel, "cancellation there", allocate_request(), cancels=True)

    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            leader = await cluster.leader()
            follower, _ = await cluster.followers()
            async with grpc.aio.insecure_channel(follower.address) as channel:
                # The follower's stream to the leader stays open, with a call of its own.
                await send(channel, "unary", allocate_request())
                await until(lambda: leader.server._call_streams)
                with gc_paused():
                    gc.collect(0)
                    tracemalloc.start()
                    try:
                        await refuse_calls(channel)
                    finally:
                        tracemalloc.stop()

    run(scenario())


@pytest.mark.parametrize(
    ("message", "field"),
    [
        (pb.ApplyRequest(forms=[{}] * 40_000), "forms"),
        (pb.AllocateRequest(terms={"roles": [{}] * 40_000}), "terms.roles"),
        (pb.ApplyRequest(forms=[{"terms": {"roles": [{}] * 200}}] * 200), "forms.terms.roles"),
    ],
    ids=["top", "nested", "spread"],
)
def test_nested_messages_are_counted_before_parsing(monkeypatch, message, field):
    data = message.SerializeToString()
    assert parse_message(type(message), data) == message
    monkeypatch.setattr(item_counts, "NESTED_MESSAGES_MAX", 39_999)
    with pytest.raises(InvalidRequest) as caught:
        parse_message(type(message), data)
    assert caught.value.field == field


def test_large_requests_are_shed_while_their_bytes_are_at_the_limit(tmp_path, run, monkeypatch):
    monkeypatch.setattr(interceptors, "BULK_BYTES_MAX", SIZE)
    large = pb.ApplyRequest(forms=[allocate_request()] * 1_000, form=[1]).SerializeToString()
    large += pb.ApplyRequest(forms=[LONG_NAME]).SerializeToString()

    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            dispatcher = transport._dispatcher
            apply = dispatcher.rpcs[APPLY]
            proceed = asyncio.Event()
            first = asyncio.create_task(dispatcher.unary(apply, large, Call(), proceed.wait))
            await asyncio.sleep(0)
            with pytest.raises(Overloaded, match="large requests"):
                await dispatcher.unary(apply, large, Call())
            small = allocate_request().SerializeToString()
            assert await dispatcher.unary(dispatcher.rpcs[ALLOCATE], small, Call())
            proceed.set()
            assert await first
            assert await dispatcher.unary(apply, large, Call())

    run(scenario())

"""Spans of the managers and an embedded replica, under the application's tracer provider."""

import asyncio
from unittest.mock import Mock

import pytest
from opentelemetry.proto.trace.v1.trace_pb2 import Status

from raftalloc import ResourceManager, SyncResourceManager
from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.client.client import Client
from raftalloc.errors import Rejected
from raftalloc.server.embedded import open_embedded
from tools.support.waiting import until

NODE = fleet_pb2.RegisterNodeRequest(node_id="m1", capacity={"cpu": 8000}, static=True)
REQUEST = allocator_pb2.AllocateRequest(agent_id="analyzer", resources={"cpu": 1000})


def with_client(directory, scenario):
    async def wrapped():
        replica = await open_embedded(directory)
        try:
            async with Client(transport=replica.transport) as client:
                await client.fleet.register_node(NODE)
                return await scenario(client, replica)
        finally:
            await replica.close()

    return wrapped()


def test_the_blocking_manager_carries_the_trace_to_its_thread(tmp_path, receiver, span, run):
    with SyncResourceManager(data_dir=str(tmp_path)) as manager, span("blocking"):
        manager.set_quota("team", {"cpu": 1})
    run(until(lambda: receiver.paths("blocking", "raftalloc.apply")))


@pytest.mark.slow
def test_renewals_do_not_extend_the_trace_that_acquired(tmp_path, receiver, span, run):
    async def scenario():
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.client.fleet.register_node(NODE)
            with span("holder"):
                async with manager.acquire(cpu=1, agent_id="analyzer", lease_ttl=3):
                    await until(lambda: receiver.find("client Allocator/Renew"))
        await until(lambda: receiver.paths("holder", "server Allocator/Release"))

    run(scenario())
    assert receiver.paths("holder", "server Allocator/Allocate")
    assert not receiver.paths("holder", "client Allocator/Renew")


def test_calls_that_share_an_entry_are_whole_and_linked(tmp_path, receiver, span, run):
    async def scenario(client, _):
        async def allocate():
            with span("shared"):
                await client.allocator.allocate(REQUEST)

        await asyncio.gather(*(allocate() for _ in range(3)))
        await until(lambda: len(receiver.paths("shared", "raftalloc.apply")) == 3)

    run(with_client(tmp_path, scenario))
    first, *others = (path[-1] for path in receiver.paths("shared", "raftalloc.commit"))
    assert first.attributes["raftalloc.entry.commands"] >= 3
    assert [each.links for each in others] == [{first.proto.span_id}] * 2


def test_a_rejection_is_not_an_error(tmp_path, receiver, span, run):
    async def scenario(client, _):
        release = allocator_pb2.ReleaseRequest(allocation_id=99, fencing_token=1, agent_id="a")
        with span("rejected"), pytest.raises(Rejected) as caught:
            await client.allocator.release(release)
        await until(lambda: receiver.paths("rejected", "raftalloc.apply"))
        return caught.value.code

    code = run(with_client(tmp_path, scenario))
    ((_, *path),) = receiver.paths("rejected", "raftalloc.apply")
    assert {each.proto.status.code for each in path} == {Status.STATUS_CODE_UNSET}
    assert {each.attributes["raftalloc.rejection.code"] for each in path} == {code}


@pytest.mark.slow
def test_an_outage_is_an_error(tmp_path, receiver, span, run):
    async def scenario(client, replica):
        await replica.close()
        with span("outage"), pytest.raises(Exception, match="stop"):
            await client.allocator.allocate(REQUEST, timeout=0.2)
        await until(lambda: receiver.paths("outage", "raftalloc.commit"))

    run(with_client(tmp_path, scenario))
    _, *path = receiver.paths("outage", "raftalloc.commit")[0]
    assert {each.proto.status.code for each in path} == {Status.STATUS_CODE_ERROR}
    assert all(each.attributes["error.type"] for each in path)


@pytest.mark.parametrize("header", ["", "nonsense", "00-" + "0" * 32 + "-" + "0" * 16 + "-01"])
def test_a_malformed_context_starts_a_new_trace(tmp_path, receiver, provider, run, header):
    async def scenario(_, replica):
        receiver.spans.clear()
        await replica.transport.unary(
            "/raftalloc.api.v1.Allocator/Allocate",
            REQUEST,
            allocator_pb2.AllocateResponse,
            timeout=30,
            metadata=[("traceparent", header)],
        )
        await until(lambda: receiver.paths("server Allocator/Allocate", "raftalloc.apply"))

    run(with_client(tmp_path, scenario))


@pytest.mark.slow
def test_a_failing_sampler_is_counted_and_fails_no_call(tmp_path, provider, run, monkeypatch):
    monkeypatch.delenv("RAFTALLOC_STRICT_OBSERVERS")
    provider.sampler = Mock(should_sample=Mock(side_effect=RuntimeError("broken sampler")))

    async def scenario(client, replica):
        assert (await client.allocator.allocate(REQUEST)).HasField("granted")
        return replica._replica.metrics.render().decode()

    metrics = run(with_client(tmp_path, scenario))
    assert float(metrics.split('observer="tracing"} ')[1].split()[0]) > 0

"""Three real replicas, configured by OTEL_* variables, export whole traces to an OTLP receiver."""

import asyncio
import json
from pathlib import Path

import grpc
import pytest
from opentelemetry import propagate, trace

from raftalloc.api.v1 import allocator_pb2, allocator_pb2_grpc, fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.rpc.routing import Router
from tools.support.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

REQUEST = allocator_pb2.AllocateRequest(agent_id="analyzer", resources={"cpu": 1000})


@pytest.fixture(scope="module")
def cluster(receiver, tmp_path_factory):
    settings = {
        "logging": {"level": "debug", "format": "json"},
        "storage": {"event_store": "inline"},
    }
    cluster = LocalCluster.create(
        tmp_path_factory.mktemp("traced"), any_ports=True, settings=settings
    )

    async def prepare():
        await cluster.wait_leader(seconds=90)
        await cluster.close()
        async with connect(cluster) as client:
            await client.fleet.register_node(
                fleet_pb2.RegisterNodeRequest(node_id="m1", capacity={"cpu": 10**6}, static=True)
            )

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", receiver.endpoint)
        patch.setenv("OTEL_BSP_SCHEDULE_DELAY", "20")
        patch.setenv("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment.name=test")
        cluster.start()
    try:
        asyncio.run(prepare())
        yield cluster
    finally:
        asyncio.run(cluster.stop())


def connect(cluster):
    return Client(cluster.endpoints, tls=cluster.tls, timeout=60.0)


def labels(path):
    return [span.label for span in path]


def test_one_trace_covers_forwarding_commit_and_apply(cluster, receiver, span, run, monkeypatch):
    async def scenario():
        leader = await cluster.wait_leader()
        await cluster.close()
        follower = next(name for name in cluster.replica_ids if name != leader)
        monkeypatch.setattr(Router, "pick", lambda _: cluster.endpoint(follower))
        async with connect(cluster) as client:
            await client.allocator.allocate(REQUEST)  # Opens the session.
            with span("checkout"):
                await client.allocator.allocate(REQUEST)
        await until(lambda: receiver.paths("checkout", "raftalloc.apply"))
        return leader, follower

    leader, follower = run(scenario())
    (path,) = receiver.paths("checkout", "raftalloc.apply")
    assert labels(path) == [
        "checkout",
        "raftalloc.allocate",
        "client Allocator/Allocate",
        "server Allocator/Allocate",
        "client Allocator/Allocate",
        "server Allocator/Allocate",
        "raftalloc.apply",
    ]
    assert [each.resource["service.instance.id"] for each in path[3:]] == [
        f"local/{name}" for name in (follower, follower, leader, leader)
    ]
    *_, server, apply = path
    assert server.resource["service.name"] == "raftallocd"
    assert server.resource["deployment.environment.name"] == "test"
    assert server.attributes["rpc.response.status_code"] == "OK"
    assert apply.attributes["raftalloc.outcome"] == "granted"
    (commit,) = receiver.find("raftalloc.commit", apply.proto.trace_id)
    assert commit.proto.parent_span_id == server.proto.span_id
    times = [
        server.proto.start_time_unix_nano,
        commit.proto.start_time_unix_nano,
        commit.proto.events[0].time_unix_nano,
        commit.proto.end_time_unix_nano,
        apply.proto.start_time_unix_nano,
        apply.proto.end_time_unix_nano,
        server.proto.end_time_unix_nano,
    ]
    assert times == sorted(times)
    for name, logged in ((follower, path[3]), (leader, server)):
        lines = cluster.log(name).read_text().splitlines()
        (record,) = [json.loads(line) for line in lines if logged.proto.span_id.hex() in line]
        assert record["trace_id"] == logged.proto.trace_id.hex()
        assert record["request_id"] == server.attributes["raftalloc.request.id"]


@pytest.mark.parametrize(("call", "method"), [("allocate", "Apply"), ("get", "Get")])
def test_a_batch_continues_a_sampled_trace_and_links_the_others(
    cluster, receiver, span, run, call, method
):
    root, leaf = f"batched {call}", f"server Allocator/{method}"

    async def scenario():
        async with connect(cluster) as client:
            granted = (await client.allocator.allocate(REQUEST)).granted.allocations[0]
            request = REQUEST if call == "allocate" else allocator_pb2.GetRequest(id=granted.id)
            send = getattr(client.allocator, call)

            async def unsampled():
                with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(1, 1, True))):
                    await send(request)

            async def sampled():
                with span(root):
                    await send(request)

            await asyncio.gather(unsampled(), sampled(), sampled(), sampled())
        await until(lambda: receiver.paths(root, leaf))
        await until(lambda: len(receiver.paths(root, f"raftalloc.{call}")) == 3)

    run(scenario())
    path = receiver.paths(root, leaf)[0]
    _, first, batch, *_ = path
    assert labels(path)[1:4] == [
        f"raftalloc.{call}",
        "raftalloc.batch",
        f"client Allocator/{method}",
    ]
    assert batch.attributes["raftalloc.batch.calls"] == 4
    others = [each for _, each in receiver.paths(root, f"raftalloc.{call}") if each != first]
    assert batch.links == {each.proto.span_id for each in others}
    assert [each.links for each in others] == [{batch.proto.span_id}] * 2


def test_streamed_requests_join_the_callers_trace(cluster, receiver, span, run):
    files = (cluster.tls.ca, cluster.tls.key, cluster.tls.certificate)
    credentials = grpc.ssl_channel_credentials(*(Path(each).read_bytes() for each in files))

    async def scenario():
        leader = cluster.endpoint(await cluster.wait_leader())
        await cluster.close()
        async with grpc.aio.secure_channel(leader, credentials) as channel:
            stub = allocator_pb2_grpc.AllocatorStub(channel)
            with span("import"):
                headers = {}
                propagate.inject(headers)
                call = stub.AllocateStream(iter([REQUEST]), metadata=tuple(headers.items()))
                return [each async for each in call]

    assert [each.HasField("granted") for each in run(scenario())] == [True]
    run(until(lambda: receiver.paths("import", "raftalloc.apply")))
    (path,) = receiver.paths("import", "raftalloc.apply")
    assert labels(path)[:2] == ["import", "server Allocator/Allocate"]

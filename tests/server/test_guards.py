"""Malformed, oversized and excessive input against a real replica on loopback.

tests/guards.md lists these tests with those of the other guards.
"""

import asyncio
import pickle
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from raftalloc.api.v1 import admin_pb2, allocator_pb2, events_pb2, types_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.runtime.system import SystemClock
from raftalloc.server.transport.grpc_server import STREAMS_MAX
from tests.server.support import http2
from tests.server.support.calls import allocate_request, call_rpc, register
from tools.support.waiting import WAIT_TIMEOUT_S, until

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from tests.conftest import Run

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
Code = grpc.StatusCode
ALLOCATE = "Allocator/Allocate"
INT64_MAX = (1 << 63) - 1
VALID = allocate_request(resources={"cpu": 1}).SerializeToString()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    # Nested, so that a name which escapes the cluster's directory stays apart from other tests.
    directory = tmp_path_factory.mktemp("guards") / "cluster"
    directory.mkdir()
    local = LocalCluster.create(
        directory, replicas=1, any_ports=True, settings={"tls": {"mode": "off"}}
    )

    async def start() -> None:
        local.start()
        await local.wait_leader()
        await register(local.transport("n1"))
        await local.close()

    try:
        asyncio.run(start())
        yield local
    finally:
        asyncio.run(local.stop())


@pytest.fixture
def check(cluster: LocalCluster, run: Run) -> Callable[..., None]:
    """Run a scenario on a transport, then check that the replica still commits and logged no bug."""

    async def checked(scenario: Callable[[GrpcTransport], Awaitable[None]]) -> None:
        transport = GrpcTransport(cluster.endpoint("n1"))
        try:
            await scenario(transport)
        finally:
            await transport.close()
        await assert_commits(cluster)
        assert "Traceback" not in cluster.log("n1").read_text()

    return lambda scenario: run(checked(scenario))


async def assert_commits(cluster: LocalCluster) -> None:
    async with Client(cluster.endpoints, timeout=WAIT_TIMEOUT_S) as client:
        response = await client.allocator.allocate(allocate_request(resources={"cpu": 1}))
        assert response.granted.allocations


async def grant(transport: GrpcTransport, **fields: Any) -> types_pb2.Allocation:
    request = allocate_request(resources={"cpu": 2}, **fields)
    return (await call_rpc(transport, ALLOCATE, request)).granted.allocations[0]


async def fetch(transport: GrpcTransport, allocation_id: int) -> types_pb2.Allocation:
    request = allocator_pb2.GetRequest(id=allocation_id)
    return (await call_rpc(transport, "Allocator/Get", request)).allocation


async def send_raw(cluster: LocalCluster, data: bytes, **options: Any) -> grpc.StatusCode:
    async with grpc.aio.insecure_channel(cluster.endpoint("n1")) as channel:
        send: Any = channel.unary_unary(f"/raftalloc.api.v1.{ALLOCATE}")
        return await send(data, timeout=WAIT_TIMEOUT_S, **options).code()


def unknown_field(content: bytes) -> bytes:
    """Encode field 2000, which no message has, with a four-byte length."""
    size = len(content)
    length = bytes([size & 127 | 128, size >> 7 & 127 | 128, size >> 14 & 127 | 128, size >> 21])
    return b"\x82\x7d" + length + content


@pytest.mark.parametrize(
    ("data", "options", "code"),
    [
        pytest.param(VALID + unknown_field(bytes(5 << 20)), {}, Code.RESOURCE_EXHAUSTED, id="5 MB"),
        pytest.param(
            VALID, {"metadata": [("x", "y" * (64 << 10))]}, Code.RESOURCE_EXHAUSTED, id="metadata"
        ),
        pytest.param(
            VALID + unknown_field(bytes(1 << 20)), {}, Code.INVALID_ARGUMENT, id="unknown field"
        ),
        pytest.param(
            VALID + b"\x83\x7d" * 1_000 + b"\x84\x7d" * 1_000,
            {},
            Code.INVALID_ARGUMENT,
            id="nesting",
        ),
        pytest.param(pickle.dumps(print), {}, Code.INVALID_ARGUMENT, id="pickle"),
    ],
)
def test_oversized_and_malformed_messages_are_rejected_before_the_log(
    cluster, check, data, options, code
):
    async def scenario(transport: GrpcTransport) -> None:
        before = await call_rpc(transport, "Admin/Status", admin_pb2.StatusRequest())
        assert await send_raw(cluster, data, **options) is code
        after = await call_rpc(transport, "Admin/Status", admin_pb2.StatusRequest())
        assert after.grants_total == before.grants_total

    check(scenario)


@pytest.mark.slow
def test_size_limit_applies_during_decompression(cluster, check):
    def peak_bytes() -> int:
        lines = Path(f"/proc/{cluster.pid('n1')}/status").read_text().splitlines()
        return next(int(line.split()[1]) << 10 for line in lines if line.startswith("VmHWM"))

    async def scenario(_: GrpcTransport) -> None:
        gzip = grpc.Compression.Gzip
        assert await send_raw(cluster, VALID, compression=gzip) is Code.OK
        before = peak_bytes()
        expands = VALID + unknown_field(bytes(250 << 20))
        assert await send_raw(cluster, expands, compression=gzip) is Code.RESOURCE_EXHAUSTED
        assert peak_bytes() - before < 100 << 20

    check(scenario)


def test_names_are_compared_exactly_and_never_used_as_paths(cluster, check):
    twins = [
        ("caf\u00e9", "cafe\u0301"),
        ("a\u200bb", "ab"),
        ("\u202eab", "ba"),
        ("../../escaped", "escaped"),
        ("\U0001f680", "\U0001f680\ufe0f"),
    ]

    async def scenario(transport: GrpcTransport) -> None:
        for name, twin in twins:
            held = await grant(transport, agent_id=name, workflow_id=name)
            assert (held.agent_id, held.workflow_id) == (name, name)
            release = allocator_pb2.ReleaseRequest(
                allocation_id=held.id, fencing_token=held.fencing_token, agent_id=twin
            )
            with pytest.raises(Rejected) as caught:
                await call_rpc(transport, "Allocator/Release", release)
            assert caught.value.code == "WRONG_OWNER"
        await call_rpc(transport, "Admin/Snapshot", admin_pb2.SnapshotRequest())

    check(scenario)
    assert not list(cluster.directory.parent.rglob("escaped*"))


def test_extreme_lease_times_are_rejected_or_do_not_overflow(check):
    async def scenario(transport: GrpcTransport) -> None:
        for field in ("lease_ttl_ms", "duration_ms", "wait_ms"):
            for value in (-1, DURATION_MS_MAX + 1, INT64_MAX):
                with pytest.raises(InvalidRequest) as caught:
                    await grant(transport, **{field: value})
                assert caught.value.field == field
        held = await grant(transport, lease_ttl_ms=DURATION_MS_MAX)
        assert held.expires_ms - held.granted_ms == DURATION_MS_MAX
        renew = allocator_pb2.RenewRequest(
            allocation_id=held.id,
            fencing_token=held.fencing_token,
            agent_id=held.agent_id,
            extension_ms=INT64_MAX,
        )
        with pytest.raises(InvalidRequest, match="extension_ms"):
            await call_rpc(transport, "Allocator/Renew", renew)

    check(scenario)


def test_time_claimed_by_the_client_is_ignored(check):
    async def scenario(transport: GrpcTransport) -> None:
        request = allocate_request(resources={"cpu": 1})
        claimed = {"date": "Mon, 01 Jan 2001 00:00:00 GMT", "raftalloc_time_ms": "1"}
        before = await call_rpc(transport, "Admin/Status", admin_pb2.StatusRequest())
        (held,) = (await call_rpc(transport, ALLOCATE, request, **claimed)).granted.allocations
        assert before.clock_ms <= held.granted_ms <= SystemClock().wall_ms() + 60_000

    check(scenario)


def test_stale_token_or_a_reused_key_leaves_the_allocation_unchanged(check):
    async def scenario(transport: GrpcTransport) -> None:
        key = types_pb2.Idempotency(key="guard")
        held = await fetch(transport, (await grant(transport, idempotency=key)).id)
        stale = {
            "allocation_id": held.id,
            "fencing_token": held.fencing_token + 1,
            "agent_id": held.agent_id,
        }
        for method, request in (
            ("Release", allocator_pb2.ReleaseRequest(**stale)),
            ("Resize", allocator_pb2.ResizeRequest(**stale, resources={"cpu": 1})),
        ):
            with pytest.raises(Rejected) as caught:
                await call_rpc(transport, f"Allocator/{method}", request)
            assert caught.value.code == "STALE_TOKEN"
        reused = await call_rpc(transport, ALLOCATE, allocate_request(idempotency=key))
        assert reused.rejected.code == "KEY_REUSED"
        assert await fetch(transport, held.id) == held

    check(scenario)


def test_constraints_are_not_patterns(check):
    async def scenario(transport: GrpcTransport) -> None:
        pattern = types_pb2.Constraint(
            key="(a+)+$[", operator=types_pb2.Constraint.OPERATOR_NOT_IN, values=["(" * 256]
        )
        assert (await grant(transport, constraints=[pattern])).node_id == "n1"
        pattern.values[0] = "(" * 4_096
        with pytest.raises(InvalidRequest, match="too long"):
            await grant(transport, constraints=[pattern])

    check(scenario)


@pytest.mark.parametrize("index", [-1, 1 << 40, INT64_MAX])
def test_watch_from_an_impossible_index_fails(cluster, check, index):
    async def scenario(_: GrpcTransport) -> None:
        async with Client(cluster.endpoints) as client:
            with pytest.raises(InvalidRequest) as caught:
                await anext(client.events.watch(events_pb2.WatchRequest(from_index=index)))
            assert caught.value.field == "from_index"

    check(scenario)


def test_ping_flood_ends_the_connection(cluster, check):
    async def scenario(_: GrpcTransport) -> None:
        async with http2.connect(cluster.config.replica("n1").grpc) as connection:
            await connection.send(http2.frame(http2.PING, bytes(8)) * 100)
            await until(lambda: connection.is_closed)
            assert connection.goaway == b"too_many_pings"

    check(scenario)


@pytest.mark.slow
def test_commits_continue_during_rapid_resets(cluster, check):
    async def scenario(_: GrpcTransport) -> None:
        async with http2.connect(cluster.config.replica("n1").grpc) as connection:
            for first in range(0, 10_000, 2_000):
                calls = range(first, first + 2_000)
                await connection.send(
                    b"".join(http2.start_call(n, ALLOCATE) + http2.cancel_call(n) for n in calls)
                )
                await assert_commits(cluster)

    check(scenario)


@pytest.mark.slow
def test_calls_that_never_send_a_request_are_limited(cluster, check):
    async def scenario(_: GrpcTransport) -> None:
        async with http2.connect(cluster.config.replica("n1").grpc) as connection:
            # In steps, because gRPC also drops calls that arrive faster than they are accepted.
            for first in range(0, 10_000, 500):
                calls = range(first, first + 500)
                await connection.send(b"".join(http2.start_call(n, ALLOCATE) for n in calls))
                await assert_commits(cluster)
            excess = 10_000 - STREAMS_MAX
            await until(
                lambda: connection.is_closed or connection.received[http2.RST_STREAM] >= excess
            )

    check(scenario)

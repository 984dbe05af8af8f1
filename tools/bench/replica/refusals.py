"""The memory of a replica after a thousand refused calls of the largest size, against its idle memory.

The calls cycle through the routes and the reasons for refusal. They go to a follower, so that it is
measured as well as the leader to which it forwards them.
"""

import asyncio
from contextlib import suppress
from itertools import cycle, islice
from typing import TYPE_CHECKING, Any, Final

import grpc

from raftalloc.api import multiplex
from raftalloc.api.v1 import allocator_pb2, calls_pb2, events_pb2, quotas_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.rpc.channels import SecureChannels
from raftalloc.config.options import Limits
from tools.bench.profiling.machine import resident_mb
from tools.bench.registry import Bench, Context
from tools.bench.support import harness

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from google.protobuf.message import Message

    from tools.bench.figures import Figures

NAME: Final = "refusals"
CALLS: Final = 1_000
CALLS_QUICK: Final = 20
TARGET: Final = 1.25
SETTLE_SECONDS: Final = 2.0
REQUEST_BYTES: Final = Limits().message_bytes - 1_024
_ROLES: Final = ("leader", "follower")
_PACKAGE: Final = "/raftalloc.api.v1"


async def measure(context: Context) -> None:
    """Measure both replicas when idle, at their highest between two calls, and afterwards."""
    async with harness.started(context.directory / NAME, 1, kind=LocalCluster) as running:
        cluster = running.replicas
        await running.wait_compiled()
        await asyncio.sleep(SETTLE_SECONDS)
        follower = next(name for name in cluster.replica_ids if name != running.leader)
        pids = cluster.pid(running.leader), cluster.pid(follower)

        def sample() -> list[float]:
            return [resident_mb(pid, children=False) for pid in pids]

        def record(label: str, values: list[float]) -> None:
            for role, value in zip(_ROLES, values, strict=True):
                context.figures.add(NAME, f"{role}, {label}", value, "MB")

        highest = sample()
        record("idle", highest)
        channel = SecureChannels(cluster.endpoint(follower), cluster.tls, ()).current().raw
        async with channel:
            calls = cycle(build_calls(channel))
            for call in islice(calls, CALLS_QUICK if context.quick else CALLS):
                await call()
                highest = list(map(max, highest, sample()))
            await asyncio.sleep(SETTLE_SECONDS)
            record("afterwards", sample())
        record("highest", highest)


def build_calls(channel: Any) -> list[Callable[[], Awaitable[None]]]:
    """Return one call for each route and reason. Each asserts that it is refused."""
    request = harness.request(1, 1_000, 1_024)
    too_many_rows = _repeat(allocator_pb2.AllocateBatchRequest(requests=[request]))
    empty_forms = _repeat(allocator_pb2.ApplyRequest(forms=[{}]))
    empty_quotas = _repeat(quotas_pb2.ApplyQuotasRequest(nodes=[{}]))
    long_name = allocator_pb2.AllocateRequest(agent_id="a" * REQUEST_BYTES).SerializeToString()
    long_filter = events_pb2.WatchRequest(
        filter={"agent_id": "a" * REQUEST_BYTES}
    ).SerializeToString()
    part = calls_pb2.UnaryCall(id=1, method=f"{_PACKAGE}.Allocator/Apply", request=empty_forms)
    multiplexed = calls_pb2.MultiplexRequest(calls=[part]).SerializeToString()

    async def unary(method: str, data: bytes, **options: Any) -> None:
        call = channel.unary_unary(f"{_PACKAGE}.{method}")(data, **options)
        code = await call.code()
        assert code is not grpc.StatusCode.OK

    async def cancel() -> None:
        call = channel.unary_unary(f"{_PACKAGE}.Allocator/Allocate")(long_name)
        with suppress(TimeoutError, grpc.aio.AioRpcError):
            await asyncio.wait_for(call, 0.02)

    async def watch() -> None:
        call = channel.unary_stream(f"{_PACKAGE}.Events/Watch")(long_filter)
        code = await call.code()
        assert code is not grpc.StatusCode.OK

    async def stream() -> None:
        call = channel.stream_stream(f"{_PACKAGE}.Allocator/AllocateStream")(iter([long_name]))
        code = await call.code()
        assert code is not grpc.StatusCode.OK

    async def send_multiplexed() -> None:
        messages = channel.stream_stream(multiplex.PATH)(iter([multiplexed]))
        replies = b"".join([data async for data in messages])
        assert calls_pb2.MultiplexResponse.FromString(replies).results[0].code

    return [
        lambda: unary("Allocator/AllocateBatch", too_many_rows),
        lambda: unary("Allocator/Apply", empty_forms),
        lambda: unary("Quotas/ApplyQuotas", empty_quotas),
        lambda: unary("Allocator/Allocate", long_name),
        lambda: unary("Allocator/Allocate", long_name, metadata=[("authorization", "Bearer x")]),
        lambda: unary("Allocator/Allocate", long_name, timeout=0.02),
        cancel,
        watch,
        stream,
        send_multiplexed,
    ]


def _repeat(message: Message) -> bytes:
    """Repeat a message's lists up to the largest size, since concatenated messages merge."""
    data = message.SerializeToString()
    return data * (REQUEST_BYTES // len(data))


def relate(figures: Figures) -> None:
    """Compare the memory afterwards with the idle memory."""
    for role in _ROLES:
        figures.relate(
            f"{role} afterwards / idle (target: at most {TARGET})",
            (NAME, f"{role}, afterwards"),
            [(NAME, f"{role}, idle", 1.0)],
        )


BENCH: Final = Bench(NAME, "a replica's memory after large refused calls", measure, relate)

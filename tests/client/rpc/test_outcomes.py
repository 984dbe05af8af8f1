"""An error describes the whole call, not its last attempt, and streams respect their timeouts."""

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from raftalloc.api.v1 import allocator_pb2, events_pb2, types_pb2
from raftalloc.client.client import Client
from raftalloc.client.rpc.status import from_rpc_error
from raftalloc.errors import (
    Forbidden,
    NoLeader,
    OutcomeUnknown,
    Rejected,
    ReplicaFailed,
    Unavailable,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from tests.conftest import Run

ALLOCATE = "Allocator/Allocate"
WATCH = "Events/Watch"
REQUEST = allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1000})
GRANTED = allocator_pb2.AllocateResponse(
    granted=allocator_pb2.Granted(allocations=[types_pb2.Allocation(id=5)]), index=9
)


async def granted(request: Any, context: Any) -> Any:
    return GRANTED


def addresses(cluster: list[Any]) -> list[str]:
    return [replica.address for replica in cluster]


def fail_then_grant(fail: Callable[..., Any], *errors: Exception) -> Any:
    """Return a handler that fails with each error once, and then grants."""
    remaining = list(errors)

    async def handler(request: Any, context: Any) -> Any:
        if remaining:
            await fail(context, remaining.pop(0))
        return GRANTED

    return handler


def test_internal_error_is_retried_on_another_replica(
    run: Run, replicas: Any, fail: Callable[..., Any]
) -> None:
    async def scenario() -> None:
        async with replicas(2) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[ALLOCATE] = fail_then_grant(fail, *[ReplicaFailed("bug")] * 9)
            cluster[1].handlers[ALLOCATE] = granted
            assert await client.allocator.allocate(REQUEST) == GRANTED
            assert cluster[0].requests(ALLOCATE) == cluster[1].requests(ALLOCATE), (
                "the same attempt"
            )
            assert client.faults == 1

    run(scenario())


def test_internal_error_on_every_replica_fails_at_once(
    run: Run, replicas: Any, fail: Callable[..., Any]
) -> None:
    async def scenario() -> None:
        async with replicas(2) as cluster, Client(addresses(cluster), timeout=20.0) as client:
            for replica in cluster:
                replica.handlers[ALLOCATE] = fail_then_grant(fail, *[ReplicaFailed("bug")] * 9)
            with pytest.raises(ReplicaFailed, match="bug"):
                await client.allocator.allocate(REQUEST)
            assert client.faults == 2

    run(scenario())


def test_denial_after_a_lost_response_is_an_unknown_outcome(
    run: Run, replicas: Any, fail: Callable[..., Any]
) -> None:
    async def scenario() -> None:
        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[ALLOCATE] = fail_then_grant(
                fail, OutcomeUnknown("lost"), Forbidden("now")
            )
            with pytest.raises(OutcomeUnknown, match="earlier attempt may have been applied"):
                await client.allocator.allocate(REQUEST)
            cluster[0].handlers[ALLOCATE] = fail_then_grant(
                fail, NoLeader("none"), Forbidden("now")
            )
            with pytest.raises(Forbidden):
                await client.allocator.allocate(REQUEST)

    run(scenario())


def test_expired_session_after_a_lost_response_is_not_replaced(
    run: Run, replicas: Any, fail: Callable[..., Any]
) -> None:
    async def scenario() -> None:
        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            expired = Rejected("KEY_EXPIRED", "no longer kept")
            cluster[0].handlers[ALLOCATE] = fail_then_grant(fail, OutcomeUnknown("lost"), expired)
            with pytest.raises(Rejected, match="no longer kept"):
                await client.allocator.allocate(REQUEST)
            sent = cluster[0].requests(ALLOCATE)
            assert len(sent) == 2
            assert sent[0] == sent[1]

    run(scenario())


@pytest.mark.slow
def test_opening_a_session_respects_the_call_deadline(
    run: Run, replicas: Any, fail: Callable[..., Any]
) -> None:
    async def scenario() -> None:
        async with replicas(1) as cluster, Client(addresses(cluster), timeout=20.0) as client:

            async def silent(request: Any, context: Any) -> Any:
                await asyncio.sleep(30)

            cluster[0].handlers["Allocator/OpenSession"] = silent
            with pytest.raises(Unavailable):
                await client.allocator.allocate(REQUEST, timeout=0.3)

    run(scenario())


@pytest.mark.parametrize(
    ("code", "text", "expected"),
    [
        (grpc.StatusCode.INTERNAL, "Received RST_STREAM with error code 2", OutcomeUnknown),
        (
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            "CLIENT: Received message larger than max (9 vs. 4)",
            OutcomeUnknown,
        ),
        (grpc.StatusCode.UNAVAILABLE, "Socket closed", OutcomeUnknown),
        (grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses", Unavailable),
    ],
)
def test_transport_error_is_an_unknown_outcome_unless_unsent(
    code: grpc.StatusCode, text: str, expected: type[Exception]
) -> None:
    empty = grpc.aio.Metadata()
    error = grpc.aio.AioRpcError(code, empty, empty, details=text)
    assert type(from_rpc_error(error, "here", ALLOCATE)) is expected


def test_watch_reconnects_any_number_of_times_within_its_timeout(
    run: Run, replicas: Any, fail: Callable[..., Any]
) -> None:
    async def scenario() -> None:
        remaining = 60

        async def failing(request: Any, context: Any) -> AsyncIterator[Any]:
            nonlocal remaining
            remaining -= 1
            if remaining:
                await fail(context, Unavailable("gone"))
            yield events_pb2.WatchResponse(index=4)
            await asyncio.sleep(60)

        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            client._caller.backoff = no_backoff  # type: ignore[method-assign]
            cluster[0].handlers[WATCH] = failing
            async with contextlib.aclosing(client.events.watch(timeout=20.0)) as stream:
                assert (await anext(stream)).index == 4
            assert client.faults == 59

    run(scenario())


@pytest.mark.slow
def test_watch_fails_after_its_timeout(run: Run, replicas: Any, fail: Callable[..., Any]) -> None:
    async def scenario() -> None:
        async def failing(request: Any, context: Any) -> AsyncIterator[Any]:
            await fail(context, Unavailable("gone"))
            yield

        async with replicas(1) as cluster, Client(addresses(cluster), timeout=60.0) as client:
            cluster[0].handlers[WATCH] = failing
            with pytest.raises(Unavailable):
                async with (
                    asyncio.timeout(5),
                    contextlib.aclosing(client.events.watch(timeout=0.4)) as stream,
                ):
                    await anext(stream)

    run(scenario())


async def no_backoff(count: int, deadline: float) -> None:
    await asyncio.sleep(0)

"""Routing, retries and idempotency of unary calls."""

import asyncio
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.api.v1 import admin_pb2, allocator_pb2, fleet_pb2, types_pb2, usage_pb2
from raftalloc.client.client import Client
from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.routing import Router
from raftalloc.client.rpc.sessions import WINDOW
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import (
    Compacted,
    Forbidden,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    Rejected,
    Unavailable,
)
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.conftest import Run

ALLOCATE = "Allocator/Allocate"
REQUEST = allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1000})
GRANTED = allocator_pb2.AllocateResponse(
    granted=allocator_pb2.Granted(allocations=[types_pb2.Allocation(id=5)]), index=9
)


async def granted(request: Any, context: Any) -> Any:
    return GRANTED


def addresses(cluster: list[Any]) -> list[str]:
    return [replica.address for replica in cluster]


def test_write_gets_a_sequence_number_without_changing_the_request(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[ALLOCATE] = granted
            assert await client.allocator.allocate(REQUEST) == GRANTED
            await client.allocator.allocate(REQUEST)
            sequences = [
                (each.idempotency.session, each.idempotency.sequence)
                for each in cluster[0].requests(ALLOCATE)
            ]
            assert sequences == [(7, 1), (7, 2)]
            assert not REQUEST.HasField("idempotency")

    run(scenario())


def test_explicit_idempotency_is_kept(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[ALLOCATE] = granted
            keyed = allocator_pb2.AllocateRequest(
                agent_id="a", idempotency=types_pb2.Idempotency(key="mine")
            )
            await client.allocator.allocate(keyed)
            assert cluster[0].requests(ALLOCATE) == [keyed]

    run(scenario())


def test_leader_hint_routes_later_calls(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(3) as cluster, Client(addresses(cluster)) as client:
            for replica in cluster:
                replica.handlers[ALLOCATE] = granted
                replica.leader = cluster[2].address
            await client.allocator.allocate(REQUEST)
            await client.allocator.allocate(REQUEST)
            assert client.leader == cluster[2].address
            assert not cluster[0].requests(ALLOCATE)  # only the session was opened there
            assert len(cluster[2].requests(ALLOCATE)) == 2

    run(scenario())


@pytest.mark.parametrize("error", [NoLeader("none"), OutcomeUnknown("lost"), NotLeader("")])
def test_transient_error_is_retried_elsewhere_with_the_same_idempotency(
    run: Run, replicas: Any, fail: Callable[..., Any], error: Exception
) -> None:
    async def scenario() -> None:
        attempts: list[Any] = []

        async def broken_once(request: Any, context: Any) -> Any:
            attempts.append(request)
            if len(attempts) == 1:
                await fail(context, error)
            return GRANTED

        async with replicas(2) as cluster, Client(addresses(cluster)) as client:
            for each in cluster:
                each.handlers[ALLOCATE] = broken_once
            assert await client.allocator.allocate(REQUEST) == GRANTED
            assert [len(each.requests(ALLOCATE)) for each in cluster] == [1, 1]
            assert attempts[0] == attempts[1]
            assert attempts[0].idempotency.session == 7

    run(scenario())


def test_not_leader_redirects_the_call(run: Run, replicas: Any, fail: Callable[..., Any]) -> None:
    async def scenario() -> None:
        async with replicas(3) as cluster, Client(addresses(cluster)) as client:

            async def redirect(request: Any, context: Any) -> None:
                await fail(context, NotLeader(cluster[2].address), leader=cluster[2].address)

            cluster[0].handlers[ALLOCATE] = redirect
            cluster[2].handlers[ALLOCATE] = granted
            await client.allocator.allocate(REQUEST)
            assert len(cluster[0].requests(ALLOCATE)) == 1
            assert not cluster[1].requests(ALLOCATE)

    run(scenario())


def test_stopped_replica_is_skipped(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(2) as cluster, Client(addresses(cluster)) as client:
            for replica in cluster:
                replica.handlers[ALLOCATE] = granted
            await client.allocator.allocate(REQUEST)
            await cluster[0].stop()
            await client.allocator.allocate(REQUEST)
            assert len(cluster[1].requests(ALLOCATE)) == 1

    run(scenario())


def test_silent_replica_is_skipped_after_the_attempt_timeout(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async def silent(request: Any, context: Any) -> None:
            await asyncio.Event().wait()

        async with (
            replicas(2) as cluster,
            Client(addresses(cluster), attempt_timeout=0.2, timeout=WAIT_TIMEOUT_S) as client,
        ):
            cluster[0].handlers[ALLOCATE] = silent
            cluster[1].handlers[ALLOCATE] = granted
            assert await client.allocator.allocate(REQUEST) == GRANTED

    run(scenario())


@pytest.mark.slow
def test_timeout_reports_whether_the_call_may_have_been_applied(
    run: Run, replicas: Any, fail: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def retry_once(_caller: Caller, count: int, deadline: float) -> None:
        """An attempt that the deadline cuts off has an unknown outcome, so start none near it."""
        if count:
            await asyncio.sleep(deadline - loop_time() + 0.1)

    monkeypatch.setattr(Caller, "backoff", retry_once)

    async def scenario() -> None:
        errors: list[Exception] = [NoLeader("none")]

        async def broken(request: Any, context: Any) -> None:
            await fail(context, errors[0])

        async with replicas(1) as cluster, Client(addresses(cluster), timeout=2) as client:
            cluster[0].handlers[ALLOCATE] = broken
            cluster[0].handlers["Usage/Utilization"] = broken
            with pytest.raises(Unavailable, match=r"after .* attempts; last error: .*none"):
                await client.allocator.allocate(REQUEST)
            errors[0] = OutcomeUnknown("lost")
            with pytest.raises(OutcomeUnknown, match="may have been applied"):
                await client.allocator.allocate(REQUEST)
            with pytest.raises(Unavailable):  # A read has no effect that could be unknown.
                await client.usage.utilization(usage_pb2.UtilizationRequest())

    run(scenario())


@pytest.mark.slow
def test_refused_connection_is_unavailable(
    run: Run, free_ports: Callable[[int], list[int]]
) -> None:
    async def scenario() -> None:
        async with Client([f"127.0.0.1:{port}" for port in free_ports(2)], timeout=0.4) as client:
            with pytest.raises(Unavailable):
                await client.allocator.allocate(REQUEST)

    run(scenario())


def test_overloaded_replica_is_retried(run: Run, replicas: Any, fail: Callable[..., Any]) -> None:
    async def scenario() -> None:
        async with replicas(2) as cluster, Client(addresses(cluster)) as client:

            async def first_overloaded(request: Any, context: Any) -> Any:
                if len(cluster[0].requests(ALLOCATE)) < 3:
                    await fail(context, Overloaded("full"))
                return GRANTED

            cluster[0].handlers[ALLOCATE] = first_overloaded
            await client.allocator.allocate(REQUEST)
            assert len(cluster[0].requests(ALLOCATE)) == 3
            assert not cluster[1].requests(ALLOCATE)

    run(scenario())


@pytest.mark.parametrize(
    "error",
    [
        InvalidRequest("resources.cpu", "is too much", "ask for less"),
        Rejected("QUOTA_EXCEEDED", "no", field="resources", remedy="wait", numbers={"limit": 3}),
        Forbidden("no"),
        Compacted(3, 40),
    ],
)
def test_definite_error_is_raised_intact_without_a_retry(
    run: Run, replicas: Any, fail: Callable[..., Any], error: Exception
) -> None:
    async def scenario() -> None:
        async def reject(request: Any, context: Any) -> None:
            await fail(context, error)

        async with replicas(2) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[ALLOCATE] = reject
            with pytest.raises(type(error)) as caught:
                await client.allocator.allocate(REQUEST)
            fields = {key: value for key, value in vars(error).items() if key != "args"}
            assert {key: getattr(caught.value, key) for key in fields} == fields
            assert str(error) in str(caught.value)
            assert len(cluster[0].requests(ALLOCATE)) == 1
            assert not cluster[1].received

    run(scenario())


def test_expired_session_is_replaced_if_nothing_was_applied(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        sessions = iter((7, 8))

        async def open_session(request: Any, context: Any) -> Any:
            return allocator_pb2.OpenSessionResponse(session=next(sessions))

        async def accept_new_session(request: Any, context: Any) -> Any:
            if request.idempotency.session == 7:
                expired = types_pb2.Rejection(code="KEY_EXPIRED")
                return allocator_pb2.AllocateResponse(rejected=expired)
            return GRANTED

        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers["Allocator/OpenSession"] = open_session
            cluster[0].handlers[ALLOCATE] = accept_new_session
            assert await client.allocator.allocate(REQUEST) == GRANTED

    run(scenario())


def test_expired_session_after_a_lost_response_is_not_retried(
    run: Run, replicas: Any, fail: Callable[..., Any]
) -> None:
    async def scenario() -> None:
        async with replicas(1) as cluster, Client(addresses(cluster)) as client:

            async def lost_then_expired(request: Any, context: Any) -> Any:
                if len(cluster[0].requests(ALLOCATE)) == 1:
                    await fail(context, OutcomeUnknown("lost"))
                expired = types_pb2.Rejection(code="KEY_EXPIRED")
                return allocator_pb2.AllocateResponse(rejected=expired)

            cluster[0].handlers[ALLOCATE] = lost_then_expired
            response = await client.allocator.allocate(REQUEST)
            assert response.rejected.code == "KEY_EXPIRED"
            assert len(cluster[0].requests(ALLOCATE)) == 2

    run(scenario())


def test_large_batch_gets_unique_sequences_across_sessions(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        opened = iter(range(1, 100))

        async def open_session(request: Any, context: Any) -> Any:
            return allocator_pb2.OpenSessionResponse(session=next(opened))

        async def all_granted(request: Any, context: Any) -> Any:
            return allocator_pb2.AllocateBatchResponse(responses=[GRANTED] * len(request.requests))

        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers["Allocator/OpenSession"] = open_session
            cluster[0].handlers["Allocator/AllocateBatch"] = all_granted
            batch = allocator_pb2.AllocateBatchRequest(requests=[REQUEST] * 10_000)
            await client.allocator.allocate_batch(batch)
            (sent,) = cluster[0].requests("Allocator/AllocateBatch")
            sequences = {(r.idempotency.session, r.idempotency.sequence) for r in sent.requests}
            assert len(sequences) == 10_000
            assert max(sequence for _, sequence in sequences) <= WINDOW

    run(scenario())


def test_stale_reads_rotate_among_replicas(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async def utilization(request: Any, context: Any) -> Any:
            return usage_pb2.UtilizationResponse(index=3)

        async with replicas(2) as cluster, Client(addresses(cluster)) as client:
            for replica in cluster:
                replica.handlers["Usage/Utilization"] = utilization
                replica.leader = cluster[0].address
            for _ in range(4):
                await client.usage.utilization(stale=True)
            assert [len(replica.received) for replica in cluster] == [2, 2]
            assert cluster[1].metadata[0]["raftalloc-read"] == "any"

    run(scenario())


def test_status_goes_to_the_given_endpoint(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(2) as cluster, Client(addresses(cluster)) as client:
            for number, replica in enumerate(cluster):

                async def status(request: Any, context: Any, number: int = number) -> Any:
                    return admin_pb2.StatusResponse(replica_id=f"r{number}")

                replica.handlers["Admin/Status"] = status
            response = await client.admin.status(endpoint=cluster[1].address)
            assert response.replica_id == "r1"

    run(scenario())


def test_list_all_follows_every_page(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async def list_nodes(request: Any, context: Any) -> Any:
            page = int(request.page_after or 0)
            return fleet_pb2.ListNodesResponse(
                nodes=[fleet_pb2.Node(node_id=f"n{page}")],
                next_page_after=str(page + 1) if page < 2 else "",
            )

        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers["Fleet/ListNodes"] = list_nodes
            found = [node.node_id async for node in client.fleet.list_all_nodes()]
            assert found == ["n0", "n1", "n2"]

    run(scenario())


@pytest.mark.parametrize(
    "endpoints", [[], ["nowhere"], ["h:0"], ["h:99999"], [":1"], "127.0.0.1:1"]
)
def test_invalid_endpoint_is_rejected(endpoints: Any) -> None:
    with pytest.raises(InvalidRequest, match="endpoints"):
        Client(endpoints)


@pytest.mark.parametrize("timeout", [0, -1, float("inf"), float("nan"), True, "1"])
def test_invalid_timeout_is_rejected(timeout: Any) -> None:
    with pytest.raises(InvalidRequest, match="timeout"):
        Client(["127.0.0.1:1"], timeout=timeout)


def test_status_skips_unreachable_replicas(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(2) as cluster, Client(addresses(cluster)) as client:
            status = admin_pb2.StatusResponse(replica_id="n2")

            async def handler(request: Any, context: Any) -> Any:
                return status

            cluster[1].handlers["Admin/Status"] = handler
            await cluster[0].stop()
            assert await client.admin.status() == status
            with pytest.raises(Unavailable):
                await client.admin.status(endpoint=cluster[0].address)
            await cluster[1].stop()
            with pytest.raises(Unavailable):
                await client.admin.status()

    run(scenario())


def test_membership_change_is_sent_once_to_a_leader_that_is_not_yet_connected(run):
    sent = []

    async def unary(method, _request, response_type, **_options):
        sent.append(method)
        return response_type(), {}

    transport = SimpleNamespace(unary=unary)
    router = Router(["a:1"], lambda _: transport, lambda: 0.0, is_connected=lambda _: False)
    router.leader = "b:1"
    caller = Caller(router, timeout=10, attempt_timeout=10)
    request = admin_pb2.AddReplicaRequest()
    run(caller.call_replica("", "AddReplica", request, admin_pb2.AddReplicaResponse))
    assert sent == ["AddReplica"]

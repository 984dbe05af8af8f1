"""Batched writes have the same results as individual calls, on an embedded replica."""

import asyncio
from typing import TYPE_CHECKING, Any, cast

import pytest

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.client import Client
from raftalloc.errors import (
    Forbidden,
    InvalidRequest,
    NoLeader,
    OutcomeUnknown,
    Rejected,
    Unavailable,
)
from tests.client.batching.support import (
    RecordingTransport,
    gather_outcomes,
    with_batching,
)
from tests.server.support.calls import allocate_request, call_rpc, embedded_transport, register
from tools.support.waiting import WAIT_TIMEOUT_S, until

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.client.rpc.transport import Transport
    from tests.conftest import Run


def varied_requests() -> list[allocator_pb2.AllocateRequest]:
    """Return requests that cover each outcome and each field that a grant repeats."""
    too_much = {"cpu": 7_000_000}
    alternative = types_pb2.Terms.Alternative(resources={"cpu": 20})
    fields: list[dict[str, Any]] = [
        {},
        {"agent_id": "b", "agent_type": "other", "priority": types_pb2.PRIORITY_HIGH},
        {"resources": {"cpu": 10, "api_quota": 5, "memory": 7}, "lease_ttl_ms": 60_000},
        {"duration_ms": 90_000, "non_preemptible": True},
        {"wait_ms": 60_000, "on_preempt": allocator_pb2.AllocateRequest.ON_PREEMPT_REQUEUE},
        {"resources": too_much},
        {"resources": {"cpu": 7_900}, "wait_ms": 60_000},
        {"resources": too_much, "terms": types_pb2.Terms(alternatives=[alternative])},
    ]
    return [allocate_request(**each) for each in fields]


def test_batched_responses_equal_individual_responses(tmp_path: Path, run: Run):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            recorder, batcher = await with_batching(transport)
            requests = varied_requests()
            responses = await asyncio.gather(
                *(call_rpc(batcher, "Allocator/Allocate", each) for each in requests)
            )
            assert recorder.names == ["Apply"]
            kinds = [response.WhichOneof("outcome") for response in responses]
            assert kinds == [*["granted"] * 5, "rejected", "queued", "granted"]
            packed = recorder.sent[-1][1]
            attempts = zip(packed.session, packed.sequence, strict=True)
            for request, attempt, response in zip(requests, attempts, responses, strict=True):
                request.idempotency.session, request.idempotency.sequence = attempt
                replay = await call_rpc(transport, "Allocator/Allocate", request)
                assert replay.replayed
                replay.replayed = False
                assert response == replay

    run(scenario())


def test_renewals_and_releases_share_the_batch(tmp_path: Path, run: Run):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            request = allocate_request(lease_ttl_ms=60_000)
            first, second = [
                await call_rpc(transport, "Allocator/Allocate", request) for _ in range(2)
            ]
            names = {"agent_id": "a_1"}
            to_renew, to_release = (
                {"allocation_id": each.id, "fencing_token": each.fencing_token, **names}
                for each in (*first.granted.allocations, *second.granted.allocations)
            )
            recorder, batcher = await with_batching(transport)
            renewed, released, granted, stale = await gather_outcomes(
                call_rpc(batcher, "Allocator/Renew", allocator_pb2.RenewRequest(**to_renew)),
                call_rpc(batcher, "Allocator/Release", allocator_pb2.ReleaseRequest(**to_release)),
                call_rpc(batcher, "Allocator/Allocate", request),
                call_rpc(batcher, "Allocator/Release", allocator_pb2.ReleaseRequest(**to_release)),
            )
            assert recorder.names == ["Apply"]
            got = await call_rpc(
                transport, "Allocator/Get", allocator_pb2.GetRequest(id=to_renew["allocation_id"])
            )
            assert renewed.allocation == got.allocation
            assert released.index == renewed.index == granted.index
            assert granted.granted.allocations[0].node_id == "n1"
            with pytest.raises(Rejected) as individual:
                await call_rpc(
                    transport, "Allocator/Release", allocator_pb2.ReleaseRequest(**to_release)
                )
            assert isinstance(stale, Rejected)
            assert vars(stale) == vars(individual.value)

    run(scenario())


@pytest.mark.usefixtures("small_batches")
def test_malformed_request_fails_only_its_caller(tmp_path: Path, run: Run):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            recorder, batcher = await with_batching(transport)
            bad = allocate_request(resources={"cpu": -1})
            good, rejected, missing = await gather_outcomes(
                call_rpc(batcher, "Allocator/Allocate", allocate_request()),
                call_rpc(batcher, "Allocator/Allocate", bad),
                call_rpc(batcher, "Allocator/Release", allocator_pb2.ReleaseRequest(agent_id="a")),
            )
            assert recorder.names == ["Apply"]
            assert good.HasField("granted")
            assert isinstance(rejected, InvalidRequest)
            with pytest.raises(InvalidRequest) as individual:
                await call_rpc(transport, "Allocator/Allocate", bad)
            assert vars(rejected) == vars(individual.value)
            assert isinstance(missing, InvalidRequest)
            assert missing.field == "allocation_id"

    run(scenario())


@pytest.mark.parametrize(
    ("waiting", "expected"),
    [(1, ["Allocate"]), (2, ["Allocate"] * 2), (3, ["Allocate"] * 3), (4, ["Apply"])],
)
def test_slow_leader_gets_a_batch_only_if_that_costs_it_less(
    tmp_path: Path, run: Run, waiting: int, expected: list[str]
):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            recorder, batcher = await with_batching(transport)
            await call_rpc(batcher, "Allocator/Allocate", allocate_request())
            assert recorder.names == ["Allocate"]
            recorder.unblocked.clear()
            calls = []
            for _ in range(2 + waiting):
                request = call_rpc(batcher, "Allocator/Allocate", allocate_request())
                calls.append(asyncio.create_task(request))
                await asyncio.sleep(0.01)
            assert recorder.names == ["Allocate"] * 3
            recorder.unblocked.set()
            await asyncio.gather(*calls)
            assert recorder.names == ["Allocate"] * 3 + expected
            batches = [request for name, request in recorder.sent if name == "Apply"]
            assert all(len(batch.form) == waiting for batch in batches)

    run(scenario())


@pytest.mark.usefixtures("small_batches")
def test_timeout_or_cancellation_affects_only_its_caller(tmp_path: Path, run: Run):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            recorder, batcher = await with_batching(transport)
            recorder.unblocked.clear()
            path, response = "/raftalloc.api.v1.Allocator/Allocate", allocator_pb2.AllocateResponse
            request = allocate_request()
            short, long, abandoned = (
                asyncio.create_task(batcher.unary(path, request, response, timeout=seconds))
                for seconds in (0.05, WAIT_TIMEOUT_S, WAIT_TIMEOUT_S)
            )
            await asyncio.sleep(0.01)
            abandoned.cancel()
            with pytest.raises(OutcomeUnknown, match="timed out waiting for a response"):
                await short
            assert not long.done()
            recorder.unblocked.set()
            assert (await long)[0].HasField("granted")
            assert abandoned.cancelled()

    run(scenario())


@pytest.mark.usefixtures("small_batches")
def test_retried_batch_keeps_its_idempotency(tmp_path: Path, run: Run):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            recorder, batcher = await with_batching(transport)
            recorder.errors = [OutcomeUnknown("it broke"), NoLeader("none")]
            responses = await asyncio.gather(
                *(call_rpc(batcher, "Allocator/Allocate", allocate_request()) for _ in range(2))
            )
            assert all(response.HasField("granted") for response in responses)
            assert recorder.names == ["Apply"] * 3
            assert recorder.sent[0] == recorder.sent[1] == recorder.sent[2]
            recorder.errors = [OutcomeUnknown("it broke"), Forbidden("not any more")]
            results = await gather_outcomes(
                *(call_rpc(batcher, "Allocator/Allocate", allocate_request()) for _ in range(2))
            )
            assert [type(each) for each in results] == [OutcomeUnknown] * 2, (
                "it may have been applied"
            )
            assert recorder.names == ["Apply"] * 5

    run(scenario())


@pytest.mark.slow
@pytest.mark.usefixtures("small_batches")
def test_unsent_call_times_out_as_unavailable(tmp_path: Path, run: Run):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            recorder, batcher = await with_batching(transport)
            recorder.unblocked.clear()
            path, response = "/raftalloc.api.v1.Allocator/Allocate", allocator_pb2.AllocateResponse
            calls = []
            for seconds in (0.5, 0.5, 0.1):
                calls += [
                    asyncio.create_task(
                        batcher.unary(path, allocate_request(), response, timeout=seconds)
                    )
                    for _ in range(2)
                ]
                await asyncio.sleep(0.01)
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert [type(each) for each in results] == [OutcomeUnknown] * 4 + [Unavailable] * 2
            assert recorder.names == ["Apply"] * 2

    run(scenario())


@pytest.mark.usefixtures("small_batches")
def test_rejected_batch_is_retried_as_individual_calls(tmp_path: Path, run: Run):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            recorder, batcher = await with_batching(transport)
            recorder.errors = [Forbidden("one of them")]
            recorder.unblocked.clear()
            calls = [
                asyncio.create_task(call_rpc(batcher, "Allocator/Allocate", allocate_request()))
                for _ in range(3)
            ]
            await until(lambda: recorder.names)
            calls[1].cancel()
            await asyncio.wait([calls[1]])
            recorder.unblocked.set()
            responses = await asyncio.gather(calls[0], calls[2])
            assert all(response.HasField("granted") for response in responses)
            assert recorder.names == ["Apply", "Allocate", "Allocate"], (
                "a cancelled call is not retried"
            )

    run(scenario())


@pytest.mark.slow
def test_queued_calls_are_sent_after_an_internal_error(tmp_path: Path, run: Run):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport, cpu=10**9)
            recorder, batcher = await with_batching(transport)
            recorder.errors = [RuntimeError("a bug")] * 2
            asyncio.get_running_loop().set_exception_handler(lambda *_: None)
            results = await gather_outcomes(
                *(call_rpc(batcher, "Allocator/Allocate", allocate_request()) for _ in range(2500))
            )
            granted = [each for each in results if not isinstance(each, Exception)]
            assert {type(each) for each in results} == {
                OutcomeUnknown,
                allocator_pb2.AllocateResponse,
            }
            assert len(granted) == 500

    run(scenario())


def test_allocate_many_returns_a_result_per_request(tmp_path: Path, run: Run):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            recorder = RecordingTransport(transport)
            client = Client(transport=cast("Transport", recorder))
            requests = [
                allocate_request(),
                allocate_request(resources={"cpu": 0}),
                allocate_request(resources={"cpu": 9_000}),
                allocate_request(count=2),
            ]
            granted, bad, rejected, two = await client.allocator.allocate_many(requests)
            assert recorder.names == ["OpenSession", "Apply"]
            assert list(recorder.sent[-1][1].sequence) == [1, 2, 3, 4]
            assert isinstance(granted, allocator_pb2.AllocateResponse)
            assert granted.granted.allocations[0].node_id == "n1"
            assert isinstance(bad, InvalidRequest)
            assert bad.field == "resources.cpu"
            assert isinstance(rejected, allocator_pb2.AllocateResponse)
            assert rejected.rejected.code == "UNSATISFIABLE"
            assert isinstance(two, allocator_pb2.AllocateResponse)
            assert len(two.granted.allocations) == 2

    run(scenario())


def test_inconsistent_columns_reject_the_whole_batch(tmp_path: Path, run: Run):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            form = allocate_request()
            invalid: dict[str, dict[str, Any]] = {
                "form": {},
                "sequence": {"forms": [form], "form": [1, 1], "sequence": [1]},
                "agents": {"agents": ["a"] * 10_001, "form": [0]},
            }
            for field, packed in invalid.items():
                with pytest.raises(InvalidRequest) as caught:
                    await call_rpc(
                        transport, "Allocator/Apply", allocator_pb2.ApplyRequest(**packed)
                    )
                assert caught.value.field == field
            big = allocator_pb2.ApplyRequest(forms=[allocate_request(count=6_000)], form=[1, 1])
            with pytest.raises(InvalidRequest, match="add up to 12000 allocations"):
                await call_rpc(transport, "Allocator/Apply", big)

    run(scenario())


def test_invalid_row_fails_alone(tmp_path: Path, run: Run):
    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            rows = [(1, 0, 0), (2, 0, 0), (-7, 0, 5), (0, 9, 5), (0, 0, -5), (0, 0, 5)]
            form, agent, number = zip(*rows, strict=True)
            response = await call_rpc(
                transport,
                "Allocator/Apply",
                allocator_pb2.ApplyRequest(
                    forms=[allocate_request()],
                    agents=["a_1"],
                    form=form,
                    agent=agent,
                    allocation_id=number,
                    fencing_token=[1] * len(rows),
                ),
            )
            assert list(response.place) == [1, *[-1] * 5]
            failures = [(each.row, each.failure.rejection) for each in response.others]
            assert [(row, why.field, why.code) for row, why in failures] == [
                (1, "form", "INVALID_REQUEST"),
                (2, "form", "INVALID_REQUEST"),
                (3, "agent", "INVALID_REQUEST"),
                (4, "allocation_id", "INVALID_REQUEST"),
                (5, "allocation_id", "UNKNOWN_ALLOCATION"),
            ]

    run(scenario())

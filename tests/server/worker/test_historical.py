"""Historical reads, which a query worker serves, return the responses given at the time."""

from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.api.v1 import (
    admin_pb2,
    allocator_pb2,
    fleet_pb2,
    queue_pb2,
    quotas_pb2,
    reservations_pb2,
    throttle_pb2,
    types_pb2,
    usage_pb2,
)
from raftalloc.errors import Compacted, InvalidRequest, Rejected, ReplicaFailed
from raftalloc.server.rpc import SERVICES, build_historical_rpc_table
from raftalloc.server.worker_errors import deserialize_error, serialize_error
from raftalloc.service.reads import estimates
from tests.server.support.calls import (
    allocate_request,
    call_rpc,
    embedded_transport,
    expect_rejection,
    register,
)
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from raftalloc.server.embedded import LocalTransport

WAITING = types_pb2.Allocation.STATE_WAITING
READS: tuple[tuple[str, Any], ...] = (
    ("Allocator/List", allocator_pb2.ListRequest()),
    ("Allocator/List", allocator_pb2.ListRequest(state=WAITING, page_size=1)),
    (
        "Allocator/Explain",
        allocator_pb2.ExplainRequest(request=allocate_request(count=9), without_estimate=True),
    ),
    ("Fleet/ListNodes", fleet_pb2.ListNodesRequest()),
    ("Quotas/ListQuotas", quotas_pb2.ListQuotasRequest(with_implicit=True)),
    ("Queue/GetQueue", queue_pb2.GetQueueRequest()),
    ("Reservations/List", reservations_pb2.ListReservationsRequest()),
    # Keep this last: a tick may be applied while it waits for a forecast.
    ("Queue/ListQueue", queue_pb2.ListQueueRequest()),
)


async def write_history(transport: LocalTransport) -> list[tuple[int, list[Any]]]:
    """Make several writes, and return the index and the response to every read after each."""
    await register(transport, cpu=3_000)
    steps: list[tuple[str, Any]] = [
        ("Allocator/Allocate", allocate_request()),
        ("Allocator/Allocate", allocate_request(agent_id="b_1", resources={"cpu": 2_000})),
        ("Allocator/Allocate", allocate_request(agent_id="b_2", wait_ms=600_000)),
        ("Quotas/SetQuota", quotas_pb2.SetQuotaRequest(agent_type="a", limits={"cpu": 1_000})),
        ("Admin/Snapshot", admin_pb2.SnapshotRequest()),
        ("Allocator/Allocate", allocate_request(agent_id="b_3", wait_ms=600_000)),
        ("Fleet/Cordon", fleet_pb2.CordonRequest(node_id="n1")),
    ]
    seen = []
    for name, request in steps:
        index = (await call_rpc(transport, name, request)).index
        seen.append((index, [await call_rpc(transport, read, query) for read, query in READS]))
    return seen


def without_estimates(response: Any) -> Any:
    """Clear the start estimates, because a live one may be several entries old."""
    for row in getattr(response, "rows", ()):
        row.request.ClearField("estimate")
    return response


@pytest.mark.slow
def test_historical_reads_match_the_original_responses(run, tmp_path, monkeypatch):
    # On a busy machine, the query worker can start too slowly for the first live forecast.
    monkeypatch.setattr(estimates, "WAIT_SECONDS_MAX", WAIT_TIMEOUT_S)

    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            seen = await write_history(transport)
            before = await call_rpc(transport, "Allocator/List", allocator_pb2.ListRequest())
            for index, responses in seen[::-1]:
                for (name, request), response in zip(READS, responses, strict=True):
                    dated = type(request)()
                    dated.CopyFrom(request)
                    dated.at_index = index
                    historical = await call_rpc(transport, name, dated)
                    assert without_estimates(historical) == without_estimates(response), (
                        name,
                        index,
                    )
            after = await call_rpc(transport, "Allocator/List", allocator_pb2.ListRequest())
            assert after.allocations == before.allocations
            status = await call_rpc(
                transport, "Admin/Status", admin_pb2.StatusRequest(with_digest=True)
            )
            assert status.invariants == "ok"

    run(scenario())


@pytest.mark.slow
def test_time_selects_the_last_index_at_or_before_it(run, tmp_path):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            seen = await write_history(transport)
            usage = usage_pb2.UtilizationRequest(at_index=seen[1][0])
            historical = await call_rpc(transport, "Usage/Utilization", usage)
            assert (historical.active_allocations, historical.waiting_requests) == (2, 0)
            found = await call_rpc(
                transport, "Allocator/List", allocator_pb2.ListRequest(at_time_ms=historical.at_ms)
            )
            assert found.index >= seen[1][0]
            early = allocator_pb2.ListRequest(at_time_ms=1)
            assert not (await call_rpc(transport, "Allocator/List", early)).allocations

    run(scenario())


@pytest.mark.slow
def test_invalid_positions_and_rejections_name_their_field(run, tmp_path):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            index = (await write_history(transport))[0][0]
            bad: list[tuple[dict[str, Any], str]] = [
                ({"at_index": 10**9}, "at_index"),
                ({"at_index": -1}, "at_index"),
                ({"at_time_ms": -1}, "at_time_ms"),
                ({"at_time_ms": 1 << 45}, "at_time_ms"),
                ({"at_index": 1, "at_time_ms": 1}, "at_time_ms"),
                ({"at_index": index, "page_size": -1}, "page_size"),
            ]
            for fields, field in bad:
                with pytest.raises(InvalidRequest) as caught:
                    await call_rpc(transport, "Allocator/List", allocator_pb2.ListRequest(**fields))
                assert caught.value.field == field
                assert caught.value.remedy
            unknown = quotas_pb2.GetQuotaUsageRequest(agent_type="nobody", at_index=index)
            with pytest.raises(Rejected) as caught:
                await call_rpc(transport, "Quotas/GetQuotaUsage", unknown)
            assert (caught.value.code, caught.value.field) == ("UNKNOWN_QUOTA", "agent_type")

    run(scenario())


def test_unknown_id_is_rejected_in_live_and_historical_reads(run, tmp_path):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            index = (await call_rpc(transport, "Allocator/Allocate", allocate_request())).index
            for at_index in (0, index):
                request = allocator_pb2.ExplainRequest(request_id=266, at_index=at_index)
                rejected = await expect_rejection(transport, "Allocator/Explain", request)
                assert rejected.code == "UNKNOWN_ALLOCATION"

    run(scenario())


@pytest.mark.slow
def test_deleted_rate_limit_can_be_read_at_an_earlier_index(run, tmp_path):
    limit = {
        "name": "llm",
        "rates": [{"dimension": "requests", "amount": 1, "period_ms": 86_400_000}],
    }
    caller = {"name": "llm", "agent_id": "a_1"}

    async def scenario():
        async with embedded_transport(tmp_path) as transport:

            async def call(method: str, **fields: Any) -> Any:
                request = getattr(throttle_pb2, f"{method}Request")(**fields)
                return await call_rpc(transport, f"Throttle/{method}", request)

            full = (await call("SetLimit", limit=limit)).index
            empty = (await call("Acquire", caller=caller)).index
            await call("DeleteLimit", name="llm")
            assert not (await call("ListLimits")).limits
            for index, reason in ((full, ""), (empty, "RATE")):
                (status,) = (await call("ListLimits", at_index=index)).limits
                assert (await call("GetLimit", name="llm", at_index=index)).status == status
                explained = await call("ExplainThrottle", caller=caller, at_index=index)
                assert explained.throttled.reason == reason

    run(scenario())


def test_methods_with_historical_reads_are_pinned():
    class AnyServicer:
        def __getattr__(self, name: str) -> object:
            return name

    names = [service.name for service in SERVICES.values()]
    found = {
        rpc.name for rpc in build_historical_rpc_table(dict.fromkeys(names, AnyServicer())).values()
    }
    assert found == {
        "Admin/ReadState",
        "Allocator/List",
        "Allocator/Explain",
        "Usage/Utilization",
        "Reservations/List",
        "Fleet/ListNodes",
        "Pools/GetPool",
        "Pools/ListPools",
        "Quotas/ListQuotas",
        "Quotas/GetQuotaUsage",
        "Queue/GetQueue",
        "Queue/ListQueue",
        "Simulation/WhatIf",
        "Throttle/GetLimit",
        "Throttle/ListLimits",
        "Throttle/ExplainThrottle",
    }


@pytest.mark.parametrize(
    "error",
    [
        Rejected("UNKNOWN_NODE", "no such node", field="node_id", remedy="look", numbers={"a": 1}),
        InvalidRequest("page_size", "is wrong", "give another"),
        AssertionError("a bug"),
        MemoryError(),
    ],
)
def test_worker_errors_survive_serialization(error):
    restored = deserialize_error(*serialize_error(error))
    if isinstance(error, Rejected | InvalidRequest):
        assert type(restored) is type(error)
        assert vars(restored) == vars(error)
    else:
        assert isinstance(restored, ReplicaFailed)
        assert not isinstance(restored, Compacted)

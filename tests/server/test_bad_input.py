"""Invalid input gets an error with a field and a remedy, changes nothing and is cheap to reject."""

import time

import pytest

from raftalloc.api.v1 import (
    admin_pb2,
    allocator_pb2,
    events_pb2,
    fleet_pb2,
    quotas_pb2,
    reservations_pb2,
    types_pb2,
)
from raftalloc.errors import InvalidRequest
from raftalloc.runtime.memory import gc_paused
from tests.server.support.calls import (
    allocate_request,
    call_rpc,
    embedded_transport,
    expect_rejection,
    register,
)

Allocation = types_pb2.Allocation
HOSTILE_SECONDS_MAX = 0.5


def tree(*definitions: quotas_pb2.QuotaNode) -> quotas_pb2.ApplyQuotasRequest:
    return quotas_pb2.ApplyQuotasRequest(nodes=definitions)


BAD = [
    ("Allocator/Allocate", allocate_request(resources={"cpus": 1}), "resources.cpus"),
    ("Allocator/Get", allocator_pb2.GetRequest(), "id"),
    ("Allocator/Get", allocator_pb2.GetRequest(id=-1), "id"),
    ("Allocator/List", allocator_pb2.ListRequest(page_size=1001), "page_size"),
    ("Allocator/List", allocator_pb2.ListRequest(page_size=-1), "page_size"),
    ("Allocator/List", allocator_pb2.ListRequest(state=Allocation.STATE_ENDED), "state"),
    ("Allocator/List", allocator_pb2.ListRequest(node_id="\x00"), "node_id"),
    ("Allocator/Explain", allocator_pb2.ExplainRequest(), "request_id"),
    (
        "Allocator/Explain",
        allocator_pb2.ExplainRequest(request_id=1, request=allocate_request()),
        "request_id",
    ),
    ("Allocator/OpenSession", allocator_pb2.OpenSessionRequest(key="k" * 257), "key"),
    ("Fleet/Cordon", fleet_pb2.CordonRequest(), "node_id"),
    ("Fleet/Uncordon", fleet_pb2.UncordonRequest(node_id="x" * 257), "node_id"),
    ("Fleet/RemoveNode", fleet_pb2.RemoveNodeRequest(), "node_id"),
    ("Fleet/Heartbeat", fleet_pb2.HeartbeatRequest(), "node_ids"),
    ("Fleet/ListNodes", fleet_pb2.ListNodesRequest(page_after="\n"), "page_after"),
    ("Quotas/GetQuotaUsage", quotas_pb2.GetQuotaUsageRequest(), "agent_type"),
    ("Quotas/DeleteQuota", quotas_pb2.DeleteQuotaRequest(), "agent_type"),
    ("Quotas/ApplyQuotas", quotas_pb2.ApplyQuotasRequest(), "nodes"),
    (
        "Quotas/ApplyQuotas",
        tree(quotas_pb2.QuotaNode(name="a"), quotas_pb2.QuotaNode(name="a")),
        "nodes[1].name",
    ),
    ("Quotas/ApplyQuotas", tree(quotas_pb2.QuotaNode(name="a", weight=-1)), "nodes[0].weight"),
    (
        "Quotas/ApplyQuotas",
        tree(quotas_pb2.QuotaNode(name="a", limits={"cpu": -1})),
        "nodes[0].limits.cpu",
    ),
    ("Quotas/ApplyQuotas", tree(quotas_pb2.QuotaNode(name="root", parent="a")), "nodes[0].parent"),
    (
        "Quotas/ApplyQuotas",
        tree(quotas_pb2.QuotaNode(name="a", allowance=quotas_pb2.Allowance(refuse_unknown=True))),
        "nodes[0].allowance.refuse_unknown",
    ),
    (
        "Quotas/ApplyQuotas",
        tree(quotas_pb2.QuotaNode(name="a", allowance=quotas_pb2.Allowance(allocations_max=-1))),
        "nodes[0].allowance.allocations_max",
    ),
    (
        "Quotas/ApplyQuotas",
        tree(quotas_pb2.QuotaNode(name="a", allowance=quotas_pb2.Allowance(burst=1_500))),
        "nodes[0].allowance.burst_ms",
    ),
    (
        "Quotas/ApplyQuotas",
        tree(quotas_pb2.QuotaNode(name="a", allowance=quotas_pb2.Allowance(burst=500, burst_ms=1))),
        "nodes[0].allowance.burst",
    ),
    ("Reservations/Get", reservations_pb2.GetReservationRequest(), "id"),
    ("Reservations/Cancel", reservations_pb2.CancelReservationRequest(id=-4), "id"),
    ("Events/History", events_pb2.HistoryRequest(agent_id="a\n"), "agent_id"),
    ("Events/History", events_pb2.HistoryRequest(search="a\n"), "search"),
    ("Events/Timeline", events_pb2.TimelineRequest(), "workflow_id"),
    ("Events/History", events_pb2.HistoryRequest(agent_id="a", from_ms=-1), "from_ms"),
    ("Events/Read", events_pb2.ReadRequest(from_index=-1), "from_index"),
    (
        "Events/Read",
        events_pb2.ReadRequest(filter=events_pb2.EventFilter(types=["Grantd"])),
        "filter.types",
    ),
]


def test_bad_input_names_its_field_and_changes_nothing(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            before = await call_rpc(
                transport, "Admin/Status", admin_pb2.StatusRequest(with_digest=True)
            )
            for name, request, field in BAD:
                with pytest.raises(InvalidRequest) as caught:
                    await call_rpc(transport, name, request)
                assert caught.value.field == field, name
                assert caught.value.remedy, name
            after = await call_rpc(
                transport, "Admin/Status", admin_pb2.StatusRequest(with_digest=True)
            )
            assert after.digest_index == before.digest_index
            assert after.content_digest == before.content_digest

    run(scenario())


def test_state_machine_rejections_have_specific_codes(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            held = (
                await call_rpc(transport, "Allocator/Allocate", allocate_request())
            ).granted.allocations[0]
            release = allocator_pb2.ReleaseRequest
            token = held.fencing_token
            for request, code in (
                (release(allocation_id=999, fencing_token=1, agent_id="a_1"), "UNKNOWN_ALLOCATION"),
                (
                    release(allocation_id=held.id, fencing_token=token + 1, agent_id="a_1"),
                    "STALE_TOKEN",
                ),
                (
                    release(allocation_id=held.id, fencing_token=token, agent_id="b_1"),
                    "WRONG_OWNER",
                ),
            ):
                assert (
                    await expect_rejection(transport, "Allocator/Release", request)
                ).code == code
            renew = allocator_pb2.RenewRequest(
                allocation_id=held.id, fencing_token=token, agent_id="a_1"
            )
            assert (await expect_rejection(transport, "Allocator/Renew", renew)).code == "NO_LEASE"

    run(scenario())


@pytest.mark.slow
def test_oversized_fields_are_rejected_cheaply(tmp_path, run):
    kinds = {f"cpu.t{number}": 1 for number in range(100_000)}
    devices = ["x" * 200] * 10_000
    hostile = [
        ("Allocator/Allocate", allocate_request(resources=kinds), "resources"),
        ("Allocator/Allocate", allocate_request(agent_id="x" * (3 << 20)), "agent_id"),
        ("Allocator/Allocate", allocate_request(gpu_models=devices), "gpu_models"),
        (
            "Allocator/AllocateBatch",
            allocator_pb2.AllocateBatchRequest(requests=[allocate_request()] * 10_001),
            "requests",
        ),
        (
            "Fleet/RegisterNode",
            fleet_pb2.RegisterNodeRequest(node_id="n", capacity=kinds),
            "capacity",
        ),
        (
            "Fleet/RegisterNode",
            fleet_pb2.RegisterNodeRequest(node_id="n", capacity={"cpu": 1}, devices=devices),
            "devices",
        ),
        ("Quotas/SetQuota", quotas_pb2.SetQuotaRequest(agent_type="t", limits=kinds), "limits"),
        ("Fleet/Heartbeat", fleet_pb2.HeartbeatRequest(node_ids=devices), "node_ids"),
        (
            "Events/Read",
            events_pb2.ReadRequest(filter=events_pb2.EventFilter(types=devices)),
            "filter.types",
        ),
    ]

    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            for name, request, field in hostile:
                # Measure CPU time without garbage collection, to exclude other processes and tests.
                with gc_paused():
                    started = time.thread_time()
                    with pytest.raises(InvalidRequest) as caught:
                        await call_rpc(transport, name, request)
                    assert time.thread_time() - started < HOSTILE_SECONDS_MAX, name
                assert caught.value.field == field
                assert len(str(caught.value)) < 500
            page = await call_rpc(transport, "Events/Read", events_pb2.ReadRequest())
            assert {event.type for event in page.events} == {"LeaderTook", "RulesSwitched"}

    run(scenario())


def test_a_huge_budget_is_listed_and_never_runs_out(tmp_path, run):
    """The exact time would overflow an int64."""

    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            budget = quotas_pb2.Budget(
                kind="cpu",
                amount_unit_s=1 << 60,
                period=quotas_pb2.Budget.PERIOD_ROLLING,
                length_ms=86_400_000,
            )
            quota = quotas_pb2.QuotaNode(name="a", allowance=quotas_pb2.Allowance(budgets=[budget]))
            await call_rpc(transport, "Quotas/ApplyQuotas", tree(quota))
            await call_rpc(
                transport, "Allocator/Allocate", allocate_request(resources={"cpu": 100})
            )
            shown = await call_rpc(transport, "Quotas/ListQuotas", quotas_pb2.ListQuotasRequest())
            used = next(each for each in shown.quotas if each.agent_type == "a")
            assert used.budgets[0].spent_at_ms == 0

    run(scenario())

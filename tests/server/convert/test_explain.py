"""The Explain RPC, for pending, granted, rejected and preempted requests."""

import json
from dataclasses import fields
from typing import Any

import pytest

from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2, queue_pb2, quotas_pb2, types_pb2
from raftalloc.core.model import records
from raftalloc.core.model.commands import ApplyQuotas
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.server.convert.events import detail_json
from raftalloc.server.convert.explain import _change_to_proto, for_request
from tests.core.support import specimens
from tests.core.support.commands import allocate, node, provider
from tests.core.support.harness import Harness
from tests.server.support.calls import allocate_request, call_rpc, embedded_transport, register
from tools.support.waiting import WAIT_TIMEOUT_S

Explain = allocator_pb2.ExplainRequest
FITS = allocator_pb2.ExplainResponse.VERDICT_FITS_NOW
MUST_WAIT = allocator_pb2.ExplainResponse.VERDICT_MUST_WAIT


@pytest.mark.slow
def test_decisions_are_explained_from_the_state_at_the_time(run, tmp_path):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)  # n1: 8 cores
            other = fleet_pb2.RegisterNodeRequest(
                node_id="n2", capacity={"cpu": 16_000, "memory": 16_384}, static=True
            )
            await call_rpc(transport, "Fleet/RegisterNode", other)

            async def explain(**fields: Any) -> Any:
                return await call_rpc(transport, "Allocator/Explain", Explain(**fields))

            granted = await call_rpc(
                transport, "Allocator/Allocate", allocate_request(resources={"cpu": 8_000})
            )
            first = granted.granted.allocations[0]
            large = allocate_request(agent_id="b", resources={"cpu": 16_000})
            await call_rpc(transport, "Allocator/Allocate", large)
            pending = allocate_request(agent_id="c", resources={"cpu": 3_000}, wait_ms=600_000)
            queued = (await call_rpc(transport, "Allocator/Allocate", pending)).queued
            rejected = await call_rpc(
                transport, "Allocator/Allocate", allocate_request(resources={"cpu": 1_000})
            )

            explanation = await explain(request_id=first.id)
            assert explanation.verdict == FITS
            assert (explanation.decision.event, explanation.decision.node_id) == ("Granted", "n1")
            assert explanation.decision.runner_up_node_id == "n2"
            assert (explanation.chosen_node_id, explanation.feasible_count) == ("n1", 2)

            explanation = await explain(request_id=queued.request_id)
            assert (explanation.verdict, explanation.position) == (MUST_WAIT, 1)
            assert [change.what for change in explanation.changes] == ["FREE"]
            assert explanation.changes[0].amount == 3_000
            assert "release 3 cores" in explanation.changes[0].message

            page = await call_rpc(
                transport,
                "Events/Read",
                events_pb2.ReadRequest(from_index=rejected.index, page_size=1),
            )
            (event,) = [each for each in page.events if each.type == "Refused"]
            explanation = await explain(event_index=event.index, event_sequence=event.sequence)
            assert explanation.verdict == MUST_WAIT
            assert explanation.decision.event == "Refused"
            assert [b.code for each in explanation.sets for b in each.blockers] == ["NO_CAPACITY"]

            explanation = await explain(request_id=queued.request_id, at_index=rejected.index)
            assert explanation.verdict == MUST_WAIT
            with pytest.raises(Rejected) as unknown:
                await explain(request_id=987_654)
            assert unknown.value.code == "UNKNOWN_ALLOCATION"
            for bad in (
                {"request_id": 1, "event_index": 2},
                {"event_index": 10**9},
                {"event_index": event.index, "event_sequence": 99},
                {"event_index": event.index, "event_sequence": -1},
            ):
                with pytest.raises(InvalidRequest):
                    await explain(**bad)

    run(scenario())


def test_preemption_names_the_preemptor_and_its_blocker(run, tmp_path):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            settings = queue_pb2.SetQueueRequest(
                preemption=queue_pb2.QueueSettings.PREEMPTION_LOWER_PRIORITY,
                min_run_ms=0,
                grace_ms=600_000,
            )
            await call_rpc(transport, "Queue/SetQueue", settings)
            low = allocate_request(resources={"cpu": 8_000}, priority=types_pb2.PRIORITY_LOW)
            victim = (
                (await call_rpc(transport, "Allocator/Allocate", low)).granted.allocations[0].id
            )
            high = allocate_request(
                agent_id="urgent",
                resources={"cpu": 3_000},
                priority=types_pb2.PRIORITY_CRITICAL,
                wait_ms=3_600_000,
            )
            queued = (await call_rpc(transport, "Allocator/Allocate", high)).queued
            explanation = await call_rpc(transport, "Allocator/Explain", Explain(request_id=victim))
            assert (explanation.decision.event, explanation.decision.subject) == (
                "Preempting",
                victim,
            )
            assert explanation.decision.preemptor_id == queued.request_id
            assert (explanation.decision.agent_id, explanation.verdict) == ("urgent", MUST_WAIT)
            assert explanation.changes[0].amount == 3_000

    run(scenario())


@pytest.mark.parametrize(
    ("limits", "spec", "rule", "change", "never"),
    [
        (
            (("cpu", 4000),),
            QuotaSpec(agent_limits=(("cpu", 2000),)),
            "agent",
            "raise the per-agent limit of quota lim by 1 core",
            "per-agent limit of quota lim exceeded for cpu: 3 cores requested, 0 cores in use,"
            " limit 2 cores",
        ),
        (
            (),
            QuotaSpec(allocations_max=1),
            "allocations",
            "raise the allocation limit of quota lim by 1 allocation",
            "",
        ),
        (
            (),
            QuotaSpec(agent_allocations_max=1),
            "agent_allocations",
            "raise the per-agent allocation limit of quota lim by 1 allocation",
            "",
        ),
        (
            (),
            QuotaSpec(borrowing=(("cpu", 2000),)),
            "borrowing",
            "raise the borrowing limit of quota lim by 1 core",
            "quota lim exceeded for cpu, even with borrowing: 3 cores requested, 2 cores available"
            " (nominal quota 0 cores, 0 cores in use)",
        ),
        (
            (("cpu", 2000),),
            QuotaSpec(),
            "limit",
            "raise the quota lim by 1 core",
            "quota lim exceeded for cpu: 3 cores requested, 0 cores in use, limit 2 cores",
        ),
    ],
)
def test_suggested_change_names_the_blocking_quota_rule(limits, spec, rule, change, never):
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=8000))
    harness.submit_at(1000, ApplyQuotas((QuotaNode("lim", "root", limits, allowance=spec),)))
    request = allocate("lim", cpu=3000)
    if not never:
        assert harness.submit_at(1000, request).token
    explanation = for_request(harness.state, request, "local", 1)
    assert [(each.rule, each.message) for each in explanation.changes] == [(rule, change)]
    assert [each.rule for each in explanation.blockers] == [rule]
    assert explanation.never.message == never
    is_never = explanation.verdict == allocator_pb2.ExplainResponse.VERDICT_NEVER_FITS
    assert is_never == bool(never)


Budget = quotas_pb2.Budget
SPENT = Budget(
    kind="cpu", amount_unit_s=1, period=Budget.PERIOD_DAY, at_zero=Budget.AT_ZERO_PREEMPT
)


@pytest.mark.parametrize(
    ("limits", "spec", "code", "change"),
    [
        ({"cpu": 4_000}, {"grace_ms": 0}, "QUOTA_EXCEEDED", ("RAISE_QUOTA", 2_000)),
        ({}, {"budgets": [SPENT]}, "BUDGET_EXCEEDED", ("RAISE_BUDGET", 1)),
    ],
    ids=["limit", "budget"],
)
def test_quota_preemption_names_the_quota_and_the_remedy(limits, spec, code, change, run, tmp_path):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            settings = queue_pb2.SetQueueRequest(
                reclaim=queue_pb2.QueueSettings.RECLAIM_OWN, min_run_ms=0, grace_ms=600_000
            )
            await call_rpc(transport, "Queue/SetQueue", settings)
            held = allocate_request(agent_id="t_1", agent_type="t", resources={"cpu": 6_000})
            victim = (
                (await call_rpc(transport, "Allocator/Allocate", held)).granted.allocations[0].id
            )
            quota = quotas_pb2.QuotaNode(
                name="t", limits=limits, allowance=quotas_pb2.Allowance(**spec)
            )
            await call_rpc(
                transport, "Quotas/ApplyQuotas", quotas_pb2.ApplyQuotasRequest(nodes=[quota])
            )

            explanation = await call_rpc(transport, "Allocator/Explain", Explain(request_id=victim))
            while explanation.decision.event == "Granted":  # Wait for the leader's next tick.
                explanation = await call_rpc(
                    transport, "Allocator/Explain", Explain(request_id=victim)
                )
            decision = explanation.decision
            assert (decision.event, decision.subject, decision.agent_id) == (
                "Preempting",
                victim,
                "t_1",
            )
            assert (decision.quota, decision.preemptor_id) == ("t", 0)
            assert [blocker.code for blocker in explanation.blockers] == [code]
            assert (explanation.changes[0].what, explanation.changes[0].subject) == (change[0], "t")
            assert explanation.changes[0].amount >= change[1]

    run(scenario())


def test_grant_that_needs_a_burst_reports_it(run, tmp_path):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            bursts = quotas_pb2.Allowance(
                burst=2_000, burst_ms=3_600_000, burst_priority=types_pb2.PRIORITY_HIGH
            )
            quota = quotas_pb2.QuotaNode(name="t", limits={"cpu": 4_000}, allowance=bursts)
            await call_rpc(
                transport, "Quotas/ApplyQuotas", quotas_pb2.ApplyQuotasRequest(nodes=[quota])
            )
            held = allocate_request(agent_id="t_1", agent_type="t", resources={"cpu": 3_000})
            first = (await call_rpc(transport, "Allocator/Allocate", held)).granted
            explanation = await call_rpc(transport, "Allocator/Explain", Explain(request=held))
            assert (explanation.verdict, [each.code for each in explanation.blockers]) == (
                MUST_WAIT,
                ["QUOTA_EXCEEDED"],
            )
            held.priority = types_pb2.PRIORITY_HIGH
            explanation = await call_rpc(transport, "Allocator/Explain", Explain(request=held))
            assert (explanation.verdict, [each.quota for each in explanation.bursts]) == (
                FITS,
                ["t"],
            )
            second = (
                (await call_rpc(transport, "Allocator/Allocate", held)).granted.allocations[0].id
            )
            explanation = await call_rpc(transport, "Allocator/Explain", Explain(request_id=second))
            assert (explanation.decision.event, [each.quota for each in explanation.bursts]) == (
                "Granted",
                ["t"],
            )
            assert explanation.bursts[0].until_ms == explanation.decision.at_ms + 3_600_000
            first_id = first.allocations[0].id
            explanation = await call_rpc(
                transport, "Allocator/Explain", Explain(request_id=first_id)
            )
            assert not explanation.bursts

    run(scenario())


def test_start_estimate_and_its_error_are_reported(run, tmp_path, monkeypatch):
    monkeypatch.setattr("raftalloc.service.reads.estimates.WAIT_SECONDS_MAX", WAIT_TIMEOUT_S)

    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)

            async def submit(**fields: Any) -> Any:
                return await call_rpc(transport, "Allocator/Allocate", allocate_request(**fields))

            held = await submit(resources={"cpu": 8_000}, duration_ms=900_000)
            first = held.granted.allocations[0]
            pending = {"resources": {"cpu": 8_000}, "wait_ms": 3_600_000}
            queued = (await submit(agent_id="b", **pending)).queued.request_id
            never = (await submit(agent_id="c", **pending)).queued.request_id

            async def estimate_of(number: int) -> types_pb2.StartEstimate:
                """Poll until the estimate is ready."""
                estimate = types_pb2.StartEstimate(unknown="NOT_READY")
                while estimate.unknown == "NOT_READY":
                    explanation = await call_rpc(
                        transport, "Allocator/Explain", Explain(request_id=number)
                    )
                    estimate = explanation.estimate
                return estimate

            estimate = await estimate_of(queued)
            assert (estimate.start_ms, estimate.unknown) == (first.ends_ms, "")
            assert "no new requests arrive" in list(estimate.assumptions)
            estimate = await estimate_of(never)
            assert (estimate.start_ms, estimate.unknown) == (0, "WAIT_ENDS_FIRST")
            assert estimate.message

            page = await call_rpc(transport, "Queue/ListQueue", queue_pb2.ListQueueRequest())
            estimates = {row.request.id: row.request.estimate for row in page.rows}
            assert estimates[queued].start_ms == first.ends_ms
            assert estimates[never].unknown == "WAIT_ENDS_FIRST"
            assert page.assumptions
            got = await call_rpc(transport, "Allocator/Get", allocator_pb2.GetRequest(id=queued))
            assert got.allocation.estimate.start_ms == first.ends_ms

            release = allocator_pb2.ReleaseRequest(
                allocation_id=first.id, agent_id="a_1", fencing_token=first.fencing_token
            )
            await call_rpc(transport, "Allocator/Release", release)
            explanation = await call_rpc(transport, "Allocator/Explain", Explain(request_id=queued))
            decision = explanation.decision
            assert (decision.event, decision.estimate.start_ms) == ("Granted", first.ends_ms)
            assert decision.estimate_error_ms == decision.at_ms - first.ends_ms < -800_000
            got = await call_rpc(transport, "Allocator/Get", allocator_pb2.GetRequest(id=queued))
            assert not got.allocation.HasField("estimate")

    run(scenario())


def test_every_event_type_converts_to_json():
    for item in specimens.event_records():
        detail = json.loads(detail_json(item.event))
        assert sorted(detail) == sorted(each.name for each in fields(item.event))


@pytest.mark.parametrize(
    ("action", "kind", "amount", "message"),
    [
        (records.FREE, "cpu", 3000, "release 3 cores on x"),
        (records.FREE, "gpu", 1000, "release 1 GPU on x"),
        (records.FREE, "db_connections", 1000, "release 1 connection on x"),
        (records.GROW, "disk.nvme", 1536, "add 1.5 GB of disk.nvme to x"),
        (records.RAISE_BUDGET, "gpu", 5_400_000, "raise the budget of x by 1.5h of gpu"),
    ],
)
def test_remedies_put_the_unit_after_the_amount(action, kind, amount, message):
    change = records.Change(what=action, subject="x", kind=kind, amount=amount)
    assert _change_to_proto(change).message == message


@pytest.mark.parametrize(
    ("offered", "amount"),
    [
        (["db_connections.orders"], "4 connections"),
        (["db_connections.orders", "query_capacity.orders"], "4 connections"),
        (["db_connections.orders", "db_connections.ads"], "4 connections of db_connections.orders"),
        (["db_connections.orders", "db_connections"], "4 connections of db_connections.orders"),
    ],
)
def test_subtype_is_named_only_if_its_provider_offers_another(offered, amount):
    request = allocate(**{"db_connections.orders": 4000})
    harness = Harness(provider("pg", **dict.fromkeys(offered, 4000)), request)
    response = for_request(harness.state, request, "local", 0)
    assert [each.message for each in response.blockers] == [
        f"{amount} requested, 0 available on pg"
    ]
    assert [each.message for each in response.changes] == [f"release {amount} on pg"]
    assert response.changes[0].kind == "db_connections.orders"

"""The Throttle service on an embedded replica."""

import asyncio

import pytest

from raftalloc.api.v1 import simulation_pb2
from raftalloc.api.v1 import throttle_pb2 as pb
from raftalloc.client.client import Client
from raftalloc.core.model.commands import WORST_FIT
from raftalloc.core.query.throttle import sample_providers
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.replay.counterfactual.runner import Overrides, evaluate
from raftalloc.replay.counterfactual.source import ClusterSource
from raftalloc.service.leader import turns
from raftalloc.telemetry.metrics import Metrics
from tests.core.throttle.harness import Holder, ThrottleHarness, cost, rate
from tests.server.support.calls import allocate_request, call_rpc, embedded_transport, register

pytestmark = pytest.mark.slow

CALLER = {"name": "llm", "agent_id": "a_1"}
DAILY = {"dimension": "tokens", "amount": 1_000, "period_ms": 86_400_000}
LIMIT = {"name": "llm", "rates": [DAILY]}
DRAW = {"caller": CALLER, "holder": "h", "sequence": 1}


async def call(transport, method, **fields):
    return await call_rpc(
        transport, f"Throttle/{method}", getattr(pb, f"{method}Request")(**fields)
    )


@pytest.fixture
def serve(tmp_path, run):
    async def with_limit(scenario):
        async with embedded_transport(tmp_path) as transport:
            await call(transport, "SetLimit", limit=LIMIT)
            await scenario(transport)

    return lambda scenario: run(with_limit(scenario))


async def available(transport, **at):
    return (await call(transport, "GetLimit", name="llm", **at)).status.buckets[0].available


def test_acquire_settle_and_explain_across_a_restart(serve):
    async def before(transport):
        permit = await call(
            transport, "Acquire", caller=CALLER, cost={"tokens": 900}, hold_ms=60_000, permit_id="p"
        )
        assert permit.granted
        rejected = await call(transport, "Acquire", caller=CALLER, cost={"tokens": 200}, wait_ms=30)
        assert (rejected.granted, rejected.throttled.reason) == (False, "RATE")
        explained = await call(transport, "ExplainThrottle", caller=CALLER, cost={"tokens": 200})
        assert explained.throttled.message == "rate limit llm has too few tokens left"
        assert explained.limits[0].waiters == 0

    async def after(transport):
        assert await available(transport) == 100
        assert (
            await call(transport, "Settle", name="llm", permit_id="p", used={"tokens": 50})
        ).settled
        assert await available(transport) == 950

    serve(before)
    serve(after)


def test_waiters_are_admitted_or_fail_when_the_limit_is_deleted(serve):
    async def scenario(transport):
        def wait():
            return call(transport, "Acquire", caller=CALLER, wait_ms=60_000)

        fast = {"dimension": "requests", "amount": 50, "period_ms": 1_000, "burst": 1}
        await call(transport, "SetLimit", limit={**LIMIT, "rates": [fast]})
        assert all(each.granted for each in await asyncio.gather(*(wait() for _ in range(8))))
        await call(transport, "Draw", **DRAW, feedback={"retry_after_ms": 300})
        failure, _ = await asyncio.gather(
            wait(), call(transport, "DeleteLimit", name="llm"), return_exceptions=True
        )
        assert failure.code == "UNKNOWN_RATE_LIMIT"

    serve(scenario)


def test_billing_block_ends_a_wait_and_names_the_remedy(serve):
    async def scenario(transport):
        await call(transport, "Draw", **DRAW, feedback={"billing_error": "{quota}"})
        throttled = (await call(transport, "Acquire", caller=CALLER, wait_ms=60_000)).throttled
        assert "'{quota}'" in throttled.message
        assert "raftalloc limit resume llm" in throttled.message
        await call(transport, "ResumeProvider", name="llm")
        assert (await call(transport, "Acquire", caller=CALLER)).granted

    serve(scenario)


def test_bad_input_names_its_field_and_changes_nothing(serve):
    bad_rates = [
        ("amount", 0),
        ("amount", 1 << 62),
        ("period_ms", 999),
        ("burst", -1),
        ("dimension", "token"),
    ]
    bad_limits = [
        *(({"rates": [{**DAILY, key: value}]}, f"rates[0].{key}") for key, value in bad_rates),
        ({"name": "a\nb"}, "name"),
        ({"rates": []}, "rates"),
        ({"rates": [DAILY] * 2}, "rates[1]"),
        ({"quota": "q", "agent_id": "a"}, "agent_id"),
        ({"agent_id": "a", "breaker": {"probes": 1}}, "breaker"),
        ({"adaptive": {"min_percent": 101}}, "adaptive.min_percent"),
        ({"fallback_clients": 2}, "fallback_clients"),
        ({"fallback_percent": 1, "fallback_clients": 11}, "fallback_percent"),
    ]
    cases = [
        *(("SetLimit", {"limit": {**LIMIT, **bad}}, f"limit.{field}") for bad, field in bad_limits),
        ("Draw", {**DRAW, "sequence": 0}, "sequence"),
        ("Draw", {**DRAW, "holder": "x" * 65}, "holder"),
        ("Draw", {**DRAW, "used_total": {"tokens": -1}}, "used_total.tokens"),
        ("Acquire", {}, "caller.name"),
        ("Acquire", {"caller": CALLER, "wait_ms": -1}, "wait_ms"),
        ("Settle", {"name": "llm", "permit_id": "p", "used": {"tokens": -5}}, "used.tokens"),
    ]

    async def scenario(transport):
        for method, fields, field in cases:
            with pytest.raises(InvalidRequest) as caught:
                await call(transport, method, **fields)
            assert caught.value.field == field
        with pytest.raises(Rejected, match="quota nope"):
            await call(transport, "SetLimit", limit={**LIMIT, "quota": "nope"})
        assert await available(transport) == 1_000

    serve(scenario)


def test_history_what_if_and_policy_evaluation(serve):
    async def scenario(transport):
        await register(transport)
        first = await call(transport, "Draw", **DRAW, need={"tokens": 100})
        await call_rpc(transport, "Allocator/Allocate", allocate_request())
        await call(transport, "Acquire", caller=CALLER, cost={"tokens": 300})
        assert (await available(transport, at_index=first.index), await available(transport)) == (
            900,
            600,
        )
        later = simulation_pb2.WhatIfRequest(steps=[{"advance_ms": 60_000}])
        assert "HoldExpired" in str(await call_rpc(transport, "Simulation/WhatIf", later))
        source = ClusterSource(Client(transport=transport))
        assert (await evaluate(source, Overrides()))["same"]
        assert (await evaluate(source, Overrides(policy=WORST_FIT)))["diverged_at"] > first.index

    serve(scenario)


def test_metrics_count_use_and_throttling():
    cluster = ThrottleHarness(rate(10))
    Holder(cluster).request_tokens(need=cost(4))
    cluster.advance(10_000)
    cluster.acquire(3)
    Holder(cluster).report(rate_limited=1)
    metrics = Metrics(replica_id="r1", cluster_id="c", version="0")
    for _, events in cluster.history:
        metrics.record_entry(1, events)
    text = metrics.render().decode()
    assert 'raftalloc_rate_limit_charged_total{dimension="requests",provider="llm"} 7.0' in text
    assert 'raftalloc_rate_limit_throttled_total{provider="llm",reason="PAUSED"} 1.0' in text
    assert 'raftalloc_rate_limit_refused_total{provider="llm"} 1.0' in text
    assert [sample.percent for sample in sample_providers(cluster.state)] == [50]


def test_a_sleeper_repeats_its_token_request_without_an_entry_and_is_dropped_when_absent(
    serve, monkeypatch
):
    monkeypatch.setattr(turns, "ABSENT_MS", 600_000)

    async def scenario(transport):
        await call(transport, "Acquire", caller=CALLER, cost={"tokens": 1_000})
        token_request = {**DRAW, "need": {"tokens": 500}, "wait": True, "sleep": True}
        assert (await call(transport, "Draw", **token_request)).asleep
        assert (await call(transport, "Draw", **{**token_request, "sequence": 9})).asleep
        monkeypatch.setattr(turns, "ABSENT_MS", 0)
        await call(transport, "AwaitTurn", name="llm", holder="h")
        async with asyncio.timeout(60):
            while (await call(transport, "GetLimit", name="llm")).status.waiters:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        assert (await call(transport, "AwaitTurn", name="llm", holder="h", wait_ms=60_000)).ready
        # This would be stale if token request 9 had been logged.
        assert (await call(transport, "Draw", **{**token_request, "sequence": 2})).asleep

    serve(scenario)


def test_a_token_request_that_counts_no_running_calls_cannot_evade_a_concurrency_limit(serve):
    async def scenario(transport):
        await call(transport, "SetLimit", limit={"name": "llm", "concurrency": 2})
        with pytest.raises(InvalidRequest, match="running: is required"):
            await call(transport, "Draw", **DRAW, need={"requests": 1})
        for field, settings in (
            ("concurrency", {"concurrency": -1}),
            ("own_account", {"own_account": True}),
            ("fallback_percent", {"concurrency": 2, "fallback_percent": 50}),
        ):
            with pytest.raises(InvalidRequest, match=f"limit.{field}"):
                await call(transport, "SetLimit", limit={**LIMIT, **settings})

    serve(scenario)

"""The workflow and token queries, and the calls behind them, against an embedded replica."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftalloc.analytics.rollups.reader import Reader
from raftalloc.api.v1 import allocator_pb2, events_pb2, quotas_pb2
from raftalloc.client.handles.cleanup import build_release_request
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.core.access.scope import CLUSTER_WIDE
from raftalloc.core.model.throttling.throttle import (
    AcquirePermit,
    LimitSpec,
    SetRateLimit,
    SettlePermit,
)
from raftalloc.server.convert.rollups import parse_query, result_to_proto
from raftalloc.service.reads import timeline
from raftalloc.web import tokens, workflows
from tests.analytics.analysis.recorded import DAY, EPOCH_MS, RecordedLog
from tests.core.throttle.harness import NAME, caller, cost, rate
from tests.server.auth.support import HOUR_MS, apply, request, run, two_tenants
from tests.web.support import call_llm
from tools.support.waiting import WAIT_TIMEOUT_S


@pytest.mark.slow
def test_tenant_sees_its_own_balance_of_an_ancestors_workflow_budget_and_nothing_else():
    async def scenario(harness):
        risk, trading = await two_tenants(harness)
        await apply(harness.admin, "root", workflow_budgets={"cpu": "100h"}, nominal={"cpu": 9})
        for client, name in ((risk, "risk"), (trading, "trading"), (harness.admin, "trading")):
            await client.allocator.allocate(request(name, 1000, workflow_id="w"))
        for name, expected in (("w", ["w (tenant risk)"]), ("w (tenant trading)", [])):
            listing = await risk.quotas.list_quotas(quotas_pb2.ListQuotasRequest(workflow_id=name))
            root = listing.ancestors[-1]
            assert [each.workflow for each in root.workflow_budgets] == expected
            assert [field.name for field, _ in root.allowance.ListFields()] == ["workflow_budgets"]
            root.ClearField("workflow_budgets")
            assert root == quotas_pb2.QuotaUsage(agent_type="root", allowance=root.allowance)
        assert not (await risk.quotas.list_quotas()).ancestors

    run(scenario)


@pytest.mark.slow
def test_tenants_that_share_a_workflow_name_see_only_their_own_part(monkeypatch):
    async def scenario(harness):
        risk, trading = await two_tenants(harness)
        await apply(harness.admin, "root", workflow_budgets={"cpu": "100h"})
        for client, name in ((risk, "risk"), (trading, "trading")):
            for cpu, wait_ms in ((1000, 0), (32_000, 0), (32_000, HOUR_MS)):
                await client.allocator.allocate(
                    request(name, cpu, workflow_id="w", wait_ms=wait_ms)
                )
        arguments = {"workflow_id": "w", "last_ms": HOUR_MS}
        work = await workflows.describe_work(risk, dict(arguments))
        assert sorted((row["agent_id"], row["state"]) for row in work["rows"]) == [
            ("risk-agent", state) for state in ("LIVE", "REJECTED", "WAITING")
        ]
        assert work["warnings"] == []
        assert (await risk.quotas.list_quotas()).waiting_counts == {"risk": 1}
        for name, count in (("w", 2), ("other", 0)):
            listing = quotas_pb2.ListQuotasRequest(workflow_id=name)
            root = (await harness.admin.quotas.list_quotas(listing)).quotas[0]
            assert len(root.workflow_budgets) == count

        for filters, count in (
            ({"under": "root"}, 2),
            ({"under": "none"}, 0),
            ({"search": "ISK"}, 1),
        ):
            history = await harness.admin.events.history(events_pb2.HistoryRequest(**filters))
            listed = await harness.admin.allocator.list(allocator_pb2.ListRequest(**filters))
            assert (len(history.rows), len(listed.allocations)) == (count, 2 * count)

        monkeypatch.setattr(timeline, "SCAN_BYTES_MAX", 1)
        pages, query = [], events_pb2.TimelineRequest(workflow_id="w")
        while not pages or query.page_before:
            pages.append(await harness.admin.events.timeline(query))
            query.page_before = pages[-1].next_page_before
        assert [e.type for page in pages for e in page.events] == [
            "Queued",
            "Refused",
            "Granted",
        ] * 2
        (warning,) = (await workflows.describe_work(risk, dict(arguments)))["warnings"]
        assert "rejections" in warning

    run(scenario)


def test_ended_allocations_are_paged_past_those_that_ended_later():
    ends_ms = {9: 500, 8: 500, 7: 500, 6: 100, 5: 500, 4: 90, 3: 80}
    rows = [events_pb2.HistoryResponse.Row(index=i, ended_ms=ms) for i, ms in ends_ms.items()]

    async def history(query):
        older = [row for row in rows if row.index < (query.page_before or 10)]
        page = older[: query.page_size]
        before = page[-1].index if len(page) < len(older) else 0
        return events_pb2.HistoryResponse(rows=page, next_page_before=before)

    client = SimpleNamespace(events=SimpleNamespace(history=history))
    for before, indices, next_before in ((0, [6, 4], 4), (4, [3], 0)):
        arguments = {"from_ms": 1, "to_ms": 100, "page_size": 2, "page_before": before}
        page = asyncio.run(workflows.list_ended(client, arguments))
        assert ([row.index for row in page.rows], page.next_page_before) == (indices, next_before)


@pytest.mark.slow
def test_token_series_add_up_to_the_totals(monkeypatch):
    monkeypatch.setattr(tokens, "SERIES_MAX", 2)

    async def scenario(harness):
        client = harness.admin
        await client.throttle.set_limit(build_set_rate_limit_request("openai", requests="600/min"))
        for name, count in (("a", 1), ("b", 20), ("c", 300), ("d", 4000)):
            await call_llm(client, name, "w", input_tokens=count, cache_read_tokens=count)
        use = await tokens.summarize_use(client, {"by": "agent", "last_ms": HOUR_MS})
        assert [each["tokens"] for each in use["groups"]] == [8000, 600, 40, 2]
        totals = {each["name"]: sum(each["tokens"]) for each in use["series"]}
        assert totals == {"d": 8000, "c": 600, "(others)": 42}

    run(scenario)


@pytest.mark.parametrize("workflow", ["", "w"])
def test_token_series_place_calls_that_are_weeks_old(workflow):
    log, called_s = RecordedLog(SetRateLimit(NAME, "", LimitSpec((rate(1000),)))), 3 * DAY + 5000
    log.at(
        called_s,
        AcquirePermit(replace(caller(), workflow_id="w"), "p", cost(1), hold_ms=60_000),
        SettlePermit(NAME, "p", has_usage=True, usage=cost(input_tokens=70)),
    )
    log.at(30 * DAY + 77)

    async def rollups(message):
        reader = Reader(log.fold, EPOCH_MS + log.now * 1000, CLUSTER_WIDE)
        return result_to_proto(reader.query(parse_query(message)))

    client = SimpleNamespace(usage=SimpleNamespace(rollups=rollups))
    arguments = {"by": "model", "workflow": workflow, "from_ms": EPOCH_MS + 77_000}
    use = asyncio.run(tokens.summarize_use(client, arguments))
    values, edges = use["series"][0]["tokens"], use["edges_ms"]
    assert len(values) == len(edges) - 1 == (1 if workflow else 121)
    assert edges[values.index(70)] <= EPOCH_MS + called_s * 1000 < edges[values.index(70) + 1]


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["runs", "releases", "overstays"])
def test_operators_reason_outlasts_a_grace_period(holder):
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        granted = (await risk.allocator.allocate(request("risk", workflow_id="w"))).granted
        (held,) = granted.allocations
        grace_ms = 1 if holder == "overstays" else HOUR_MS
        await harness.admin.allocator.terminate(
            allocator_pb2.TerminateRequest(allocation_id=held.id, reason="leak", grace_ms=grace_ms)
        )
        if holder == "releases":
            await risk.allocator.release(build_release_request(held))
        state = {"runs": "LIVE", "releases": "RELEASED", "overstays": "TERMINATED"}[holder]
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while True:
                work = await workflows.describe_work(risk, {"workflow_id": "w", "last_ms": HOUR_MS})
                if [row["state"] for row in work["rows"]] == [state]:
                    break
                await asyncio.sleep(0.05)
        assert work["rows"][0]["detail"] == "by local: leak"

    run(scenario)

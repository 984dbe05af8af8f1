"""Every view of a month of proxied calls gives the provider's bill, through a failover."""

import asyncio
import json
import subprocess
import sys
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx2
import pytest
from prometheus_client.parser import text_string_to_metric_families
from yarl import URL

from raftalloc import ResourceManager
from raftalloc.api.v1 import analytics_pb2
from raftalloc.client.client import Client
from raftalloc.client.model.prices import build_price_list, to_price_patch
from raftalloc.integrations.proxy.accounts import Accounts
from raftalloc.integrations.proxy.gateway import Gateway
from raftalloc.integrations.proxy.server import ProxyServer
from raftalloc.integrations.proxy.upstreams import Upstream
from raftalloc.web import cost
from scripts.reference import DOCS
from tests.doc_examples import code_blocks
from tests.integrations.export.scenarios import (
    ShiftedClock,
    allocate,
    export,
    postgres_exporter,
    register,
    replica,
)
from tests.integrations.llm.support import cached, user, words
from tests.server.support.cluster import running_cluster
from tests.server.support.restore import restore_embedded
from tools.support.mock_provider.account import price_table
from tools.support.mock_provider.server import MockProvider
from tools.support.waiting import STALLED_S

MODELS = ("mock", "mock-mini")
LAST_WEEK_MS = ShiftedClock(-7 * 24).wall_ms()


@asynccontextmanager
async def proxy(endpoints, provider, token):
    """Yield an HTTP client. Leaving the block reports all usage."""
    accounts = Accounts(lambda token: Client(endpoints, timeout=STALLED_S, token=token), STALLED_S)
    upstream = Upstream("llm", URL(provider.url), key=provider.key)
    server = ProxyServer(Gateway([upstream], accounts, STALLED_S), 10)
    url = f"http://127.0.0.1:{await server.start('127.0.0.1', 0, None)}/llm/v1"
    options = {"headers": {"x-api-key": token}, "timeout": STALLED_S, "trust_env": False}
    try:
        async with httpx2.AsyncClient(base_url=url, **options) as client:
            yield client
    finally:
        await server.drain(0)


async def call_each_model(client):
    for model in MODELS:
        content = [*cached(words(20_000)), {"type": "text", "text": words(500)}]
        body = {"model": model, "max_tokens": 50, "messages": user(content)}
        assert (await client.post("/messages", json=body)).status_code == 200


async def scraped_costs(member):
    families = text_string_to_metric_families((await member.replica.scrape()).decode())
    samples = (each for family in families for each in family.samples)
    return {
        each.labels["model"]: each.value
        for each in samples
        if each.name == "raftalloc_billed_cost_total" and each.labels["team"] == "research"
    }


@pytest.mark.heavy
@pytest.mark.cluster
def test_a_month_of_calls_has_one_bill(run, tmp_path, postgres, free_ports):
    today = datetime.fromtimestamp(ShiftedClock(0).wall_ms() / 1000, UTC)
    first_day = (today.replace(day=1) - timedelta(days=1)).replace(day=1, hour=12)
    clock = ShiftedClock((first_day - today) / timedelta(hours=1))

    async def spend(cluster, manager, endpoints):
        await manager.set_rate_limit("llm", requests="1000/s")
        await manager.update_prices(token_rates={"llm": price_table()})
        await manager.set_quota("research", {}, budgets={"cost": "50/month"})
        await manager.bind_role("alice", "agent", quota="research")
        token = await manager.issue_token("alice", ttl="90d")
        for week in range(5):
            async with proxy(endpoints, provider, token.secret) as client:
                await call_each_model(client)
                if week == 2:
                    leader = await cluster.leader()
                    cluster.members.remove(leader)
                    await leader.close()
                await call_each_model(client)
            await export(postgres_exporter(manager.client, postgres))
            clock.hours += 6 * 24
            engine = (await cluster.leader()).replica._engine
            while engine.now_ms < clock.wall_ms() - 3_600_000:
                await manager.set_quota("tick", {})
                await asyncio.sleep(0.1)

    async def scenario():
        async with running_cluster(tmp_path, free_ports, clock=clock) as cluster:
            endpoints = [each.address for each in cluster.members]
            await cluster.followers()
            async with ResourceManager(endpoints=endpoints, timeout=STALLED_S) as manager:
                await spend(cluster, manager, endpoints)
                bill = pytest.approx({each: float(provider.bill(each)) for each in MODELS})
                month = f"{first_day:%Y-%m}"
                page = await cost.read_cost(manager.client, {"month": month, "by": "model"})
                assert {each.group: each.total for each in page.groups} == bill
                for member in cluster.members:
                    async with asyncio.timeout(STALLED_S):
                        while await scraped_costs(member) != bill:  # noqa: ASYNC110
                            await asyncio.sleep(0.2)
                command = f"analyze cost --by model --json --month {month} --timeout 60s".split()
                printed = await asyncio.to_thread(
                    subprocess.check_output,
                    [
                        Path(sys.executable).with_name("raftalloc"),
                        *command,
                        "--config",
                        tmp_path / "cluster.toml",
                    ],
                )
                assert {g["group"]: g["total"] for g in json.loads(printed)["groups"]} == bill
                return bill

    with MockProvider() as provider:
        provider.key = "sk-provider-0123456789"
        bill = run(scenario(), timeout=170)
    (block,) = code_blocks(DOCS / "guides/export.md", "sql")
    rows = postgres.query(next(each for each in block.split(";") if "cost_api" in each))
    assert {model: float(amount) for _, _, model, _, amount in rows} == bill
    billed = sum(each.prompt + each.output for each in provider.generations.values())
    assert sum(count for *_, count, _ in rows) == billed


async def correct_price(client, rate):
    """Set the price of a core, from before all usage."""
    prices = build_price_list({"cpu": rate}, {}, "USD", effective_ms=LAST_WEEK_MS)
    await client.analytics.edit_prices(
        analytics_pb2.EditPricesRequest(patch=to_price_patch(prices))
    )


def test_an_older_export_gains_its_cost_history_and_follows_a_correction(run, tmp_path, postgres):
    async def export_at(client, rate):
        await correct_price(client, rate)
        await export(postgres_exporter(client, postgres))
        return float(postgres.value("SELECT sum(cost) FROM cost_resources"))

    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            await allocate(client, duration_ms=20 * 3_600_000)
        async with replica(tmp_path, hours_later=30) as client:
            await export(postgres_exporter(client, postgres))
            hours = float(postgres.value("SELECT sum(allocated) FROM usage"))
            postgres.query("DROP TABLE cost_api, cost_resources, export_cost_status")
            assert await export_at(client, 2) == pytest.approx(2 * hours, abs=0.01)
            assert await export_at(client, 3) == pytest.approx(3 * hours, abs=0.01)
            assert hours > 1

    run(scenario())


def test_a_price_correction_marks_the_rows_from_before_a_restore(run, tmp_path, postgres):
    async def export_at(directory, rate, hours_later):
        async with replica(directory, hours_later=hours_later) as client:
            await correct_price(client, rate)
            await register(client)
            await allocate(client)
            await export(postgres_exporter(client, postgres))

    def rates():
        query = "SELECT DISTINCT round(cost / unit_hours), incomplete FROM cost_resources"
        return set(postgres.query(f"{query} WHERE unit_hours > 0.5"))

    run(export_at(tmp_path / "old", 1, hours_later=-6))
    run(export_at(tmp_path / "old", 1, hours_later=-2))
    _, restored = restore_embedded(tmp_path / "old", tmp_path / "new")
    run(export_at(restored, 1, hours_later=0))
    assert rates() == {(1, False)}
    run(export_at(restored, 2, hours_later=4))
    assert rates() == {(1, True), (2, False)}

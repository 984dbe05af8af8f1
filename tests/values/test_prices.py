"""Prices, from their spelling to the costs and warnings of a report."""

import asyncio

import pytest

from raftalloc import InvalidRequest, ResourceManager, ResourceRequest
from raftalloc.values.prices import parse_price


@pytest.mark.parametrize(
    ("price", "picos"), [(0.0000166667, 16_666_700), ("$24/day", 10**12), ("0,5 €", 10**12 // 2)]
)
def test_price_spellings_are_parsed(price, picos):
    assert parse_price(price, field="x") == picos


@pytest.mark.slow
def test_report_applies_each_rate_or_warns(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=tmp_path) as manager:
            resources = {"disk.ssd": 10**9, "network": 10**9, "cache": 1}
            await manager.register_node("n", resources, attributes={"class": "big"})
            request = ResourceRequest(
                agent_id="a", resources=resources, constraints="class=big,!spot"
            )
            allocation = await manager.allocate_resources(request)
            await asyncio.sleep(0.02)
            await allocation.release()
            rates = {"DISK": {"ssd": 5e-7}, "network": {"BIG": 1e-6, "tiny": 1}}
            report = await manager.usage_report("Kind", since="1h ago", rates=rates)
            hours = {line.kind: line.hours for line in report.lines if line.account == "used"}
            for kind, price in [("disk.ssd", 5e-7), ("network", 1e-6)]:
                assert float(report.costs[kind, "used"]) == pytest.approx(
                    hours[kind] * price, abs=1e-6
                )
            unmatched, unpriced = report.warnings
            assert "network.tiny matches no" in unmatched
            assert "cache was used but has no rate" in unpriced
            with pytest.raises(InvalidRequest, match=r"^since: "):
                await manager.usage_report(since="x")

    run(scenario())

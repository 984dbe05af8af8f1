"""Usage reports through the manager of an embedded replica."""

from decimal import Decimal
from typing import TYPE_CHECKING

import pytest

from raftalloc import ResourceManager, ResourceRequest
from raftalloc.errors import InvalidRequest
from tests.manager.reports import balanced

if TYPE_CHECKING:
    pass

GROUPINGS = ("team", "agent_type", "agent", "workflow", "node", "kind", "cause")


@pytest.mark.slow
def test_report_attributes_usage_and_cost(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8}, attributes={"class": "big"})
            await manager.register_node("llm", {"api_quota.openai": 600}, provider=True)
            await manager.set_quota("risk", {"cpu": 4})
            await manager.set_quota("scorer", {}, parent="risk")
            allocation = await manager.allocate_resources(
                ResourceRequest(
                    agent_id="scorer_1",
                    workflow_id="audit",
                    resources={"cpu": 2, "api_quota.openai": 60},
                )
            )
            assert allocation.success
            await allocation.release()
            for by in GROUPINGS:
                report = await manager.usage_report(by, rates={"cpu": {"": 1, "big": "3.5"}})
                assert balanced(report), by
                assert sum(1 for line in report.lines if line.account == "used") >= 2, by
            groups = {
                by: {line.group for line in (await manager.usage_report(by)).lines if line.account == "used"}
                for by in GROUPINGS
            }  # fmt: skip
            assert groups == {
                "team": {"risk"},
                "agent_type": {"scorer"},
                "agent": {"scorer_1"},
                "workflow": {"audit"},
                "node": {"n1", "llm"},
                "kind": {"cpu", "api_quota.openai"},
                "cause": {"requested"},
            }
            report = await manager.usage_report("agent", rates={"cpu": {"big": "3.5"}})
            (line,) = (a for a in report.lines if (a.account, a.kind) == ("used", "cpu"))
            exact = Decimal(line.unit_ms) * Decimal("3.5") / 1000 / 3_600_000
            assert line.node_class == "big"
            assert abs(report.costs["scorer_1", "used"] - exact) <= Decimal("0.0000005")

    run(scenario())


def test_report_of_a_past_period_does_not_change(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            first = await manager.usage_report("kind")
            assert first.until is not None
            await manager.register_node("n1", {"cpu": 16})
            second = await manager.usage_report("kind", until=first.until)
            assert second.lines == first.lines
            with pytest.raises(InvalidRequest, match="is in the future"):
                await manager.usage_report("kind", until="2100-01-01T00:00:00Z")

    run(scenario())


@pytest.mark.parametrize(
    ("invalid", "field"),
    [
        ({"by": "colour"}, "by"),
        ({"by": "team", "level": -1}, "level"),
        ({"by": "team", "rates": {"cpu": "much"}}, "rates.cpu"),
        ({"by": "team", "rates": {"cpu": "1e-13"}}, "rates.cpu"),
        ({"by": "team", "rates": {"wheat": 1}}, "rates.'wheat'"),
        ({"by": "kind", "billing": "max"}, "billing"),
        ({"by": "team", "billing": "min"}, "billing"),
    ],
)
def test_bad_input_is_rejected_with_its_field(run, tmp_path, invalid, field):
    async def scenario():
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            with pytest.raises(InvalidRequest) as caught:
                await manager.usage_report(**invalid)
            assert caught.value.field.startswith(field.split("'")[0])

    run(scenario())

"""A nested wait that cannot end is named under every kind of limit."""

import asyncio
from dataclasses import dataclass, field
from unittest.mock import AsyncMock

import pytest

from raftalloc import Rejected
from raftalloc.client.handles import long_waits
from tests.manager.fleet import until_pending
from tools.support.waiting import until

POD = "acme-7d9f8b6c5-x2k4q"
JOB = {"job": 1}
FLEET = """
providers:
  workers: {job: 100, job.big: 100, seat: 1}
nodes:
  box: {cpu: 8, browser: 1, gpu: 4, gpu_model: A100}
"""


@dataclass(frozen=True)
class Limit:
    """Settings under which a parent leaves no capacity for its child."""

    quotas: str = "customer: {}"
    parent: dict = field(default_factory=JOB.copy)
    child: dict | None = None
    is_per_agent: bool = False
    reserved: dict | None = None


LIMITS = {
    "node": Limit(parent={"browser": 1}),
    "provider": Limit(parent={"seat": 1}),
    "cards": Limit(parent={"gpu": 4}),
    "kind": Limit("customer: {limits: {job: 1}}"),
    "count": Limit("customer: {allocations_max: 1}", child={"cpu": 1}),
    "sum": Limit("customer: {job.*: 1}", child={"job.big": 1}),
    "GPU model": Limit('customer: {"gpu:A100": 1}', parent={"gpu": 1}),
    "borrowing": Limit(
        "{org: {}, customer: {parent: org, nominal: {job: 1}, borrowing_limits: {job: 0}}}"
    ),
    "ancestor's kind": Limit("{org: {limits: {job: 1}}, customer: {parent: org}}"),
    "ancestor's count": Limit("{org: {allocations_max: 1}, customer: {parent: org}}"),
    "agent's kind": Limit("customer: {agent_limits: {job: 1}}", is_per_agent=True),
    "agent's count": Limit("customer: {agent_allocations_max: 1}", is_per_agent=True),
    "agent's sum": Limit(
        "customer: {agent_limits: {job.*: 1}}", child={"job.big": 1}, is_per_agent=True
    ),
    "reservation": Limit(parent={"cpu": 1}, reserved={"cpu": 1}),
}


@pytest.fixture
def under(run, embedded, tmp_path, monkeypatch):
    """Run a scenario under some quotas. A wait is reported at once."""

    async def main(quotas, scenario):
        (tmp_path / "setup.yaml").write_text(f"{FLEET}quotas:\n  {quotas}\n")
        async with embedded() as manager:
            await manager.apply_config(tmp_path / "setup.yaml")
            await scenario(manager)

    report_later = long_waits.WaitReporter.report_later

    async def report_and_record(*arguments):
        await report_later(*arguments)
        reports.append(arguments)

    reports = []
    monkeypatch.setattr(long_waits, "REPORT_DELAY_S", 0)
    monkeypatch.setattr(long_waits.WaitReporter, "report_later", report_and_record)
    # This lasts as long as a wait for GPUs.
    monkeypatch.setattr(long_waits.WaitReporter, "_report_kept_cards", AsyncMock())
    return lambda quotas, scenario: run(main(quotas, lambda each: scenario(each, reports)))


def job(manager, resources=JOB, **options):
    return manager.acquire(resources, **{"agent_type": "customer", "agent_id": POD, **options})


async def explain_wait(manager, reports, call):
    """Start a request, and return its explanation once the client has reported the wait."""
    reports.clear()  # The parent may have waited too.
    child = asyncio.ensure_future(call)
    pending = await until_pending(manager, POD)
    await until(lambda: reports)
    explanation = await manager.explain(pending.id)
    child.cancel()
    await asyncio.wait([child])
    return explanation


@pytest.mark.parametrize("limit", LIMITS.values(), ids=LIMITS)
def test_child_that_waits_for_its_parent_is_named(under, caplog, limit):
    async def scenario(manager, reports):
        options = {}
        if limit.reserved:
            booking = {"agent_id": POD, "agent_type": "customer"}
            booked = await manager.reserve_resources("w", "now", "1h", limit.reserved, **booking)
            options = {"reservation_id": booked.id, "workflow_id": "w", "wait": True}
        async with job(manager, limit.parent, **options):
            child = job(manager, limit.child or limit.parent, **options | {"wait": True})
            explanation = await explain_wait(manager, reports, child)
        assert explanation.possible_deadlock
        # A draw ends with its reservation, which is an ordinary explanation too.
        assert explanation.deadlock_unlikely == (limit.is_per_agent or bool(limit.reserved))

    under(limit.quotas, scenario)
    assert "possible deadlock" in caplog.text


@pytest.mark.parametrize("name", ["kind", "count", "sum", "agent's count", "agent's sum"])
def test_rejection_of_a_child_names_its_parent(under, name):
    limit = LIMITS[name]

    async def scenario(manager, _):
        async with job(manager) as parent:
            with pytest.raises(Rejected) as caught:
                await job(manager, limit.child or JOB)
        assert caught.value.numbers["enclosing_allocation"] == parent.id

    under(limit.quotas, scenario)


@pytest.mark.parametrize("setting", ["allocations_max", "agent_allocations_max"])
def test_two_parents_are_named_only_with_the_remedy_that_works(under, caplog, setting):
    async def scenario(manager, reports):
        async with job(manager), job(manager):
            await explain_wait(manager, reports, job(manager, wait=True))
            assert await job(manager, agent_type="children", wait=True)

    under(f"{{customer: {{{setting}: 2}}, children: {{{setting}: 2}}}}", scenario)
    assert "separate quotas" in caplog.text


@pytest.mark.parametrize("setting", ["agent_allocations_max: 1", "agent_limits: {job: 1}"])
def test_child_that_waits_for_a_sibling_in_its_own_quota_is_not_named(under, caplog, setting):
    async def scenario(manager, reports):
        sibling = await job(manager, agent_type="children")
        async with job(manager):
            await explain_wait(manager, reports, job(manager, agent_type="children", wait=True))
        await sibling.release()

    under(f"{{customer: {{{setting}}}, children: {{{setting}}}}}", scenario)
    assert "deadlock" not in caplog.text


def test_count_with_a_holder_that_does_not_wait_is_not_named(under, caplog):
    async def scenario(manager, reports):
        async with job(manager, agent_id="other"), job(manager):
            explanation = await explain_wait(manager, reports, job(manager, wait=True))
        assert not explanation.possible_deadlock

    under("customer: {allocations_max: 2}", scenario)
    assert "deadlock" not in caplog.text

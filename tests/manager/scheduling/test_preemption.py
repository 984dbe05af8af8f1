"""Holders are notified of a coming preemption, and of the reason why an allocation ended."""

import asyncio
import contextlib
import inspect
import threading
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc import (
    Allocation,
    AllocationLost,
    Constraint,
    Operator,
    Priority,
    Rejected,
    ResourceManager,
    ResourceRequest,
    SyncAllocation,
)
from raftalloc.api.v1 import fleet_pb2
from tests.manager.fleet import until_ended
from tools.support.waiting import WAIT_TIMEOUT_S, until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


@contextlib.asynccontextmanager
async def preempting(manager: ResourceManager, grace: float) -> AsyncIterator[None]:
    """Register a 4-core node and enable preemption, restoring the queue settings on exit."""
    await manager.register_node("victims-1", {"cpu": 4}, attributes={"for": "victims"})
    before = await manager.get_queue()
    await manager.set_queue(preemption="lower_priority", grace=grace, min_run=0)
    yield
    await manager.set_queue(
        preemption=before.preemption, grace=before.grace, min_run=before.min_run
    )


def request(agent_id: str, cpu: int = 4, **settings: Any) -> ResourceRequest:
    """Build a request that is confined to this module's nodes."""
    constraint = Constraint("for", Operator.IN, ["victims"])
    return ResourceRequest(
        agent_id=agent_id, resources={"cpu": cpu}, constraints=[constraint], **settings
    )


def urgent() -> ResourceRequest:
    return request("urgent", priority=Priority.CRITICAL, wait=60)


@pytest.mark.slow
def test_victims_receive_the_deadline_and_then_the_reason(run, make):
    async def check_victim(victim):
        loss = asyncio.create_task(victim.wait_lost())
        deadline = await victim.wait_preempting()
        assert (victim.preempt_at, victim.lost) == (deadline, None)
        lost = await loss
        assert isinstance(lost, Rejected)
        assert lost.code == "PREEMPTED"
        assert str(lost) == f"allocation {victim.id} has ended: PREEMPTED"
        assert victim.lost is lost
        with pytest.raises(Rejected, match="PREEMPTED"):
            await victim.wait_preempting()
        return deadline

    async def scenario():
        async with make() as manager, preempting(manager, grace=2):
            victims = [
                await manager.allocate_resources(
                    request("low", cpu=1, priority=Priority.LOW, **options)
                )
                for options in ({}, {"lease_ttl": 30}, {"duration": 600})
            ]
            checks = asyncio.gather(*map(check_victim, victims))
            await asyncio.sleep(0.05)
            async with await manager.allocate_resources(urgent()) as granted:
                assert granted.granted_at >= max(await checks)

    run(scenario())


def test_release_during_the_grace_period_is_not_a_loss(run, embedded):
    async def scenario():
        async with embedded() as manager, preempting(manager, grace=30):
            low = await manager.allocate_resources(request("low", priority=Priority.LOW))
            preemptor = asyncio.ensure_future(manager.allocate_resources(urgent()))
            await asyncio.wait_for(low.wait_preempting(), WAIT_TIMEOUT_S)
            loss = asyncio.ensure_future(low.wait_lost())
            await asyncio.sleep(0.05)
            await low.release()
            assert (await preemptor).success
            assert (low.lost, loss.done()) == (None, False)
            loss.cancel()

    run(scenario())


@pytest.mark.slow
def test_renewals_report_preemption_and_its_cancellation(run, embedded):
    async def scenario():
        async with embedded() as manager, preempting(manager, grace=30):
            low = await manager.allocate_resources(
                request("low", priority=Priority.LOW, lease_ttl=0.9)
            )
            preemptor = asyncio.ensure_future(manager.allocate_resources(urgent()))
            await until(lambda: low.preempt_at)
            preemptor.cancel()
            await until(lambda: low.preempt_at is None)
            assert low.lost is None

    run(scenario())


@pytest.mark.slow
def test_leased_victim_learns_the_reason_without_waiting(run, embedded):
    async def scenario():
        async with embedded() as manager, preempting(manager, grace=1):
            low = await manager.allocate_resources(
                request("low", priority=Priority.LOW, lease_ttl=0.9)
            )
            assert (await manager.allocate_resources(urgent())).success
            await until(lambda: low.lost)
            assert "PREEMPTED" in str(low.lost)

    run(scenario())


@pytest.mark.slow
def test_array_reports_its_first_victim(run, embedded):
    async def scenario():
        async with embedded() as manager, preempting(manager, grace=1):
            array = await manager.allocate_resources(
                request("low", cpu=1, count=4, priority=Priority.LOW)
            )
            one = request("urgent", cpu=1, priority=Priority.CRITICAL, wait=60)
            preemptor = asyncio.ensure_future(manager.allocate_resources(one))
            ends_at = await asyncio.wait_for(array.wait_preempting(), WAIT_TIMEOUT_S)
            (victim,) = [each for each in array.members if each.preempt_at]
            assert victim.preempt_at == ends_at
            assert await asyncio.wait_for(array.wait_lost(), WAIT_TIMEOUT_S) is victim.lost
            assert [each.lost for each in array.members].count(None) == 3
            assert array.preempt_at is None
            assert (await preemptor).success

    run(scenario())


@pytest.mark.slow
def test_end_of_duration_is_reported_without_a_lease(run, make):
    async def scenario():
        async with make() as manager, preempting(manager, grace=0):
            held = await manager.allocate_resources(request("short", duration=0.5))
            lost = await asyncio.wait_for(held.wait_lost(), WAIT_TIMEOUT_S)
            assert isinstance(lost, Rejected)
            assert lost.code == "DURATION_ENDED"
            second = await manager.allocate_resources(request("short", duration=0.1))
            await until_ended(manager, second.id)
            late = await asyncio.wait_for(second.wait_lost(), WAIT_TIMEOUT_S)
            assert "DURATION_ENDED" in str(late), "an end before the wait began was missed"

    run(scenario())


@pytest.mark.slow
def test_loss_of_a_replacement_reports_its_reason(run, embedded):
    async def scenario():
        async with embedded() as manager, preempting(manager, grace=0):
            await manager.register_node("victims-2", {"cpu": 4}, attributes={"for": "victims"})
            held = await manager.allocate_resources(request("mover"))
            loss = asyncio.ensure_future(held.wait_lost())
            await asyncio.sleep(0.05)
            await manager.migrate(held.id, deadline="1ms")
            await until(lambda: held.node_id == "victims-2")
            await asyncio.sleep(1.5)
            assert not loss.done()
            remove = fleet_pb2.RemoveNodeRequest(node_id="victims-2", force=True)
            await manager.client.fleet.remove_node(remove)
            assert "NODE_REMOVED" in str(await asyncio.wait_for(loss, WAIT_TIMEOUT_S))

    run(scenario())


def test_late_release_reports_the_end_reason(run, embedded):
    async def scenario():
        async with embedded() as manager, preempting(manager, grace=0):
            held = await manager.allocate_resources(request("short", duration=0.1))
            await until_ended(manager, held.id)
            assert held.lost is None, "nothing should have polled the allocation"
            with pytest.raises(AllocationLost, match="DURATION_ENDED"):
                async with held:
                    pass
            assert "DURATION_ENDED" in str(held.lost)

    run(scenario())


@pytest.mark.slow
def test_sync_manager_reports_preemption(embedded):
    with embedded().sync as manager:
        manager.register_node("victims-1", {"cpu": 4}, attributes={"for": "victims"})
        settings = {"preemption": "lower_priority", "grace": 1, "min_run": 0}
        manager.run(manager.asynchronous.set_queue(**settings))
        low = manager.allocate_resources(request("low", priority=Priority.LOW))
        preemptor = threading.Thread(target=manager.allocate_resources, args=[urgent()])
        preemptor.start()
        assert low.wait_preempting() == low.preempt_at
        assert "PREEMPTED" in str(low.wait_lost())
        preemptor.join()


def test_every_async_allocation_method_has_a_blocking_equivalent():
    awaited = {
        name
        for name, method in vars(Allocation).items()
        if inspect.iscoroutinefunction(method) and not name.startswith("_")
    }
    assert awaited <= vars(SyncAllocation).keys()

"""`acquire`, and the notifications that a holder receives."""

import asyncio
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import AsyncMock

import pytest

from raftalloc import InvalidRequest, NoLeader, Rejected, ResourceRequest
from raftalloc.api.v1.allocator_pb2 import ListRequest
from raftalloc.client.handles import monitor, rebalance
from tests.manager.fleet import list_allocations, own_client, register_fleet, until_pending
from tools.support.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def manager(embedded, monkeypatch):
    monkeypatch.setattr(monitor, "FOLLOW_AFTER_S", 0.01)
    with embedded().sync as manager:
        manager.register_node("box", {"cpu": 4, "memory": 16})
        yield manager


def entries(manager):
    return list(manager.run(manager.client.allocator.list(ListRequest())).allocations)


def test_block_holds_a_lease_and_releases_after_an_error(manager):
    allocation = manager.acquire({"cpu": 1}, memory="8Gi", agent_id="a")
    assert allocation.allocated_resources == {"cpu": 1, "memory": 8}
    assert entries(manager)[0].lease_ttl_ms == 30_000
    with pytest.raises(KeyError), allocation:
        raise KeyError
    assert entries(manager) == []


def test_request_object_also_gets_a_lease(manager):
    assert manager.acquire(ResourceRequest(agent_id="a", resources={"cpu": 1})).expires_at


def test_rejection_is_falsy_or_raised_and_names_the_holders(manager):
    request = ResourceRequest(agent_id="leaky", resources={"cpu": 3})
    assert manager.allocate_resources(request)
    rejected = manager.allocate_resources(request)
    assert not rejected
    assert not rejected.asynchronous
    assert "leaky (3, no lease)" in rejected.reason
    for wait in (0, 0.05):
        with pytest.raises(Rejected, match="leaky") as raised:
            manager.acquire(cpu=2, agent_id="a", wait=wait)
        assert raised.value.code == "NO_CAPACITY"


@pytest.mark.parametrize("wait", [0, 0.05])
def test_partial_grant_is_released_and_raised(manager, wait):
    with pytest.raises(Rejected):
        manager.acquire(cpu=3, count=2, agent_id="a", wait=wait)
    assert entries(manager) == []


@pytest.mark.parametrize(
    ("program", "agent_id"),
    [
        ("/app/research.py", "python-research"),
        ("/app/crawler/__main__.py", "python-crawler"),
        ("my job (2).py", "python-my-job-2"),
        ("x" * 255, "python-" + "x" * 48),
        ("-c", "python"),
        ("", "python"),
    ],
)
def test_agent_is_named_after_the_program(manager, monkeypatch, program, agent_id):
    monkeypatch.setattr("sys.argv", [program])
    with manager.acquire(cpu=1) as held:
        assert held.agent_id == agent_id


def test_decorator_needs_no_agent(manager):
    assert len(manager.requires(cpu=1)(entries)(manager)) == 1


def test_traceback_shows_the_total_and_how_to_wait(manager):
    assert manager.allocate_resources(ResourceRequest(agent_id="a", resources={"cpu": 4}))
    with pytest.raises(Rejected) as caught:
        manager.acquire(cpu=1)
    caught.value.add_note("in job 7")
    printed = "".join(traceback.format_exception_only(caught.value))
    assert "0 of 4 cores are free" in printed
    assert "remedy: pass wait=True" in printed
    assert "in job 7" in printed


def test_mistakes_get_a_remedy(manager):
    with pytest.raises(InvalidRequest, match=r"did you mean .?wait"):
        manager.acquire(cpu=1, agent_id="a", wiat=5)
    with pytest.raises(InvalidRequest, match="given twice"):
        manager.acquire({"cpu": 1}, cpu=2, agent_id="a")
    with pytest.raises(InvalidRequest, match="must be a ResourceRequest, not dict"):
        manager.allocate_resources({"cpu": 1})


def test_holder_learns_of_preemption_and_end_without_waiting(manager):
    manager.set_queue(preemption="lower_priority", grace="1h", min_run=0)
    victim = manager.acquire(cpu=4, agent_id="a", priority="low", lease_ttl="1h")
    urgent = ResourceRequest(agent_id="b", resources={"cpu": 4}, priority="high", wait="2h")
    manager.run(manager.client.allocator.allocate(urgent.to_message()))
    manager.run(until(lambda: victim.preempt_at))
    manager.allocations_of("a", keep_alive=False)[0].release()
    manager.run(until(lambda: victim.lost))
    assert victim.lost.code in ("RELEASED", "PREEMPTED")


def test_unconfirmed_lease_is_reported_until_a_renewal_succeeds(manager, monkeypatch):
    allocator = own_client(manager).allocator
    allocate = allocator.allocate

    # On the client only, as if an outage had extended it.
    async def shorten_lease(request, **options):
        response = await allocate(request, **options)
        response.granted.allocations[0].lease_ttl_ms = 100
        return response

    with monkeypatch.context() as patch:
        patch.setattr(allocator, "allocate", shorten_lease)
        patch.setattr(allocator, "renew", AsyncMock(side_effect=NoLeader("down")))
        allocation = manager.acquire(cpu=1, agent_id="a")
        assert allocation.wait_lost().code == "LEASE_UNCONFIRMED"
    manager.run(until(lambda: allocation.lost is None))


def test_failed_release_does_not_hide_the_blocks_error(manager, monkeypatch):
    release = AsyncMock(side_effect=NoLeader())
    monkeypatch.setattr(own_client(manager).allocator, "release", release)
    with pytest.raises(KeyError), manager.acquire(cpu=1, agent_id="a"):
        raise KeyError
    release.assert_awaited()


def test_close_releases_and_withdraws(run, manager, embedded):
    async def scenario():
        async with embedded() as other:
            await other.acquire(cpu=4, agent_id="a")
            waiter = asyncio.create_task(other.acquire(cpu=4, agent_id="b", wait="1h"))
            await until_pending(other, "b")
        with pytest.raises(InvalidRequest, match="is closed"):
            await waiter

    run(scenario())
    assert entries(manager) == []


@pytest.mark.parametrize("races_with_grant", [False, True])
def test_cancelled_waiter_holds_nothing(run, manager, embedded, races_with_grant):
    async def scenario():
        holder = manager.acquire(cpu=4, agent_id="a")
        async with embedded() as other:
            waiter = asyncio.create_task(other.acquire(cpu=4, agent_id="b", wait="1h"))
            await until_pending(other, "b")
            if races_with_grant:
                holder.release()
                manager.run(until(lambda: other._connection.background.acquired))
            waiter.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiter
            assert await list_allocations(other, "b") == []

    run(scenario())


@pytest.mark.slow
def test_leases_survive_a_blocked_loop(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            request = ResourceRequest(agent_id="blocked", resources={"cpu": 1}, lease_ttl=2)
            async with manager.acquire(request), await manager.allocate_resources(request):
                time.sleep(3)  # noqa: ASYNC251
                assert len(await list_allocations(manager, "blocked")) == 2
            assert await list_allocations(manager, "blocked") == []

    run(scenario())


@pytest.mark.slow
def test_early_members_are_renewed_while_the_rest_wait(manager):
    manager.acquire(cpu=2, agent_id="a", duration=3)
    array = manager.acquire(cpu=2, count=2, agent_id="b", wait=WAIT_TIMEOUT_S, lease_ttl=2)
    assert len(array.members) == 2


@pytest.mark.slow
def test_early_member_that_migrates_is_kept_while_the_rest_wait(manager):
    manager.register_node("small", {"cpu": 1}, attributes={"zone": "a"})
    wanted = {"cpu": 1, "count": 2, "constraints": ["zone=a"], "lease_ttl": 2}
    manager.set_quota("b", {"cpu": 2})
    blocker = manager.acquire(cpu=1, agent_id="b_1", constraints=["zone!=a"])
    with ThreadPoolExecutor() as pool:
        array = pool.submit(manager.acquire, **wanted, agent_id="b", wait=30)
        while not (granted := manager.allocations_of("b", keep_alive=False)):
            time.sleep(0.05)
        manager.register_node("spare", {"cpu": 2}, attributes={"zone": "a"})
        manager.migrate(granted[0].id, deadline=2)
        time.sleep(6.5)  # An unrenewed replacement would end within two leases of the deadline.
        blocker.release()
        assert len(array.result().members) == 2


def test_rebalance_reports_rejected_moves(manager, monkeypatch):
    held = [manager.acquire(cpu=2, agent_id="a") for _ in range(2)]
    manager.register_node("spare", {"cpu": 4})
    move = rebalance.Move(held[0].id, "a", "box", "spare", 250_000, {"cpu": 2000})
    stale = rebalance.Plan(1, 500_000, 250_000, (move,))
    monkeypatch.setattr(rebalance, "plan", AsyncMock(return_value=stale))
    held[0].release()
    plan = manager.rebalance(apply=True)
    assert [result.move for result in plan.rejected] == [move]
    assert plan.after == plan.before


def test_second_provider_is_noted_and_can_be_avoided(manager, caplog):
    manager.register_node("pg", {"db_connections": 24}, provider=True)
    manager.register_node("orders", {"db_connections.orders": 5}, provider=True)
    assert "pooled" not in caplog.text
    for _ in range(2):
        manager.register_node("redis", {"db_connections": 100}, provider=True)
    assert caplog.text.count("redis is pooled with pg:") == 1
    manager.acquire(db_connections=12, cpu=1, agent_id="a", provider="pg")
    manager.acquire(db_connections=12, agent_id="a", node_id="pg")
    with pytest.raises(Rejected, match="not enough db_connections"):
        manager.acquire(db_connections=12, agent_id="a", provider="pg")
    with pytest.raises(Rejected, match="no provider that the request allows"):
        manager.acquire(db_connections=1, agent_id="a", constraints={"db": "orders"})

"""When `allocations_of` first renews a lease, for a restarted agent and for a status script."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from raftalloc import ResourceManager, ResourceRequest, SyncResourceManager
from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.client import Client
from raftalloc.client.handles import late_grants
from raftalloc.client.handles.session import Session
from tools.simulation.loop import new_loop
from tools.support.waiting import until

AGENT = "crawler-7d9f8b6c5-x2k4q"
NOW_MS = 1_500_000_000_000


@pytest.fixture
def renewals(monkeypatch):
    """Return a function that resumes a 30-second lease on a virtual clock, and returns the times of its renewals."""

    def resume(left_s, *, keep_alive=None, behind_s=0, enters_at=None, runs_s=12, **fields):
        loop = new_loop()
        loop.call_soon_threadsafe = loop.call_soon
        started_at = loop.time()
        sent_at = []
        lease = types_pb2.Allocation(
            id=1,
            state="STATE_LIVE",
            granted_ms=NOW_MS - 60_000,
            lease_ttl_ms=30_000,
            expires_ms=NOW_MS + round(1000 * left_s),
            **fields,
        )
        clock = SimpleNamespace(time_ns=lambda: (NOW_MS - 1000 * behind_s) * 10**6)
        monkeypatch.setattr(late_grants, "time", clock)

        async def renew(*_, **__):
            sent_at.append(round(loop.time() - started_at, 2))
            return allocator_pb2.RenewResponse(allocation=lease)

        async def program():
            client = Client(transport=AsyncMock())
            client.allocator.list = AsyncMock(
                return_value=allocator_pb2.ListResponse(allocations=[lease])
            )
            client.allocator.renew = client.allocator.renew_in_background = renew
            session = Session(client, timeout=10)
            session.monitor.add = Mock()
            (handle,) = await session.allocations_of(AGENT, keep_alive=keep_alive)
            if enters_at is not None:
                loop.call_later(enters_at, handle._enter_block)
            await asyncio.sleep(runs_s)
            handle._trackers[0].stop()
            await asyncio.sleep(0.01)

        loop.run(program())
        return sent_at

    return resume


@pytest.mark.parametrize(("left_s", "behind_s"), [(5, 0), (5, 6), (5, 15), (20, 0), (3, -3600)])
def test_due_lease_is_renewed_two_seconds_after_a_plain_call(renewals, left_s, behind_s):
    assert renewals(left_s, behind_s=behind_s) == [2, 11]


def test_lease_that_is_not_due_keeps_its_schedule_after_a_plain_call(renewals):
    assert renewals(28) == [7]


@pytest.mark.parametrize("behind_s", [0, 6, 3600])
def test_explicit_argument_renews_at_once_whatever_the_clock(renewals, behind_s):
    assert renewals(1.5, keep_alive=True, behind_s=behind_s) == [0, 9]


@pytest.mark.parametrize(("enters_at", "expected"), [(0.5, [0.5, 9.5]), (5, [2, 11])])
def test_entering_the_block_brings_only_the_first_renewal_forward(renewals, enters_at, expected):
    assert renewals(3, enters_at=enters_at) == expected


@pytest.mark.parametrize("ends_ms", [0, NOW_MS + 500])
def test_status_script_renews_nothing_while_the_lease_expires(renewals, ends_ms):
    assert renewals(0.5, runs_s=1.9, ends_ms=ends_ms) == []


def test_entering_a_handle_that_only_lists_renews_nothing(renewals):
    assert renewals(5, keep_alive=False, enters_at=0) == []


async def leave_a_lease(manager):
    """Make an allocation whose renewal is not due within the test's time."""
    await manager.register_node("box", {"cpu": 1})
    request = ResourceRequest(agent_id=AGENT, resources={"cpu": 1}, lease_ttl="1h")
    await manager.client.allocator.allocate(request.to_message())
    await asyncio.sleep(0.02)  # A renewal must have a later timestamp.
    return (await manager.allocations_of(AGENT, keep_alive=False))[0].expires_at


@pytest.mark.parametrize("is_explicit", [True, False])
def test_async_manager_renews_for_a_holder(run, tmp_path, is_explicit):
    async def program():
        async with ResourceManager(data_dir=tmp_path) as manager:
            expires_at = await leave_a_lease(manager)
            (handle,) = await manager.allocations_of(AGENT)
            await asyncio.sleep(0.1)
            assert handle.expires_at == expires_at
            if is_explicit:
                await manager.allocations_of(AGENT, keep_alive=True)
                await until(lambda: handle.expires_at > expires_at)
            async with handle:
                await until(lambda: handle.expires_at > expires_at)

    run(program())


@pytest.mark.parametrize("is_explicit", [True, False])
def test_sync_manager_renews_for_a_holder(run, tmp_path, is_explicit):
    with SyncResourceManager(data_dir=tmp_path) as manager:
        expires_at = manager.run(leave_a_lease(manager.asynchronous))
        if is_explicit:
            (handle,) = manager.allocations_of(AGENT, keep_alive=True)
            run(until(lambda: handle.expires_at > expires_at))
        else:
            (handle,) = manager.allocations_of(AGENT)
            run(asyncio.sleep(0.1))
            assert handle.expires_at == expires_at
        with handle:
            run(until(lambda: handle.expires_at > expires_at))

"""A short wait takes one call, and a client with free capacity keeps batching."""

import asyncio
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest

from raftalloc import Priority
from raftalloc.api.multiplex import REPLY_WAIT
from raftalloc.api.v1 import access_pb2
from raftalloc.client.handles.session import Session
from raftalloc.client.handles.waiting import held_replies
from raftalloc.client.handles.waiting.held_replies import FREE_CAPACITY_STREAK
from raftalloc.manager.acquire_options import build_message
from raftalloc.server.embedded import LocalTransport
from raftalloc.server.servicers import short_waits
from tests.manager.fleet import list_allocations, until_pending
from tests.server.auth.support import open_harness
from tools.support.waiting import until

REQUEST = {"cpu": 1, "wait": True, "lease_ttl": "1h", "agent_id": "crawl-7d9f8-x2k4q"}


@pytest.fixture
def calls(monkeypatch):
    """Count the calls by method. A reply is held for long enough on any machine."""
    counts = Counter()
    send = LocalTransport.unary

    async def unary(transport, method, *arguments, timeout, metadata=()):
        counts[method.rpartition("/")[2]] += 1
        counts["held"] += REPLY_WAIT in dict(metadata)
        return await send(transport, method, *arguments, timeout=600, metadata=metadata)

    monkeypatch.setattr(LocalTransport, "unary", unary)
    monkeypatch.setattr(short_waits, "REPLY_WAIT_MS_MAX", 600_000)
    monkeypatch.setattr(held_replies, "UNNOTICED_WAIT_MS", 600_000)
    return counts


@pytest.fixture
def with_one_core(run, embedded):
    async def main(scenario):
        async with embedded() as manager:
            await manager.register_node("box", {"cpu": 1})
            await scenario(manager)

    return lambda scenario: run(main(scenario))


async def use(manager, **options):
    async with manager.acquire(**REQUEST, **options) as held:
        return held


async def wait_behind_a_holder(manager, coroutine):
    async with manager.acquire(cpu=1):
        waiter = asyncio.create_task(coroutine)
        await until_pending(manager, REQUEST["agent_id"])
    return await waiter


def test_acquire_needs_no_long_poll(with_one_core, calls):
    async def scenario(manager):
        held = await wait_behind_a_holder(manager, use(manager))
        assert held.waited > 0
        assert calls["WaitForGrant"] == 0

    with_one_core(scenario)


def test_decorated_function_needs_no_long_poll(with_one_core, calls):
    async def scenario(manager):
        @manager.requires(**REQUEST)
        async def work():
            return "done"

        assert await wait_behind_a_holder(manager, work()) == "done"
        assert calls["WaitForGrant"] == 0

    with_one_core(scenario)


def test_cancellation_withdraws_a_request_whose_reply_is_held(with_one_core, calls):
    async def scenario(manager):
        async with manager.acquire(cpu=1):
            waiter = asyncio.create_task(use(manager))
            await until_pending(manager, REQUEST["agent_id"])
            waiter.cancel()
            await asyncio.wait([waiter])
            await until(lambda: not manager._connect().background.rollbacks.running)
            assert calls["held"] == 1
            assert await list_allocations(manager, REQUEST["agent_id"]) == []

    with_one_core(scenario)


def test_client_returns_to_batches_until_a_request_queues(with_one_core, calls):
    async def scenario(manager):
        for _ in range(2 * FREE_CAPACITY_STREAK):
            assert (await use(manager)).waited == 0
        assert calls["held"] == FREE_CAPACITY_STREAK
        await wait_behind_a_holder(manager, use(manager))
        await use(manager)
        assert calls["held"] == FREE_CAPACITY_STREAK + 1

    with_one_core(scenario)


def test_held_and_batched_requests_keep_their_order(with_one_core):
    async def scenario(manager):
        await wait_behind_a_holder(manager, use(manager))
        grants = await asyncio.gather(*(use(manager) for _ in range(held_replies.HELD_MAX + 16)))
        tokens = [each.fencing_token for each in grants]
        assert tokens == sorted(tokens)

    with_one_core(scenario)


def test_waiting_request_does_not_overtake_one_that_cannot_wait(with_one_core):
    async def scenario(manager):
        async def use_at_once():
            async with manager.acquire(cpu=1) as held:
                return held

        async def gather():
            return await asyncio.gather(use_at_once(), use(manager))

        await use(manager)
        first, second = await manager._connect().thread.call(gather())
        assert first.fencing_token < second.fencing_token

    with_one_core(scenario)


def test_default_duration_needs_no_long_poll(with_one_core, calls):
    async def scenario(manager):
        await manager.set_quota("crawl", {}, default_duration="1h")
        held = await wait_behind_a_holder(manager, use(manager))
        assert held.ends_at is not None
        assert calls["WaitForGrant"] == 0

    with_one_core(scenario)


def test_preemptor_needs_no_long_poll(with_one_core, calls):
    async def scenario(manager):
        await manager.set_queue(preemption="lower_priority", grace="1h", min_run=0)
        noticed = asyncio.Event()
        async with manager.acquire(cpu=1, priority=Priority.LOW, on_notice=lambda _: noticed.set()):
            preemptor = asyncio.create_task(use(manager, priority=Priority.HIGH))
            await until(noticed.is_set)
            assert not preemptor.done()
        assert (await preemptor).waited > 0
        assert calls["WaitForGrant"] == 0

    with_one_core(scenario)


def test_grant_after_a_hold_ends_before_a_later_reservation(with_one_core, calls):
    async def scenario(manager):
        now_ms = (await manager.client.usage.utilization()).at_ms
        start = datetime.fromtimestamp(now_ms // 1000, UTC) + timedelta(days=30)
        await manager.reserve_resources("audit", start, "1h", {"cpu": 1})
        held = await wait_behind_a_holder(manager, use(manager))
        assert calls["held"] == 1
        assert held.ends_at == start

    with_one_core(scenario)


def test_draw_after_a_hold_ends_with_its_reservation(with_one_core, calls):
    async def scenario(manager):
        reservation = await manager.reserve_resources(
            "audit", "earliest", "1h", {"cpu": 1}, agent_id=REQUEST["agent_id"]
        )
        async with manager.acquire(**REQUEST, reservation_id=reservation.id) as first:
            waiter = asyncio.create_task(use(manager, reservation_id=reservation.id))
            await until_pending(manager, REQUEST["agent_id"])
        second = await waiter
        assert calls["held"] == 2
        assert second.waited > 0
        assert second.ends_at == first.ends_at == reservation.end_time

    with_one_core(scenario)


@pytest.mark.parametrize("limit", ["principal", "replica"])
def test_held_replies_leave_the_long_polls_to_other_waits(run, calls, caplog, limit):
    async def scenario():
        async with open_harness() as harness:
            await harness.add_node("box", cpu=2_000)
            if limit == "replica":
                harness.replica._replica.dispatcher.long_polls._limit = 4
            else:
                limits = access_pb2.PrincipalLimits(principal="local", watchers=4)
                await harness.admin.access.set_principal_limits(
                    access_pb2.SetPrincipalLimitsRequest(limits=limits)
                )
            session = Session(harness.admin, timeout=60)
            session._acquirer._accepts_held_replies = True

            async def job(delay):
                await asyncio.sleep(delay)
                async with await session.acquire(build_message(None, REQUEST)):
                    await asyncio.sleep(0.01)

            for count in (4, 40):
                await asyncio.gather(*(job(number / 1000) for number in range(count)))
            await session.aclose()

    run(scenario())
    assert calls["held"] > 4
    assert "long polls" not in caplog.text

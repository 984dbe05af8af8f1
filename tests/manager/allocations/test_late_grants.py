"""A lease that began long before its handle was made is renewed first, or reported as lost."""

import asyncio
import time
from unittest.mock import AsyncMock, Mock

import pytest

from raftalloc import Unavailable
from raftalloc.api.v1 import types_pb2
from raftalloc.client.handles import late_grants
from raftalloc.client.handles.decision import Decision
from raftalloc.client.rpc.timers import loop_time
from raftalloc.manager.acquire_options import build_message
from tests.manager.allocations.site import POD, STEP, lose_first_reply
from tools.support.waiting import until


async def allocate(session, **options):
    """Do what `allocate_resources` does."""
    return await session.allocate(build_message(None, STEP | options))


async def leave_a_lease(site):
    response = await site.submit_and_die(lease_ttl="1h")
    await asyncio.sleep(0.02)  # A renewal must have a later timestamp.
    return response.granted.allocations[0]


def test_retry_of_a_restarted_agent_renews_its_lease_at_once(on_site):
    async def scenario(site):
        granted = await leave_a_lease(site)
        message = build_message(None, STEP | {"lease_ttl": "1h"})
        message.renews_wait = True
        await (await site.start_process()).allocate(message)
        (current,) = await site.members()
        assert current.expires_ms > granted.expires_ms

    on_site(scenario)


def test_grant_that_expired_before_its_reply_is_lost(on_site, monkeypatch):
    async def scenario(site):
        process = await site.start_process()
        send = process.client.allocator.allocate

        async def reply_after_the_expiry(*arguments, **options):
            response = await send(*arguments, **options)
            await site.until_no_members()
            return response

        monkeypatch.setattr(process.client.allocator, "allocate", reply_after_the_expiry)
        handle = await allocate(process, lease_ttl=1)
        assert handle.lost.code == "LEASE_EXPIRED"

    on_site(scenario)


def test_grant_that_arrives_after_a_lost_reply_is_not_reported_as_lost(on_site, monkeypatch):
    async def scenario(site):
        process = await site.start_process()
        lose_first_reply(process, monkeypatch)
        handle = await allocate(process, lease_ttl="1h")
        await asyncio.sleep(0.02)
        assert handle.lost is None

    on_site(scenario)


def test_late_grant_is_returned_in_an_outage(on_site, monkeypatch):
    async def scenario(site):
        process = await site.start_process()
        lose_first_reply(process, monkeypatch)
        renew = AsyncMock(side_effect=Unavailable("no leader"))
        monkeypatch.setattr(process.client.allocator, "renew", renew)
        handle = await allocate(process, lease_ttl="1h")
        assert renew.called
        assert [each.id for each in await site.members()] == [handle.id]

    on_site(scenario)


def test_grant_that_is_older_than_its_lease_is_unconfirmed_from_the_start(on_site):
    async def scenario(site):
        granted = await leave_a_lease(site)
        process = await site.start_process()
        decision = Decision((granted,), None, 0.0, leased_at=loop_time() - 3601)
        assert process._to_handle(decision).lost.code == "LEASE_UNCONFIRMED"

    on_site(scenario)


def test_replay_with_an_ended_member_does_not_count_as_a_new_lease(run, monkeypatch):
    ended = types_pb2.Allocation(state="STATE_ENDED", end_reason="TERMINATED")
    live = types_pb2.Allocation(state="STATE_LIVE", lease_ttl_ms=30_000, expires_ms=12_000)
    monkeypatch.setattr(late_grants, "time", Mock(time_ns=lambda: 0))
    monkeypatch.setattr(late_grants, "loop_time", lambda: 100)
    monkeypatch.setattr(late_grants, "WaitDeadline", Mock())
    replay = Decision((live, ended), None, 0.0, replayed=True)
    assert run(late_grants.try_renew_if_late(Mock(), replay)).leased_at == pytest.approx(100 - 18)


def test_replay_with_an_expired_member_releases_the_replacement_of_another(run, monkeypatch):
    expired = types_pb2.Allocation(id=1, state="STATE_ENDED", end_reason="LEASE_EXPIRED")
    migrated = types_pb2.Allocation(id=2, state="STATE_ENDED", end_reason="MIGRATED")
    live = types_pb2.Allocation(id=3, state="STATE_LIVE")
    release = AsyncMock(return_value=None)
    monkeypatch.setattr(late_grants, "release_with_replacements", release)
    replay = Decision((expired, migrated, live), None, 0.0, replayed=True)
    deadline = Mock(read=lambda call: call())
    assert run(late_grants.release_if_lapsed(Mock(), replay, deadline)).has_lapsed
    assert sorted(call.args[1].id for call in release.await_args_list) == [2, 3]


def test_failed_renewal_of_a_replay_counts_against_its_lease(run, monkeypatch):
    now = 100

    async def fail_slowly(*_):
        nonlocal now
        now += 10
        raise Unavailable("no leader")

    expired = types_pb2.Allocation(state="STATE_LIVE", lease_ttl_ms=30_000, expires_ms=0)
    monkeypatch.setattr(late_grants, "loop_time", lambda: now)
    monkeypatch.setattr(late_grants, "WaitDeadline", Mock())
    monkeypatch.setattr(late_grants, "renew_if_late", fail_slowly)
    replay = Decision((expired,), None, 0.0, replayed=True)
    assert run(late_grants.try_renew_if_late(Mock(), replay)).leased_at + 30 <= now


def advance_wall_clock(monkeypatch, seconds):
    clock = Mock(time_ns=lambda: time.time_ns() + seconds * 10**9)
    monkeypatch.setattr(late_grants, "time", clock)


@pytest.mark.parametrize("age_s", [3596, 7200])
def test_resumed_lease_that_is_nearly_over_is_renewed_soon(on_site, monkeypatch, age_s):
    async def scenario(site):
        await leave_a_lease(site)
        advance_wall_clock(monkeypatch, age_s)
        (handle,) = await (await site.start_process()).allocations_of(POD, keep_alive=None)
        listed_expiry = handle.expires_at
        await until(lambda: handle.expires_at > listed_expiry)
        assert handle.lost is None

    on_site(scenario)


@pytest.mark.parametrize(("skew_s", "age_s"), [(-3600, 0), (3600, 20)])
def test_wrong_clock_gives_a_lease_a_bounded_age(monkeypatch, skew_s, age_s):
    lease = types_pb2.Allocation(lease_ttl_ms=30_000, expires_ms=time.time_ns() // 10**6 + 30_000)
    advance_wall_clock(monkeypatch, skew_s)
    monkeypatch.setattr(late_grants, "loop_time", lambda: 100)
    assert late_grants.estimate_lease_start(lease) == pytest.approx(100 - age_s)


@pytest.mark.parametrize(
    ("ttl_s", "left_s", "renewal_s", "warning_s"),
    [
        (30, 29, 2, 29),
        (30, 12, 2, 12),
        (30, 4, 2, 10),
        (30, -3600, 2, 10),
        (30, 3600, 2, 30),
        (6, -3600, 2, 4),
        (3, 2.5, 1, 2.5),
    ],
)
def test_resumed_lease_may_be_renewed_after_two_seconds_and_warns_later(
    monkeypatch, ttl_s, left_s, renewal_s, warning_s
):
    lease = types_pb2.Allocation(lease_ttl_ms=1000 * ttl_s, expires_ms=round(1000 * left_s))
    monkeypatch.setattr(late_grants, "time", Mock(time_ns=lambda: 0))
    monkeypatch.setattr(late_grants, "loop_time", lambda: 0)
    assert late_grants.plan_resumption(lease) == (warning_s - ttl_s, renewal_s)


def test_resumed_lease_is_unconfirmed_until_its_overdue_renewal(on_site, monkeypatch):
    async def scenario(site):
        await leave_a_lease(site)
        process = await site.start_process()
        allocator = process.client.allocator
        renew_in_background = allocator.renew_in_background
        recovered = asyncio.Event()

        async def renew_after_the_outage(*arguments, **options):
            await recovered.wait()
            return await renew_in_background(*arguments, **options)

        monkeypatch.setattr(allocator, "renew_in_background", renew_after_the_outage)
        advance_wall_clock(monkeypatch, 3600)
        monkeypatch.setattr(late_grants, "ESTIMATED_REMAINDER_MIN", 0)
        monkeypatch.setattr(late_grants, "RESUME_DELAY_S", 0)
        (handle,) = await process.allocations_of(POD, keep_alive=True)
        assert (await handle.wait_lost()).code == "LEASE_UNCONFIRMED"
        recovered.set()
        await until(lambda: handle.lost is None)

    on_site(scenario)

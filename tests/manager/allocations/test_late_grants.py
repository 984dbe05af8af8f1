"""A lease that began long before its handle was made is renewed first, or reported as lost."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from raftalloc import Unavailable
from raftalloc.client.handles.cleanup import build_release_request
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


@pytest.mark.parametrize("keep_alive", [True, False])
def test_only_a_listing_that_resumes_renews_at_once(on_site, keep_alive):
    async def scenario(site):
        granted = await leave_a_lease(site)
        await (await site.start_process()).allocations_of(POD, keep_alive=keep_alive)
        (current,) = await site.members()
        assert (current.expires_ms > granted.expires_ms) == keep_alive

    on_site(scenario)


def test_allocation_that_ends_before_its_renewal_is_not_resumed(on_site, monkeypatch):
    async def scenario(site):
        granted = await leave_a_lease(site)
        process = await site.start_process()
        allocator = process.client.allocator
        renew = allocator.renew

        async def renew_after_the_end(request):
            await allocator.release(build_release_request(granted))
            return await renew(request)

        monkeypatch.setattr(allocator, "renew", renew_after_the_end)
        assert await process.allocations_of(POD, keep_alive=True) == []

    on_site(scenario)


def test_lease_that_is_resumed_in_an_outage_is_unconfirmed_until_its_renewal(on_site, monkeypatch):
    async def scenario(site):
        await leave_a_lease(site)
        process = await site.start_process()
        allocator = process.client.allocator
        renew_in_background = allocator.renew_in_background
        recovered = asyncio.Event()

        async def renew_after_the_outage(*arguments, **options):
            await recovered.wait()
            return await renew_in_background(*arguments, **options)

        monkeypatch.setattr(allocator, "renew", AsyncMock(side_effect=Unavailable("no leader")))
        monkeypatch.setattr(allocator, "renew_in_background", renew_after_the_outage)
        (handle,) = await process.allocations_of(POD, keep_alive=True)
        assert (await handle.wait_lost()).code == "LEASE_UNCONFIRMED"
        recovered.set()
        await until(lambda: handle.lost is None)

    on_site(scenario)


def test_viewer_can_list_without_the_permission_to_renew(on_site):
    async def scenario(site):
        granted = await leave_a_lease(site)
        await site.use_role("viewer")
        (handle,) = await (await site.start_process()).allocations_of(POD, keep_alive=True)
        assert handle.id == granted.id

    on_site(scenario)

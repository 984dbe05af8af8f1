"""Repeating a keyed request returns only what is still live."""

import pytest

from raftalloc import Rejected, ResourceRequest
from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.handles.cleanup import build_release_request
from raftalloc.client.handles.keys.replays import confirm_response
from tests.manager.allocations.site import POD

FORMS = {"one": {}, "gang": {"count": 2, "gang": True}, "array": {"count": 2}}


def message(**options):
    request = ResourceRequest(
        agent_id=POD, resources={"cpu": 1}, idempotency_key="step", wait="1m", **options
    )
    return request.to_message()


async def repeat(session, options):
    """Return the IDs or the rejection's code, on which the manager and `submit` must agree."""
    request = message(**options)
    try:
        reply = await session.client.allocator.allocate(request)
        reply = await confirm_response(session.client, request, reply)
        found = [each.id for each in reply.granted.allocations]
    except Rejected as error:
        found = error.code
    handle = await session.allocate(message(**options))
    assert ([each.id for each in handle.members] if handle else handle.refusal.code) == found
    return found


@pytest.mark.parametrize("has_queued", [False, True], ids=["granted", "queued"])
@pytest.mark.parametrize("form", FORMS)
def test_a_repeat_has_only_the_live_members(on_site, form, has_queued):
    async def scenario(site):
        unblock = await site.block(POD) if has_queued else None
        session = await site.start_process()
        await session.client.allocator.allocate(message(**FORMS[form]))
        if unblock:
            await unblock()
        members = list(await site.members())
        assert await repeat(session, FORMS[form]) == [each.id for each in members]
        while members:
            await session.client.allocator.release(build_release_request(members.pop(0)))
            rest = [each.id for each in members if form == "array"]
            assert await repeat(session, FORMS[form]) == (rest or "ALREADY_ENDED")

    on_site(scenario)


def test_a_repeat_of_a_cancelled_request_is_not_queued(on_site):
    async def scenario(site):
        await site.block(POD)
        session = await site.start_process()
        queued = (await session.client.allocator.allocate(message())).queued
        cancel = allocator_pb2.CancelRequest(request_id=queued.request_id, agent_id=POD)
        await session.client.allocator.cancel(cancel)
        assert await repeat(session, {}) == "CANCELLED"

    on_site(scenario)

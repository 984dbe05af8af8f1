"""A replayed renewal never implies a live lease, and a replayed request says whose it is."""

import asyncio

import pytest

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.batching.columns import pack
from raftalloc.client.handles.cleanup import build_release_request, build_renew_request
from raftalloc.errors import InvalidRequest, Rejected
from tests.server.auth.support import HOUR_MS, request, run, two_tenants

QUEUED = {"cpu": 32_000, "lease_ttl_ms": HOUR_MS, "wait_ms": HOUR_MS, "renews_wait": True}


async def grant(client, **fields):
    return (await client.allocator.allocate(request("risk", **fields))).granted.allocations[0]


async def renewal_by(form, client, allocation):
    """Return a call that repeats one renewal. It returns the response or the rejection's code."""
    session = (await client.allocator.open_session(allocator_pb2.OpenSessionRequest())).session
    message = build_renew_request(allocation)
    batch = pack([message])
    batch.session.append(session)
    batch.sequence.append(1)
    if form == "key":
        message.idempotency.key = "renew-7"
    else:
        message.idempotency.session = session
        message.idempotency.sequence = 1

    async def send():
        if form == "batch":
            (row,) = (await client.allocator.apply(batch)).others
            return row.failure.rejection.code or row.renew
        try:
            return await client.allocator.renew(message)
        except Rejected as error:
            return error.code

    return send


@pytest.mark.parametrize("form", ["key", "session", "batch"])
def test_replayed_renewal_says_so_and_fails_after_a_release(form):
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        allocation = await grant(risk, lease_ttl_ms=HOUR_MS)
        renew = await renewal_by(form, risk, allocation)
        first, second = await renew(), await renew()
        assert not first.replayed
        assert second.replayed
        assert second.allocation.expires_ms == first.allocation.expires_ms
        await risk.allocator.release(build_release_request(allocation))
        assert await renew() == "ALREADY_ENDED"

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["key", "batch"])
def test_replayed_renewal_fails_once_the_lease_expires(form):
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        renew = await renewal_by(form, risk, await grant(risk, lease_ttl_ms=1_000))
        while not isinstance(result := await renew(), str):
            assert result.allocation.state == result.allocation.STATE_LIVE
            await asyncio.sleep(0.1)
        assert result == "LEASE_EXPIRED"

    run(scenario)


def test_replayed_renewal_of_a_wait_says_so_and_fails_after_the_grant():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        holder = await grant(risk)
        queued = (await risk.allocator.allocate(request("risk", **QUEUED))).queued
        message = allocator_pb2.RenewWaitRequest(
            request_id=queued.request_id, agent_id="risk-agent", idempotency={"key": "renew-7"}
        )
        assert not (await risk.allocator.renew_wait(message)).replayed
        assert (await risk.allocator.renew_wait(message)).replayed
        await risk.allocator.release(build_release_request(holder))
        with pytest.raises(Rejected) as caught:
            await risk.allocator.renew_wait(message)
        assert caught.value.code == "NOT_WAITING"

    run(scenario)


@pytest.mark.parametrize("fields", [{}, QUEUED], ids=["granted", "queued"])
def test_only_the_first_of_concurrent_callers_is_the_same_caller(fields):
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        await grant(risk)

        def send_all():
            keys = ({"key": "run-7", "caller_id": number} for number in (11, 12, 13))
            requests = (request("risk", idempotency=each, **fields) for each in keys)
            return asyncio.gather(*map(risk.allocator.allocate, requests))

        were_first = [not each.replayed for each in await send_all()]
        assert were_first.count(True) == 1
        assert [each.same_caller for each in await send_all()] == were_first

    run(scenario)


@pytest.mark.parametrize("idempotency", [{"caller_id": 1}, {"key": "k", "caller_id": -1}])
def test_caller_id_must_be_positive_and_have_a_key(idempotency):
    async def scenario(harness):
        with pytest.raises(InvalidRequest) as caught:
            await harness.admin.allocator.allocate(request("a", idempotency=idempotency))
        assert caught.value.field == "idempotency.caller_id"

    run(scenario)

"""A single replica follows its wall clock after a long stop, a suspension or a correction."""

import asyncio
from contextlib import asynccontextmanager, nullcontext

import pytest

from raftalloc.api.v1 import admin_pb2, allocator_pb2, rollups_pb2
from raftalloc.cli.commands.cluster.status_problems import find_problems
from raftalloc.client.client import Client
from raftalloc.client.handles.access import issue_token
from raftalloc.errors import InvalidRequest, Rejected, Unauthenticated, Unavailable
from raftalloc.server.embedded import open_embedded
from raftalloc.service.fsm.clock import ClusterClock
from tests.integrations.export.scenarios import ShiftedClock, allocate, owned, register
from tests.server.support.workers import forked_workers  # noqa: F401 - autouse
from tools.support.waiting import WAIT_TIMEOUT_S


@asynccontextmanager
async def opened(directory, clock):
    embedded = await open_embedded(directory, clock=clock)
    try:
        async with Client(transport=embedded.transport, timeout=WAIT_TIMEOUT_S) as client:
            await register(client)
            yield client, embedded.transport
    finally:
        await embedded.close()


async def problems(client):
    return [each.text.split()[0] for each in find_problems([await client.admin.status()])]


@pytest.mark.parametrize("is_stopped", [True, False])
def test_45_days_are_caught_up(run, tmp_path, is_stopped):
    async def check(client, transport, held, secret):
        with pytest.raises(Unauthenticated):
            await transport.unary(
                "/raftalloc.api.v1.Admin/Status",
                admin_pb2.StatusRequest(),
                admin_pb2.StatusResponse,
                timeout=WAIT_TIMEOUT_S,
                metadata=[("authorization", f"Bearer {secret}")],
            )
        before_ms = clock.wall_ms()
        assert before_ms - 2_000 <= (await allocate(client)).granted_ms <= clock.wall_ms() + 2_000
        # An embedded replica stops together with its holders, so only a suspension extends their leases.
        with pytest.raises(Rejected, match="expired") if is_stopped else nullcontext():
            await client.allocator.renew(allocator_pb2.RenewRequest(**owned(held)))
        assert await problems(client) == ["retention"]
        assert (await client.admin.confirm_time(admin_pb2.ConfirmTimeRequest())).step_ms
        assert await problems(client) == []

    async def scenario():
        async with opened(tmp_path, clock) as (client, transport):
            held = await allocate(client, lease_ttl_ms=600_000)
            secret = (await issue_token(client, "alice", 35 * 86_400_000)).secret
            if not is_stopped:
                clock.hours = 45 * 24
                return await check(client, transport, held, secret)
        clock.hours = 45 * 24
        async with opened(tmp_path, clock) as (client, transport):
            return await check(client, transport, held, secret)

    clock = ShiftedClock(0)
    run(scenario())


@pytest.mark.slow
def test_idle_replica_catches_up_and_warns_when_it_is_ahead(run, tmp_path):
    async def scenario():
        async with opened(tmp_path, clock) as (client, _):
            clock.hours = 48
            wanted_ms = clock.wall_ms() - 2_000
            while (await client.admin.status()).clock_ms < wanted_ms:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            clock.hours = 0
            assert (await allocate(client)).granted_ms >= wanted_ms
            assert await problems(client) == ["cluster"]

    clock = ShiftedClock(0)
    run(scenario())


def test_report_can_be_retried_while_the_replica_does_not_know_the_time(run, tmp_path, monkeypatch):
    async def scenario():
        async with opened(tmp_path, ShiftedClock(0)) as (client, transport):
            request = rollups_pb2.RollupsRequest(
                measures=["grants"], from_ms=ShiftedClock(1).wall_ms()
            )
            with pytest.raises(InvalidRequest, match="in the future"):
                await client.usage.rollups(request)
            monkeypatch.setattr(ClusterClock, "now_ms", lambda _: 0)
            monkeypatch.setattr(ClusterClock, "is_cold", True)
            method, response = "/raftalloc.api.v1.Usage/Rollups", rollups_pb2.RollupsResponse
            with pytest.raises(Unavailable, match="not reached"):
                await transport.unary(method, request, response, timeout=WAIT_TIMEOUT_S)

    run(scenario())

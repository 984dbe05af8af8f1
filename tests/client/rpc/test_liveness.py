"""Failover from a replica that stays connected but does not respond."""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import AsyncMock, patch

import pytest

from raftalloc.api.v1 import admin_pb2, allocator_pb2, events_pb2, types_pb2, usage_pb2
from raftalloc.client.batching.writes import BATCHES_IN_FLIGHT_MAX
from raftalloc.client.client import Client
from raftalloc.client.handles.decision import Decision
from raftalloc.client.handles.late_grants import renew_if_late
from raftalloc.client.handles.waiting import renewals
from raftalloc.client.handles.waiting.deadline import WaitDeadline
from raftalloc.client.rpc import liveness
from raftalloc.errors import OutcomeUnknown, ReplicaFailed
from tools.support.waiting import WAIT_TIMEOUT_S, until

if TYPE_CHECKING:
    from tests.conftest import Run

pytestmark = pytest.mark.slow

ALLOCATE = "Allocator/Allocate"
RENEW = "Allocator/Renew"
STATUS = "Admin/Status"
UTILIZATION = "Usage/Utilization"
REQUEST = allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1000})
GRANTED = allocator_pb2.AllocateResponse(
    granted=allocator_pb2.Granted(allocations=[types_pb2.Allocation(id=5)]), index=9
)


@pytest.fixture(autouse=True)
def _early_first_probe(monkeypatch):
    monkeypatch.setattr(liveness, "FIRST_PROBE_AFTER_S", 0)


async def granted(request: Any, context: Any) -> Any:
    return GRANTED


async def hang(request: Any, context: Any) -> Any:
    await asyncio.Event().wait()


def leader_is(address: str, term: int = 0) -> Any:
    async def status(request: Any, context: Any) -> Any:
        return admin_pb2.StatusResponse(leader_address=address, term=term)

    return status


def test_calls_leave_a_silent_leader_once_peers_report_another(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with (
            replicas(3) as cluster,
            Client([each.address for each in cluster], attempt_timeout=25) as client,
        ):
            paused, follower, leader = cluster
            paused.handlers[ALLOCATE] = hang
            leader.handlers[ALLOCATE] = granted
            follower.handlers[STATUS] = leader.handlers[STATUS] = leader_is(leader.address)
            # A request for several members is not batched, so each is a call of its own.
            array = allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1000}, count=2)
            calls = [client.allocator.allocate(array, timeout=25) for _ in range(3)]
            assert await asyncio.wait_for(asyncio.gather(*calls), 10) == [GRANTED] * 3
            first, second = paused.requests(ALLOCATE), leader.requests(ALLOCATE)
            sequences = [
                sorted(each.idempotency.sequence for each in attempts)
                for attempts in (first, second)
            ]
            assert sequences[0] == sequences[1], "retries keep their idempotency"
            assert len(set(sequences[0])) == 3
            assert client.leader == leader.address
            await client.allocator.allocate(REQUEST)
            assert len(paused.requests(ALLOCATE)) == 3, "the old leader gets no more calls"

    run(scenario())


def test_slow_leader_keeps_its_call(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(3) as cluster, Client([each.address for each in cluster]) as client:

            async def respond_slowly(request: Any, context: Any) -> Any:
                await until(lambda: len(cluster[1].requests(STATUS)) > 2)
                return GRANTED

            cluster[0].handlers[ALLOCATE] = respond_slowly
            for other in cluster[1:]:
                other.handlers[STATUS] = leader_is(cluster[0].address)
            assert await client.allocator.allocate(REQUEST) == GRANTED
            assert len(cluster[0].requests(ALLOCATE)) == 1
            assert not cluster[2].requests(STATUS), "one peer is enough"

    run(scenario())


def test_only_a_busy_client_queries_early(run, replicas, monkeypatch):
    monkeypatch.setattr(liveness, "PATIENT_PROBE_AFTER_S", 3600)
    monkeypatch.setattr(liveness, "BUSY_WINDOW_S", 3600)

    async def scenario():
        async with (
            replicas(2) as cluster,
            Client([each.address for each in cluster], timeout=600, attempt_timeout=600) as client,
        ):
            cluster[0].handlers[UTILIZATION] = hang
            cluster[1].handlers[STATUS] = leader_is(cluster[0].address)
            calls = [asyncio.create_task(client.usage.utilization())]
            await asyncio.sleep(3 * liveness.PROBE_AFTER_S)
            assert not cluster[1].requests(STATUS)
            calls += [
                asyncio.create_task(client.usage.utilization()) for _ in range(liveness.BUSY_CALLS)
            ]
            await until(lambda: cluster[1].requests(STATUS))
            for call in calls:
                call.cancel()
            await asyncio.wait(calls)

    run(scenario())


def test_slow_historical_read_stays_on_its_follower(run: Run, replicas: Any) -> None:
    async def respond_slowly(request: Any, context: Any) -> Any:
        await asyncio.sleep(1.5 * liveness.PATIENT_PROBE_AFTER_S)
        return usage_pb2.UtilizationResponse()

    async def scenario() -> None:
        async with replicas(3) as cluster, Client([each.address for each in cluster]) as client:
            follower, leader = cluster[:2]
            follower.handlers[UTILIZATION] = respond_slowly
            for each in cluster:
                each.handlers[STATUS] = leader_is(leader.address)
            request = usage_pb2.UtilizationRequest(at_index=1)
            assert await client.usage.utilization(request) == usage_pb2.UtilizationResponse()
            assert len(follower.requests(UTILIZATION)) == 1

    run(scenario())


def test_call_times_out_if_no_peer_knows_a_leader(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with (
            replicas(2) as cluster,
            Client([each.address for each in cluster], attempt_timeout=0.8) as client,
        ):
            for each in cluster:
                each.handlers[ALLOCATE] = hang
                each.handlers[STATUS] = leader_is("")
            with pytest.raises(OutcomeUnknown):
                await client.allocator.allocate(REQUEST, timeout=1.2)

    run(scenario())


def test_closing_the_client_stops_its_probes(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(2) as cluster:
            client = Client([each.address for each in cluster])
            for each in cluster:
                each.handlers[ALLOCATE] = hang
                each.handlers[STATUS] = hang
            call = asyncio.create_task(client.allocator.allocate(REQUEST, timeout=20))
            await until(lambda: cluster[1].requests(STATUS))
            call.cancel()
            await client.close()
            with pytest.raises(asyncio.CancelledError):
                await call

    run(scenario())  # Fails if a probe is still running.


def test_slow_single_replica_keeps_its_call(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(1) as cluster, Client([cluster[0].address]) as client:

            async def respond_slowly(request: Any, context: Any) -> Any:
                await asyncio.sleep(0.6)
                return GRANTED

            cluster[0].handlers[ALLOCATE] = respond_slowly
            assert await client.allocator.allocate(REQUEST) == GRANTED

    run(scenario())


def test_idle_watch_moves_only_when_its_replica_stops_responding(run, replicas, monkeypatch):
    monkeypatch.setattr(liveness, "STREAM_IDLE_S", 0.05)

    def idle_at(index):
        async def watch(request, context):
            yield events_pb2.WatchResponse(index=index)
            await asyncio.Event().wait()

        return watch

    async def scenario():
        async with replicas(2) as (old, new), Client([old.address, new.address]) as client:
            old.handlers |= {"Events/Watch": idle_at(1), STATUS: leader_is(old.address)}
            new.handlers |= {"Events/Watch": idle_at(2), STATUS: leader_is(old.address)}
            watch = client.events.watch(events_pb2.WatchRequest())
            assert (await anext(watch)).index == 1
            next_response = asyncio.ensure_future(anext(watch))
            await until(lambda: len(old.requests(STATUS)) >= 2)
            assert client.faults == 0
            old.handlers[STATUS], new.handlers[STATUS] = hang, leader_is(new.address)
            assert (await next_response).index == 2
            await watch.aclose()

    run(scenario())


def test_a_deposed_leader_cannot_draw_calls_away_from_its_successor(run, replicas, monkeypatch):
    monkeypatch.setattr(liveness, "BUSY_CALLS", 1)

    async def scenario():
        async with replicas(3) as cluster, Client([each.address for each in cluster]) as client:
            leader, follower, deposed = cluster

            async def respond_slowly(request, context):
                await until(lambda: len(deposed.requests(STATUS)) > 2)
                return GRANTED

            async def outdated(request, context):
                await until(lambda: len(follower.requests(STATUS)) > 1)
                return admin_pb2.StatusResponse(leader_address=deposed.address, term=1)

            leader.handlers[ALLOCATE] = respond_slowly
            follower.handlers[STATUS] = leader_is(leader.address, term=2)
            deposed.handlers[STATUS] = outdated
            assert await client.allocator.allocate(REQUEST) == GRANTED
            assert client.faults == 0

    run(scenario())


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_silent_peer_does_not_stop_the_queries_to_another(run, replicas, monkeypatch, is_busy):
    monkeypatch.setattr(liveness, "BUSY_CALLS", 1 if is_busy else 100)
    monkeypatch.setattr(liveness, "PATIENT_PROBE_TIMEOUT_S", 0.5)
    monkeypatch.setattr(liveness, "PROBE_TIMEOUT_S", 3600)

    async def scenario():
        async with (
            replicas(3) as cluster,
            Client([each.address for each in cluster], attempt_timeout=25) as client,
        ):
            old, companion, new = cluster
            old.handlers[ALLOCATE] = companion.handlers[STATUS] = hang
            new.handlers |= {ALLOCATE: granted, STATUS: leader_is(old.address)}
            call = asyncio.create_task(client.allocator.allocate(REQUEST, timeout=25))
            await until(lambda: len(new.requests(STATUS)) > 1)
            new.handlers[STATUS] = leader_is(new.address)
            assert await call == GRANTED

    run(scenario())


@asynccontextmanager
async def after_a_silent_failover(replicas):
    """Yield a client that has had a response from the old leader, and never times out."""

    async def renewed(request, context):
        return allocator_pb2.RenewResponse(index=9)

    async with (
        replicas(2) as (old, new),
        Client([old.address, new.address], timeout=600, attempt_timeout=600) as client,
    ):
        old.handlers[ALLOCATE] = granted
        await client.allocator.allocate(REQUEST)
        old.handlers |= dict.fromkeys((RENEW, UTILIZATION), hang)
        new.handlers |= {RENEW: renewed, STATUS: leader_is(new.address)}
        yield client, old


@pytest.mark.parametrize("earlier_renewals", [0, BATCHES_IN_FLIGHT_MAX])
@pytest.mark.parametrize(("ttl", "earlier_ttl"), [(2, 0), (5, 19), (5, 30)])
def test_short_lease_leaves_a_silent_leader_that_has_been_slow(
    run, replicas, monkeypatch, ttl, earlier_ttl, earlier_renewals
):
    monkeypatch.setattr(liveness, "SLOW_RESPONSE_FACTOR", 1e9)
    request = allocator_pb2.RenewRequest(allocation_id=5, fencing_token=1)

    async def scenario():
        async with after_a_silent_failover(replicas) as (client, old):
            renew_earlier = client.allocator.renew
            if earlier_ttl:
                renew_earlier = partial(client.allocator.renew_in_background, ttl=earlier_ttl)
            earlier = []
            for _ in range(earlier_renewals):
                earlier.append(asyncio.create_task(renew_earlier(request)))
                await until(lambda: len(old.requests(RENEW)) == len(earlier))
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                response = await client.allocator.renew_in_background(request, ttl=ttl)
            assert response.index == 9
        await asyncio.gather(*earlier, return_exceptions=True)

    run(scenario())


async def renew_late_grant(client, member):
    await renew_if_late(client, Decision((member,), None, 0), WaitDeadline(client, 0))


async def renew_early_member(client, member):
    with patch.object(renewals, "live_members", AsyncMock(return_value=[member])):
        await renewals.WaitRenewals(client).renew_early_members(1, "a", 2, at_once=True)


@pytest.mark.parametrize("renew", [renew_late_grant, renew_early_member])
def test_grant_without_a_handle_leaves_a_silent_leader_too(run, replicas, monkeypatch, renew):
    monkeypatch.setattr(liveness, "SLOW_RESPONSE_FACTOR", 1e9)

    async def scenario():
        async with after_a_silent_failover(replicas) as (client, old):
            renewal = asyncio.create_task(renew(client, types_pb2.Allocation(lease_ttl_ms=2000)))
            await until(lambda: client.faults)
            renewal.cancel()
            await asyncio.wait([renewal])
            assert client.leader not in ("", old.address)

    run(scenario())


def test_cancelled_calls_do_not_count_as_responses(run, replicas, monkeypatch):
    monkeypatch.setattr(liveness, "SLOW_RESPONSE_FACTOR", 0)
    monkeypatch.setattr(liveness, "BUSY_WINDOW_S", 0)

    async def scenario():
        async with (
            after_a_silent_failover(replicas) as (client, _),
            asyncio.timeout(WAIT_TIMEOUT_S),
        ):
            renewal = asyncio.create_task(client.allocator.renew(allocator_pb2.RenewRequest()))
            while not renewal.done():
                with suppress(TimeoutError, ReplicaFailed):
                    await asyncio.wait_for(client.usage.utilization(), 0.05)
            assert renewal.result().index == 9

    run(scenario())

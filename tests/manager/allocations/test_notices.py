"""Holders and queued requests are notified over their one stream, whatever happens to it."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial

import pytest

from raftalloc import ResourceManager
from raftalloc.api.v1 import access_pb2, allocator_pb2, notices_pb2
from raftalloc.client.handles import monitor
from raftalloc.client.handles.access import issue_token
from raftalloc.client.handles.cleanup import build_release_request
from raftalloc.client.handles.session import Session
from raftalloc.client.handles.waiting import held_replies, polls
from raftalloc.client.rpc import long_polls, pings, redial, timers
from raftalloc.client.rpc.members import Members
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.config import Address
from raftalloc.errors import InvalidRequest, Unauthenticated
from raftalloc.server.servicers import short_waits
from raftalloc.server.transport.grpc_server import GrpcServer
from raftalloc.server.transport.multiplex import CallStream
from tests.server.auth.support import HOUR_MS, open_harness
from tests.server.support.cluster import running_cluster
from tests.server.support.lossy_proxy import LossyProxy
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

HOLD = {"cpu": 1, "lease_ttl": "1h"}
"""No renewal reveals a change during a test."""


@pytest.fixture(autouse=True)
def _quick_monitor(monkeypatch):
    monkeypatch.setattr(monitor, "FOLLOW_AFTER_S", 0.01)
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(polls, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(monitor, "LINGER_S", 600)


@pytest.fixture
def messages(monkeypatch):
    """Record the methods in each stream message, with pings turned off."""
    monkeypatch.setattr(long_polls, "IDLE_PING_AFTER_S", 600)
    monkeypatch.setattr(long_polls, "URGENT_PING_AFTER_S", 600)
    received, receive = [], CallStream._receive

    def record(stream, message, **options):
        received.append("+".join(call.method.rpartition("/")[2] for call in message.calls))
        receive(stream, message, **options)

    monkeypatch.setattr(CallStream, "_receive", record)
    return received


class Served:
    """One replica behind gRPC, whose managers belong to a scoped tenant."""

    def __init__(self, harness, stack, port, token):
        self.admin, self.stack, self.port, self.token = harness.admin, stack, port, token
        self.polls = harness.replica._replica.dispatcher.long_polls

    def count_waiting_calls(self):
        return self.polls.count + len(self.polls._held_replies)

    async def connect(self, port=0):
        endpoints = [f"127.0.0.1:{port or self.port}"]
        manager = ResourceManager(
            endpoints=endpoints, token=self.token.secret, timeout=WAIT_TIMEOUT_S
        )
        return await self.stack.enter_async_context(manager)


async def hold(manager, **options):
    return await manager.acquire(**{**HOLD, "agent_id": "a", "agent_type": "team", **options})


async def terminate(client, allocation):
    request = allocator_pb2.TerminateRequest(allocation_id=allocation.id, reason="test")
    await client.allocator.terminate(request)


@pytest.fixture
def serve(run, free_ports):
    async def main(scenario):
        (port,) = free_ports(1)
        async with open_harness() as harness, AsyncExitStack() as stack:
            await harness.add_node("box")
            await harness.add_quota("team")
            await harness.bind("alice", "agent", quota="team")
            server = GrpcServer(harness.replica._replica.dispatcher, message_bytes=1 << 20)
            await server.start(Address("127.0.0.1", port))
            await server.set_serving(serving=True)
            stack.push_async_callback(server.stop, 0)
            token = await issue_token(harness.admin, "alice", HOUR_MS)
            await scenario(Served(harness, stack, port, token))

    return lambda scenario: run(main(scenario))


def test_overlapping_calls_add_no_batch_and_no_follow(serve, messages):
    async def scenario(served):
        manager = await served.connect()
        await hold(manager)
        await until(lambda: served.polls.count)
        messages.clear()
        for _ in range(5):
            held = await asyncio.gather(*(hold(manager, cpu=0.1) for _ in range(3)))
            await asyncio.sleep(3 * monitor.FOLLOW_AFTER_S)
            await asyncio.gather(*(each.release() for each in held))
        assert Counter("+".join(messages).split("+")) == {"Allocate": 15, "Release": 15}

    serve(scenario)


def test_later_grants_are_followed_without_a_message(serve, messages):
    async def scenario(served):
        manager = await served.connect()
        held = await hold(manager)
        await until(lambda: served.polls.count)
        messages.clear()
        for _ in range(3):
            await held.release()
            held = await hold(manager)
            await asyncio.sleep(0.1)
        await terminate(served.admin, held)
        await until(lambda: held.lost)
        assert held.lost.code == "TERMINATED"
        assert f"allocation {held.id} has ended: TERMINATED by local (test)" in str(held.lost)
        assert messages == ["Release", "Allocate"] * 3

    serve(scenario)


def test_queued_request_gets_its_grant_from_one_call(serve, messages):
    async def scenario(served):
        manager = await served.connect()
        blocker = await hold(manager, cpu=8)
        await until(lambda: served.polls.count)
        messages.clear()
        waiter = asyncio.create_task(hold(manager, count=2, wait="1h"))
        await until(lambda: served.polls.count == 2)
        assert messages == ["Allocate", "WaitForGrant"]
        await blocker.release()
        assert len((await waiter).members) == 2

    serve(scenario)


@pytest.mark.parametrize(
    ("reply_wait_ms", "expected"),
    [(0, ["Allocate", "WaitForGrant", "Release"]), (HOUR_MS, ["Allocate", "Release"])],
    ids=["long poll", "held reply"],
)
def test_grant_from_the_queue_is_followed_without_a_message(
    serve, messages, monkeypatch, reply_wait_ms, expected
):
    monkeypatch.setattr(held_replies, "UNNOTICED_WAIT_MS", reply_wait_ms)
    monkeypatch.setattr(short_waits, "REPLY_WAIT_MS_MAX", reply_wait_ms)

    async def scenario(served):
        manager = await served.connect()
        # A hold lasts for at most half of an attempt.
        caller = manager._connect().background.client._caller
        monkeypatch.setattr(caller, "_attempt_timeout", WAIT_TIMEOUT_S)
        blocker = await hold(manager, cpu=8)
        await until(lambda: served.polls.count)
        messages.clear()
        waiter = asyncio.create_task(hold(manager, wait="1h"))
        await until(lambda: served.count_waiting_calls() == 2)
        await blocker.release()
        held = await waiter
        await asyncio.sleep(0.2)
        await terminate(served.admin, held)
        await until(lambda: held.lost)
        assert held.lost.code == "TERMINATED"
        assert messages == expected

    serve(scenario)


def test_release_that_bypasses_the_handle_is_noticed(serve):
    async def scenario(served):
        manager = await served.connect()
        held = await hold(manager)
        await until(lambda: served.polls.count)
        session = held._session
        await session.call(session.client.allocator.release(build_release_request(held._message)))
        await until(lambda: held.lost)
        assert held.lost.code == "RELEASED"

    serve(scenario)


def test_more_allocations_and_requests_than_one_call_covers(serve, monkeypatch):
    monkeypatch.setattr(monitor, "FOLLOWED_IDS_MAX", 3)
    monkeypatch.setattr(polls, "WAITS_PER_CALL_MAX", 2)

    async def scenario(served):
        manager = await served.connect()
        members = (await hold(manager, count=8)).members
        waiters = asyncio.gather(*(hold(manager, wait="1h") for _ in range(3)))
        await until(lambda: served.polls.count >= 3 + 2)
        for member in members[::3]:
            await terminate(served.admin, member)
        await until(lambda: tuple(each for each in members if each.lost) == members[::3])
        assert all(await waiters)

    serve(scenario)


def test_one_call_renews_and_awaits_several_requests(serve):
    async def scenario(served):
        manager = await served.connect()
        blocker = await hold(manager, cpu=8)
        allocator = manager.client.allocator
        request = allocator_pb2.AllocateRequest(
            agent_id="a",
            resources={"cpu": 8000},
            wait_ms=HOUR_MS,
            lease_ttl_ms=HOUR_MS,
            renews_wait=True,
        )
        first, second = [(await allocator.allocate(request)).queued.request_id for _ in range(2)]
        foreign = (await served.admin.allocator.allocate(request)).queued.request_id
        renewal = allocator_pb2.RenewWaitRequest(requests={first: "a", second: "b", foreign: "a"})
        assert (await allocator.renew_wait(renewal)).rejected_ids == [second, foreign]

        wait_for_grant = manager.client.notices.wait_for_grant
        poll = notices_pb2.WaitForGrantRequest(
            request_ids=[first, foreign], wait_ms=polls.LONG_POLL_MS
        )
        assert (await wait_for_grant(poll)).results == [notices_pb2.WaitResult(request_id=foreign)]

        await served.admin.allocator.cancel(
            allocator_pb2.CancelRequest(request_id=foreign, agent_id="a")
        )
        poll.request_ids[:] = first, second
        response, _ = await asyncio.gather(wait_for_grant(poll), blocker.release())
        assert [each.allocations[0].id for each in response.results] == [first]

    serve(scenario)


def test_requests_that_started_before_the_call_return_their_own_live_members(serve):
    async def scenario(served):
        client = (await served.connect()).client
        request = allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1000}, count=2)
        grants = [
            (await each.allocator.allocate(request)).granted.allocations
            for each in (client, client, served.admin)
        ]
        await client.allocator.release(build_release_request(grants[1][0]))
        poll = notices_pb2.WaitForGrantRequest(request_ids=[each[0].request_id for each in grants])
        results = (await client.notices.wait_for_grant(poll)).results
        found = [[member.id for member in each.allocations] for each in results]
        assert found == [[grants[0][0].id, grants[0][1].id], [grants[1][1].id], []]

    serve(scenario)


@pytest.mark.parametrize(("single", "ids"), [(1, [2]), (0, [0]), (0, range(1, 130))])
def test_malformed_list_of_requests_is_rejected(serve, single, ids):
    async def scenario(served):
        poll = notices_pb2.WaitForGrantRequest(request_id=single, request_ids=ids)
        with pytest.raises(InvalidRequest, match="request_ids"):
            await served.admin.notices.wait_for_grant(poll)
        renewal = allocator_pb2.RenewWaitRequest(
            request_id=single, requests=dict.fromkeys(ids, "a")
        )
        with pytest.raises(InvalidRequest, match="requests"):
            await served.admin.allocator.renew_wait(renewal)

    serve(scenario)


def test_request_that_starts_before_its_reply_is_granted_by_every_attempt(serve):
    async def scenario(served):
        allocator = served.admin.allocator
        session = (await allocator.open_session(allocator_pb2.OpenSessionRequest())).session
        request = allocator_pb2.AllocateRequest(
            agent_id="a",
            resources={"cpu": 8000},
            wait_ms=HOUR_MS,
            lease_ttl_ms=HOUR_MS,
            renews_wait=True,
        )
        (blocker,) = (await allocator.allocate(request)).granted.allocations
        request.idempotency.session = session
        request.idempotency.sequence = 1
        first, _ = await asyncio.gather(
            allocator.allocate(request), allocator.release(build_release_request(blocker))
        )
        assert len(first.granted.allocations) == 1
        assert (await allocator.allocate(request)).granted == first.granted

    serve(scenario)


def test_call_ends_once_nothing_is_held(serve, monkeypatch):
    monkeypatch.setattr(monitor, "LINGER_S", 0.05)

    async def scenario(served):
        async with await hold(await served.connect()):
            await until(lambda: served.polls.count)
        await until(lambda: not served.polls.count)

    serve(scenario)


@pytest.mark.parametrize("limit", ["limits.watchers", "--watchers"])
def test_reached_limit_is_named_and_clients_fall_back(serve, caplog, limit):
    async def scenario(served):
        if limit == "--watchers":
            limits = access_pb2.PrincipalLimits(principal="alice", watchers=1)
            await served.admin.access.set_principal_limits(
                access_pb2.SetPrincipalLimitsRequest(limits=limits)
            )
        else:
            served.polls._limit = 1
        await hold(await served.connect())
        await until(lambda: served.polls.count)
        manager = await served.connect()
        held = await hold(manager, cpu=7)
        waiter = asyncio.create_task(hold(manager, wait="1h"))
        await until(lambda: limit in caplog.text)
        await terminate(served.admin, held)
        await until(lambda: held.lost)
        assert await waiter

    serve(scenario)


def test_revoked_token_gets_no_notice(serve):
    async def scenario(served):
        held = await hold(await served.connect())
        waiter = asyncio.create_task(held.wait_lost())
        await until(lambda: served.polls.count)
        revocation = access_pb2.RevokeTokenRequest(token_id=served.token.id)
        await served.admin.access.revoke_token(revocation)
        await terminate(served.admin, held)
        with pytest.raises(Unauthenticated):
            await waiter
        assert held.lost is None

    serve(scenario)


class BlackHole(LossyProxy):
    """Silences its open connections on request, like a NAT that has lost its table."""

    generation = 0

    async def _copy(self, reader, writer, _direction):
        generation = self.generation
        while chunk := await reader.read(1 << 16):
            if generation == self.generation:
                writer.write(chunk)


@pytest.mark.parametrize("is_waiting", [False, True])
def test_notice_arrives_after_the_connection_dies_silently(
    serve, free_ports, monkeypatch, is_waiting
):
    monkeypatch.setattr(long_polls, "IDLE_PING_AFTER_S", 600 if is_waiting else 0.5)
    monkeypatch.setattr("raftalloc.client.rpc.transport._OPTIONS", (("grpc.enable_http_proxy", 0),))
    monkeypatch.setattr(pings, "TIMEOUT_S_MIN", 0.2)

    async def scenario(served):
        proxy, (port,) = BlackHole(None, served.port), free_ports(1)
        await proxy.start(port)
        served.stack.push_async_callback(proxy.close)
        held = await hold(await served.connect(port))
        await until(lambda: served.polls.count)
        proxy.generation += 1
        await terminate(served.admin, held)
        await (held.wait_lost() if is_waiting else until(lambda: held.lost))
        assert held.lost.code == "TERMINATED"

    serve(scenario)


@pytest.mark.parametrize("call", [hold, ResourceManager.get_utilization_metrics])
def test_idle_manager_replaces_its_dead_connection_to_a_replica(
    serve, free_ports, monkeypatch, call
):
    monkeypatch.setattr(Members, "is_replica", lambda *_: True)
    monkeypatch.setattr(redial, "CHECK_AFTER_S", 0.1)
    monkeypatch.setattr(redial, "DIRECT_HEALTH_TIMEOUT_S", 0.1)
    monkeypatch.setattr(monitor, "FOLLOW_AFTER_S", 600)
    monkeypatch.setattr("raftalloc.client.rpc.transport._OPTIONS", (("grpc.enable_http_proxy", 0),))

    async def scenario(served):
        proxy, (port,) = BlackHole(None, served.port), free_ports(1)
        await proxy.start(port)
        served.stack.push_async_callback(proxy.close)
        manager = await served.connect(port)
        await call(manager)
        proxy.generation += 1
        assert await call(manager)

    serve(scenario)


def test_lost_connection_is_not_redialled_by_grpc(serve, free_ports):
    async def scenario(served):
        proxy, (port,) = BlackHole(None, served.port), free_ports(1)
        await proxy.start(port)
        address = f"127.0.0.1:{port}"
        transport = GrpcTransport(address, token=served.token.secret, members=Members([address]))
        served.stack.push_async_callback(transport.close)
        lost = asyncio.Event()
        transport.on_members_lost = lost.set
        await transport.request_members()
        (stream,) = transport._streams
        await stream.wait_open(WAIT_TIMEOUT_S)
        stream.has_announced_members = True  # An embedded replica announces none.
        await proxy.close()
        await lost.wait()
        await until(lambda: not transport._channels.is_open())
        await transport.request_members()
        assert transport._channels._current is None

    serve(scenario)


@pytest.mark.parametrize("was_stopped", [False, True])
def test_restarted_replica_gets_no_second_connection(serve, free_ports, was_stopped):
    async def scenario(served):
        proxy, (port,) = BlackHole(None, served.port), free_ports(1)
        address = f"127.0.0.1:{port}"
        transport = GrpcTransport(address, token=served.token.secret, members=Members())
        transport.expect_closed_port()
        if was_stopped:
            await transport.request_members()
        await proxy.start(port)
        served.stack.push_async_callback(proxy.close)
        served.stack.push_async_callback(transport.close)
        while not transport._channels.is_open():
            await transport.request_members()
            await asyncio.sleep(0.02)
        assert transport._redialer._may_dial_directly(timers.loop_time()) != was_stopped

    serve(scenario)


def test_urgent_session_gets_its_grant_after_the_connection_dies_silently(
    serve, free_ports, monkeypatch
):
    monkeypatch.setattr(long_polls, "IDLE_PING_AFTER_S", 600)
    monkeypatch.setattr("raftalloc.client.rpc.transport._OPTIONS", (("grpc.enable_http_proxy", 0),))
    monkeypatch.setattr("raftalloc.manager.connection.Session", partial(Session, urgent=True))

    async def scenario(served):
        proxy, (port,) = BlackHole(None, served.port), free_ports(1)
        await proxy.start(port)
        served.stack.push_async_callback(proxy.close)
        blocker = await hold(await served.connect(), cpu=8)
        waiter = asyncio.create_task(hold(await served.connect(port), wait="1h"))
        await until(lambda: served.count_waiting_calls() == 2)
        proxy.generation += 1
        await blocker.release()
        assert (await waiter).node_id == "box"

    serve(scenario)


@pytest.mark.parametrize("is_direct", [True, False])
def test_grant_arrives_after_the_connection_dies_during_a_held_reply(
    serve, free_ports, monkeypatch, is_direct
):
    monkeypatch.setattr(Members, "is_replica", lambda *_: is_direct)

    async def scenario(served):
        proxy, (port,) = BlackHole(None, served.port), free_ports(1)
        await proxy.start(port)
        served.stack.push_async_callback(proxy.close)
        blocker = await hold(await served.connect(), cpu=8)
        await until(lambda: served.polls.count == 1)
        waiter = asyncio.create_task(hold(await served.connect(port), wait="1h"))
        await until(lambda: served.count_waiting_calls() == 2)
        proxy.generation += 1
        await blocker.release()
        assert (await waiter).node_id == "box"

    serve(scenario)


@pytest.mark.parametrize("fault", ["cut off", "stopped"])
def test_failover_loses_no_notice_or_grant(run, tmp_path, free_ports, monkeypatch, fault):
    monkeypatch.setattr(held_replies, "UNNOTICED_WAIT_MS", 0)  # The waiter must be in a long poll.

    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster, AsyncExitStack() as stack:

            async def connect(members):
                endpoints = [each.address for each in members]
                manager = ResourceManager(endpoints=endpoints, timeout=WAIT_TIMEOUT_S)
                return await stack.enter_async_context(manager)

            def count_polls():
                return max(each.replica.dispatcher.long_polls.count for each in cluster.members)

            manager = await connect(cluster.members)
            await manager.register_node("box", {"cpu": 2})
            await manager.set_queue(preemption="lower_priority", grace="10m", min_run=0)
            victim = await hold(manager, priority="low")
            await until(count_polls)
            ended = await hold(
                manager, priority="critical"
            )  # Only this leader added it to the call.
            waiter = asyncio.create_task(hold(manager, priority="low", wait="1h"))
            await until(lambda: count_polls() == 2)

            # The changes happen while the manager has no long poll.
            changed = []
            for module in (monitor, long_polls):
                monkeypatch.setattr(module, "long_poll_backoff", lambda _: back_off(changed))
            leader = await cluster.leader()
            if fault == "stopped":
                await leader.close()
            else:
                cluster.network.isolate(leader.replica.replica_id)
            other = await connect(each for each in cluster.members if each is not leader)
            await terminate(other.client, ended)
            urgent = allocator_pb2.AllocateRequest(
                agent_id="urgent",
                resources={"cpu": 2000},
                priority="PRIORITY_CRITICAL",
                wait_ms=HOUR_MS,
            )
            await other.client.allocator.allocate(urgent)
            changed.append(True)

            await until(lambda: ended.lost and victim.preempt_at)
            assert (ended.lost.code, victim.lost) == ("TERMINATED", None)
            assert await waiter

    async def back_off(changed):
        await until(lambda: changed)
        await asyncio.sleep(0.05)

    run(scenario())

"""Background calls share log entries and forwarded messages, and bursts are spread out."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from raftalloc.api.v1 import allocator_pb2, notices_pb2
from raftalloc.client.handles.cleanup import build_renew_request
from raftalloc.config import Address
from raftalloc.errors import InvalidRequest, Unavailable
from raftalloc.server.rpc import Call
from raftalloc.server.transport import multiplex
from raftalloc.server.transport.forward import Forwarder
from raftalloc.server.transport.grpc_server import GrpcServer
from raftalloc.server.transport.turnstile import PER_ITERATION, Turnstile
from raftalloc.service.leader.proposer import DEFERRED_COMMANDS_MAX
from tests.server.auth.support import HOUR_MS, open_harness, request
from tools.support.waiting import until

ALLOCATE = "/raftalloc.api.v1.Allocator/Allocate"
RENEW = "/raftalloc.api.v1.Allocator/Renew"
FOREVER = 600


@asynccontextmanager
async def with_lease():
    """Yield a replica that proposes nothing by itself, and the renewal of a lease on it."""
    async with open_harness() as harness:
        await harness.add_node("box")
        response = await harness.admin.allocator.allocate(request("a", lease_ttl_ms=HOUR_MS))
        replica = harness.replica._replica
        await replica._ticker.close()
        yield replica, build_renew_request(response.granted.allocations[0])


def start(replica, path, message, delay=0):
    rpc, call = replica.dispatcher.rpcs[path], Call(delay_seconds=delay)
    return asyncio.create_task(replica.dispatcher.unary_local(rpc, message, call))


@pytest.mark.parametrize("trigger", ["grant", "shorter delay", "full entry"])
def test_renewals_wait_unacknowledged_and_then_share_an_entry(run, trigger):
    async def scenario():
        async with with_lease() as (replica, renewal):
            calls = [start(replica, RENEW, renewal, FOREVER) for _ in range(3)]
            await until(lambda: replica._proposer.pending_commands == 3)
            await asyncio.sleep(0.05)
            assert not any(call.done() for call in calls)
            if trigger == "grant":
                calls.append(start(replica, ALLOCATE, request("b"), FOREVER))
            elif trigger == "shorter delay":
                calls.append(start(replica, RENEW, renewal, 0.01))
            else:
                more = range(DEFERRED_COMMANDS_MAX - 3)
                calls += [start(replica, RENEW, renewal, FOREVER) for _ in more]
            assert len({each.index for each in await asyncio.gather(*calls)}) == 1

    run(scenario())


def test_shutdown_fails_waiting_renewals_and_long_polls(run):
    async def scenario():
        async with with_lease() as (replica, renewal):
            follow = notices_pb2.FollowRequest(held={renewal.allocation_id: 0}, wait_ms=600_000)
            calls = [
                start(replica, RENEW, renewal, FOREVER),
                start(replica, "/raftalloc.api.v1.Notices/Follow", follow),
            ]
            await until(lambda: replica._proposer.pending_commands and replica.sample().long_polls)
        for call in calls:
            with pytest.raises(Unavailable):
                await call

    run(scenario())


@pytest.mark.parametrize(
    "fields",
    [
        {"held": {0: 0}},
        {"held": dict.fromkeys(range(1, 2_002), 0)},
        {"wait_ms": -1},
        {"wait_ms": 1 << 62},
        {"sessions": range(17)},
    ],
)
def test_bad_follow_names_the_field(run, fields):
    async def scenario():
        async with open_harness() as harness:
            with pytest.raises(InvalidRequest) as error:
                await harness.admin.notices.follow(notices_pb2.FollowRequest(**fields))
            assert [error.value.field] == list(fields)

    run(scenario())


def test_follower_forwards_background_calls_in_one_message(run, free_ports, monkeypatch):
    sizes, receive = [], multiplex.CallStream._receive

    def record(stream, message, **options):
        sizes.append(len(message.calls))
        receive(stream, message, **options)

    monkeypatch.setattr(multiplex.CallStream, "_receive", record)

    async def scenario():
        async with with_lease() as (leader, renewal):
            address, forwarder = Address("127.0.0.1", *free_ports(1)), Forwarder()
            server = GrpcServer(leader.dispatcher, message_bytes=1 << 20)
            await server.start(address)

            async def forward(delay):
                call = Call(timeout_seconds=FOREVER, delay_seconds=delay)
                rpc, data = leader.dispatcher.rpcs[RENEW], renewal.SerializeToString()
                response = await forwarder.unary(str(address), rpc, data, call)
                return allocator_pb2.RenewResponse.FromString(response).allocation.id

            try:
                await forward(0)
                await until(lambda: forwarder._streams[str(address)].accepts_forwarded)
                calls = []
                for delay in (FOREVER, FOREVER, FOREVER, 0.02):
                    calls.append(asyncio.create_task(forward(delay)))
                    await asyncio.sleep(0.02)
                assert await asyncio.gather(*calls) == [renewal.allocation_id] * 4
                assert sizes == [4]
            finally:
                await forwarder.close()
                await server.stop(0)

    run(scenario())


def test_burst_passes_the_turnstile_in_order_over_many_iterations(run):
    async def scenario():
        turnstile, passed, iteration = Turnstile(), {}, 0

        async def enter(number):
            await turnstile.wait()
            passed[number] = iteration

        tasks = [asyncio.create_task(enter(number)) for number in range(200)]
        await asyncio.sleep(0)
        tasks[100].cancel()
        while not tasks[-1].done():
            iteration += 1
            await asyncio.sleep(0)
        assert list(passed) == [*range(100), *range(101, 200)]
        assert max(Counter(passed.values()).values()) == PER_ITERATION

    run(scenario())

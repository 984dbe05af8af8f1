"""A call that fails while the replica is paused leaves nothing behind once it resumes."""

import asyncio
import signal
import threading
from contextlib import contextmanager
from dataclasses import replace

import pytest

from raftalloc import OutcomeUnknown, ResourceManager, ResourceRequest, Unavailable
from raftalloc.api.v1 import reservations_pb2
from raftalloc.cli.local_cluster import LocalCluster
from tests.manager.fleet import until_pending
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

AGENT = "trainer-7d9f8b6c5-x2k4q"
HALF = ResourceRequest(agent_id=AGENT, resources={"cpu": 4})
WHOLE = replace(HALF, resources={"cpu": 8})
CALLS = {
    "acquire": lambda manager: manager.acquire(WHOLE, lease_ttl="1h"),
    "allocate": lambda manager: manager.allocate_resources(WHOLE),
    "gang": lambda manager: manager.allocate_resources(replace(HALF, count=2, gang=True)),
    "array": lambda manager: manager.allocate_resources(replace(HALF, count=3, wait="1h")),
    "many": lambda manager: manager.allocate_many([HALF, HALF]),
    "largest": lambda manager: manager.allocate_many([HALF, WHOLE], largest_first=True),
    "reserve": lambda manager: manager.reserve_resources("w", "now", "1h", {"cpu": 8}),
}


@pytest.fixture(scope="module")
def replica(tmp_path_factory):
    cluster = LocalCluster.create(tmp_path_factory.mktemp("paused"), replicas=1, any_ports=True)
    cluster.start()
    try:
        with connect(cluster, WAIT_TIMEOUT_S).sync as manager:
            manager.register_node("box", {"cpu": 8})
        yield cluster
    finally:
        asyncio.run(cluster.stop())


def connect(cluster, timeout=WAIT_TIMEOUT_S):
    return ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls, timeout=timeout)


@contextmanager
def paused(cluster):
    cluster.signal(cluster.replica_ids[0], signal.SIGSTOP)
    try:
        yield
    finally:
        cluster.signal(cluster.replica_ids[0], signal.SIGCONT)


@contextmanager
def short_timeout(manager):
    """Shorten only the calls that must fail, so that a busy machine fails no others."""
    with pytest.MonkeyPatch.context() as patch:
        for client in (manager.client, manager._connect().background.client):
            patch.setattr(client._caller, "_timeout", 0.5)
            # Otherwise a request with `wait` would not fail.
            patch.setattr(client._caller.outages, "expects_recovery", lambda: False)
        yield


async def open_sessions(manager):
    """Make the next write reach the paused replica's socket."""
    await (await manager.acquire(HALF)).release()
    await (await manager.allocate_resources(HALF)).release()


async def assert_nothing_remains(manager):
    await until(lambda: not manager._connect().background.rollbacks.running)
    booked = await manager.client.reservations.list(reservations_pb2.ListReservationsRequest())
    assert not booked.reservations
    assert not await manager.list_queue()
    assert not await manager.allocations_of(AGENT, keep_alive=False)


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_failed_call_is_rolled_back(run, replica, call, is_cancelled, caplog):
    async def scenario():
        async with connect(replica) as manager:
            await open_sessions(manager)
            failures = (TimeoutError, OutcomeUnknown, Unavailable)
            with paused(replica), short_timeout(manager), pytest.raises(failures):
                await asyncio.wait_for(CALLS[call](manager), 0.2 if is_cancelled else None)
            await assert_nothing_remains(manager)

    run(scenario())
    assert "could not clean up" not in caplog.text


@pytest.mark.parametrize("call", ["acquire", "many", "largest", "reserve"])
@pytest.mark.parametrize("failure", [Unavailable, OutcomeUnknown])
def test_cancelled_call_that_never_arrived_is_never_applied(run, replica, call, failure):
    """Applying it only to undo it could preempt other work."""
    attempts = []

    def drop_writes(send):
        async def unary(method, *args, **kwargs):
            if not method.endswith(("/Allocate", "/AllocateBatch", "/Apply", "/Reserve")):
                return await send(method, *args, **kwargs)
            attempts.append(method)
            raise failure("lost in transit")

        return unary

    async def next_id(manager):
        async with await manager.allocate_resources(HALF) as granted:
            return granted.id

    async def scenario():
        async with connect(replica) as manager:
            await open_sessions(manager)
            last_id = await next_id(manager)
            with pytest.MonkeyPatch.context() as patch:
                for client in (manager.client, manager._connect().background.client):
                    transport = client._caller.router.transport(replica.endpoints[0])
                    patch.setattr(transport, "unary", drop_writes(transport.unary))
                task = asyncio.ensure_future(CALLS[call](manager))
                await until(lambda: attempts)
                task.cancel()
                await asyncio.wait([task])
            await assert_nothing_remains(manager)
            assert await next_id(manager) == last_id + 1

    run(scenario())


@pytest.mark.parametrize("key", ["", "task-1"])
def test_retry_after_an_unknown_outcome_is_granted(run, replica, key):
    request = replace(WHOLE, idempotency_key=key)

    async def scenario():
        async with connect(replica) as manager:
            await open_sessions(manager)
            with paused(replica), short_timeout(manager), pytest.raises(OutcomeUnknown):
                await manager.allocate_resources(request)
            async with await manager.allocate_resources(request) as granted:
                await until(lambda: not manager._connect().background.rollbacks.running)
                assert [each.id for each in await manager.allocations_of(AGENT)] == [granted.id]

    run(scenario())


def test_rollback_outlives_the_callers_loop_and_delays_closing(run, replica):
    manager = connect(replica)

    async def give_up():
        await open_sessions(manager)
        replica.signal(replica.replica_ids[0], signal.SIGSTOP)
        await asyncio.wait_for(manager.allocate_many([HALF, HALF]), 0.2)

    with pytest.raises(TimeoutError):
        asyncio.run(give_up())
    threading.Timer(0.3, replica.signal, (replica.replica_ids[0], signal.SIGCONT)).start()
    run(manager.close())
    with connect(replica).sync as other:
        other.run(assert_nothing_remains(other.asynchronous))


@pytest.mark.parametrize("call", ["acquire", "many", "reserve"])
def test_interrupted_blocking_call_is_rolled_back(replica, call):
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    interrupt = threading.Timer(0.3, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1))
    with connect(replica).sync as manager:
        manager.run(open_sessions(manager.asynchronous))
        with paused(replica), pytest.raises(KeyboardInterrupt):  # noqa: PT012
            interrupt.start()
            CALLS[call](manager)
        signal.signal(signal.SIGUSR1, previous)
        manager.run(assert_nothing_remains(manager.asynchronous))


def test_failed_release_continues(run, replica):
    async def scenario():
        async with connect(replica) as manager:
            held = await manager.allocate_resources(replace(HALF, count=2))
            with paused(replica), short_timeout(manager), pytest.raises(OutcomeUnknown):
                await held.release()
            await assert_nothing_remains(manager)
            await held.release()
            assert held.lost is None

    run(scenario())


def test_closing_withdraws_the_request_of_another_task(run, replica):
    async def scenario():
        async with connect(replica) as holder, holder.acquire(cpu=8, agent_id="holder"):
            async with connect(replica) as manager:
                waiter = asyncio.create_task(manager.allocate_resources(replace(HALF, wait="1h")))
                await until_pending(manager, AGENT)
            await assert_nothing_remains(holder)
            waiter.cancel()
            await asyncio.gather(waiter, return_exceptions=True)

    run(scenario())

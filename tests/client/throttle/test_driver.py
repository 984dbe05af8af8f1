"""The limiter's driver on a real event loop."""

import asyncio
from unittest.mock import Mock

import pytest

from raftalloc import Priority
from raftalloc.api.v1.throttle_pb2 import AwaitTurnResponse, DrawResponse
from raftalloc.client.rpc.outages import Outages
from raftalloc.client.throttle import state
from raftalloc.client.throttle.registry import Identity, LimiterRegistry
from raftalloc.errors import Unavailable
from tests.client.throttle.harness import NAME, Cluster


class Reachable:
    def is_outage(self, waited_s):
        return False


@pytest.mark.parametrize("has_started", [False, True])
def test_cancelled_token_request_task_hangs_no_caller(has_started):
    cluster = Cluster(requests="10/s")

    class Service(Reachable):
        async def draw(self, request, **options):
            return await asyncio.sleep(0.001, cluster.draw(request))

    async def scenario():
        registry = LimiterRegistry(Service(), outage_timeout=10)
        limiter = registry.limiter(Identity(NAME, "", "", Priority.MEDIUM))
        waiting = asyncio.create_task(limiter.acquire(timeout=10))
        for _ in range(2 + has_started):
            await asyncio.sleep(0)
        assert bool(cluster.state.throttle.provider(NAME).holders) == has_started
        assert limiter._driver._task.cancel()
        (await waiting).settle()
        (await limiter.acquire(timeout=10)).settle()
        await registry.close()
        assert cluster.available() == [8]

    asyncio.run(scenario())


def test_limiter_that_missed_a_turn_sends_reminders_while_a_reply_is_late(run, monkeypatch):
    monkeypatch.setattr(state, "TOKEN_REQUEST_TIMEOUT_S", 0.01)
    reminders = asyncio.Queue()

    class Service(Reachable):
        async def draw(self, request, **options):
            if request.sequence == 3:
                for _ in range(2):
                    assert await reminders.get() == request.holder
                return DrawResponse(granted=request.need, hold_ms=600_000)
            throttled = {"reason": "RATE", "retry_after_ms": 600_000}
            return await asyncio.sleep(0.02, DrawResponse(throttled=throttled, asleep=True))

        async def await_turn(self, request, **options):
            if request.wait_ms < state.AWAIT_TURN_MS:
                reminders.put_nowait(request.holder)
            return AwaitTurnResponse(ready=True)

    async def scenario():
        registry = LimiterRegistry(Service(), outage_timeout=600)
        assert await registry.limiter(Identity(NAME, "", "", Priority.MEDIUM)).acquire()
        await registry.close()

    run(scenario())


@pytest.mark.parametrize(
    ("failure_times", "is_outage"),
    [((), False), ((50,), False), ((99.1, 99.2), False), ((98,), True), ((99.1, 99.9), True)],
)
def test_only_earlier_or_lasting_failures_explain_a_late_reply(failure_times, is_outage):
    clock = Mock()
    outages = Outages(Mock(), clock)
    for failed_at in failure_times:
        clock.return_value = failed_at
        outages.record_failure("replica", Unavailable("refused"))
    clock.return_value = 100
    assert outages.explains_wait(1) == is_outage


def test_try_acquire_does_not_await_an_overdue_reply_in_a_known_outage(run, monkeypatch):
    monkeypatch.setattr(state, "TOKEN_REQUEST_TIMEOUT_S", 0.01)
    has_returned = asyncio.Event()

    class Service:
        def is_outage(self, waited_s):
            return True

        async def draw(self, request, **options):
            await has_returned.wait()
            return DrawResponse()

    async def scenario():
        registry = LimiterRegistry(Service(), outage_timeout=600)
        with pytest.raises(Unavailable, match="no reply"):
            await registry.limiter(Identity(NAME, "", "", Priority.MEDIUM)).try_acquire()
        has_returned.set()
        await registry.close()

    run(scenario())

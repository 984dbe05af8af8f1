"""The limiter's driver on a real event loop."""

import asyncio

import pytest

from raftalloc import Priority
from raftalloc.api.v1.throttle_pb2 import AwaitTurnResponse, DrawResponse
from raftalloc.client.throttle import state
from raftalloc.client.throttle.registry import Identity, LimiterRegistry
from tests.client.throttle.harness import NAME, Cluster


@pytest.mark.parametrize("has_started", [False, True])
def test_cancelled_token_request_task_hangs_no_caller(has_started):
    cluster = Cluster(requests="10/s")

    class Service:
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

    class Service:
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

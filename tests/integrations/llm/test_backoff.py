"""Calls to a model slow down after 429s that give no delay. Time is virtual."""

import asyncio
import heapq
import itertools
from collections import Counter
from types import SimpleNamespace
from unittest import mock

import httpx
import pytest

from raftalloc import RateLimiter, SyncRateLimiter
from raftalloc.errors import RateLimited
from raftalloc.integrations.llm import backoff, meter, rate_limited
from raftalloc.integrations.llm.backoff import Backoff

CONVERSE = "/model/{}/converse"
BUSY = CONVERSE.format("busy")


class Clock:
    def __init__(self):
        self.now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    async def sleep_async(self, seconds):
        self.sleep(seconds)


def simulate(rate, burst, *, processes=1, workers=20, seconds=180, latency=1.0):
    """Count the answers of a provider with a token bucket. Each 429 pauses all workers for a second."""
    clock = Clock()
    shared = SimpleNamespace(level=burst, filled_at=0.0, paused_until=0.0)
    answers = Counter()

    def work(pacer):
        while True:
            yield from pacer.delays("model", None)
            while clock.now < shared.paused_until:
                yield shared.paused_until - clock.now + 0.001
            sent_at = pacer.on_sent("model")
            shared.level = min(burst, shared.level + rate * (clock.now - shared.filled_at))
            shared.filled_at = clock.now
            if shared.level >= 1:
                shared.level -= 1
                yield latency
                answers[200] += 1
            else:
                yield 0.1
                answers[429] += 1
                shared.paused_until = clock.now + 1
                pacer.on_refused("model", sent_at)

    pacers = itertools.cycle([Backoff(clock.monotonic) for _ in range(processes)])
    order = itertools.count()
    due = [(0.0, next(order), work(next(pacers))) for _ in range(workers)]
    while clock.now < seconds:
        clock.now, _, worker = heapq.heappop(due)
        heapq.heappush(due, (clock.now + next(worker), next(order), worker))
    return answers


def test_a_provider_that_refuses_everything_gets_few_calls():
    assert simulate(0, 0)[429] < 60


@pytest.mark.parametrize(("rate", "burst"), [(0.2, 12), (2, 2), (2, 120), (5, 5)])
def test_calls_follow_the_rate_that_the_provider_accepts(rate, burst):
    answers = simulate(rate, burst)
    assert answers[200] > 0.75 * rate * 180
    assert answers[429] < 130


def test_the_backoff_of_one_process_does_not_stop_the_others():
    assert simulate(2, 2, processes=20)[200] > 0.75 * 2 * 180


def test_the_429s_of_concurrent_calls_count_once():
    clock = Clock()
    pacer = Backoff(clock.monotonic)
    for sent_at in [pacer.on_sent("model") for _ in range(20)]:
        clock.sleep(0.01)
        pacer.on_refused("model", sent_at)
    assert list(pacer.delays("model", None)) == []


def test_a_call_that_would_time_out_takes_no_place_in_the_queue():
    clock = Clock()
    pacer = Backoff(clock.monotonic)
    for _ in range(2):
        clock.sleep(1)
        pacer.on_refused("model", pacer.on_sent("model"))
    for _ in range(10):
        with pytest.raises(RateLimited) as refusal:
            next(pacer.delays("model", 1))
        assert refusal.value.retry_after == 2


class Caller:
    """A wrapped client, whose limiter admits every call at once."""

    def __init__(self, kind, clock):
        self.clock = clock
        self.reply = httpx.Response(429)
        limiter = mock.Mock(spec=kind)
        self.is_async = kind is RateLimiter
        method = mock.AsyncMock if self.is_async else mock.Mock
        limiter.acquire = method(return_value=mock.Mock())
        limiter.pricing = method(return_value=lambda: None)
        client = httpx.AsyncClient if self.is_async else httpx.Client
        self.client = rate_limited(client(transport=httpx.MockTransport(self._answer)), limiter)

    def _answer(self, _):
        return httpx.Response(self.reply.status_code, headers=self.reply.headers)

    def post(self, path, timeout=None):
        response = self.client.post(f"http://mock{path}", json={"model": "m"}, timeout=timeout)
        return asyncio.run(response) if self.is_async else response

    def waits(self, count, path=BUSY):
        """Make calls in turn, and return the whole seconds for which each waited."""
        waits = []
        for _ in range(count):
            self.clock.sleep(0.01)
            before = self.clock.now
            self.post(path)
            waits.append(round(self.clock.now - before))
        return waits


@pytest.fixture(params=[RateLimiter, SyncRateLimiter])
def caller(request, monkeypatch):
    clock = Clock()
    monkeypatch.setattr(meter, "SystemClock", lambda: clock)
    monkeypatch.setattr(meter, "time", clock)
    monkeypatch.setattr(meter, "asyncio", SimpleNamespace(sleep=clock.sleep_async))
    return Caller(request.param, clock)


def test_the_pause_doubles_until_a_call_is_accepted(caller):
    assert caller.waits(7) == [0, 0, 2, 4, 8, 16, 16]
    caller.reply = httpx.Response(200)
    caller.waits(1)
    caller.reply = httpx.Response(429)
    assert caller.waits(3) == [1, 1, 2]


def test_pacing_ends_once_the_429s_have_stopped(caller):
    caller.waits(2)
    caller.reply = httpx.Response(200)
    caller.clock.sleep(2 + backoff.PACED_S)
    assert sum(caller.waits(3)) == 0


@pytest.mark.parametrize("path", [CONVERSE, "/openai/deployments/{}/chat/completions"])
def test_other_models_and_deployments_are_not_slowed_down(caller, path):
    assert caller.waits(3, path.format("busy")) == [0, 0, 2]
    assert caller.waits(1, path.format("other")) == [0]


@pytest.mark.parametrize(
    ("path", "headers"),
    [(BUSY, {"retry-after": "1"}), ("/v1/chat/completions", {})],
    ids=["a delay", "the whole limit"],
)
def test_other_429s_are_left_to_the_cluster(caller, path, headers):
    caller.reply = httpx.Response(429, headers=headers)
    assert caller.waits(4, path) == [0, 0, 0, 0]


def test_a_call_that_cannot_wait_is_told_when_to_retry(caller):
    caller.waits(4)
    response = caller.post(BUSY, timeout=5)
    assert response.status_code == 429
    assert response.headers["retry-after"] == "8"
    assert "x-should-retry" not in response.headers

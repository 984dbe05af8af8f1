"""A saturated leader starts small writes by priority."""

import asyncio
import heapq

import pytest

from raftalloc.api.ranks import CRITICAL, ESSENTIAL, HIGH, LOW, MEDIUM
from raftalloc.api.v1 import access_pb2, allocator_pb2, notices_pb2, usage_pb2
from raftalloc.client.handles.access import issue_token
from raftalloc.client.handles.cleanup import build_release_request, build_renew_request
from raftalloc.errors import Overloaded
from raftalloc.runtime.system import SystemClock
from raftalloc.server.rpc import Call
from raftalloc.server.transport import admission
from raftalloc.server.transport.admission import (
    ACTIVE_MAX,
    ACTIVE_MIN,
    TASKS_MAX,
    WINDOW_SECONDS,
    Admission,
)
from raftalloc.service.fsm.command_cost import CommandCost
from tests.server.auth.support import HOUR_MS, open_harness, request
from tools.support.waiting import until

FOREVER = 600
SHORTEST_DELAY = 0.25


@pytest.fixture
def _no_extra_calls(monkeypatch):
    monkeypatch.setattr(admission, "EXTRA_CALL_SECONDS", FOREVER)


@pytest.fixture
def _no_burst(monkeypatch):
    monkeypatch.setattr(admission, "BURST_WINDOWS", 1)


class Calls:
    """Calls that stay active until `finish` lets them end, one for each time that it is released."""

    def __init__(self, clock=None):
        self.cost = CommandCost()
        self.shed = []
        self.started = []
        self.tasks = []
        self.finish = asyncio.Semaphore(0)
        self.admission = Admission(clock or SystemClock(), self.cost, self.shed.append)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    async def start(self, name, rank, timeout=FOREVER, principal="team"):
        async def work():
            self.started.append(name)
            await self.finish.acquire()

        task = asyncio.create_task(self.admission.run(rank, principal, timeout, work))
        self.tasks.append(task)
        await asyncio.sleep(0)
        return task

    async def fill(self):
        tasks = [await self.start("filler", LOW) for _ in range(TASKS_MAX)]
        assert len(self.started) == TASKS_MAX
        self.started.clear()
        return tasks


@pytest.mark.usefixtures("_no_extra_calls", "_no_burst")
def test_each_finished_call_starts_the_most_urgent_oldest_one(run):
    async def scenario():
        async with Calls() as calls:
            await calls.fill()
            ranks = {
                "low": LOW,
                "first": MEDIUM,
                "high": HIGH,
                "second": MEDIUM,
                "release": ESSENTIAL,
            }
            for name, rank in ranks.items():
                await calls.start(name, rank)
            for count in range(len(ranks)):
                assert len(calls.started) == count
                calls.finish.release()
                await until(lambda count=count: len(calls.started) > count)
            assert calls.started == ["release", "high", "first", "second", "low"]

    run(scenario())


@pytest.mark.usefixtures("_no_extra_calls", "_no_burst")
def test_new_work_is_shed_before_its_timeout_but_a_release_waits(run):
    async def scenario():
        async with Calls() as calls:
            await calls.fill()
            release = await calls.start("release", ESSENTIAL, timeout=0.01)
            high = await calls.start("high", HIGH, timeout=0.05)
            with pytest.raises(Overloaded) as error:
                await high
            assert error.value.retry_after >= SHORTEST_DELAY
            assert calls.shed == ["HIGH"]
            assert not release.done()
            assert not calls.admission._waiting[HIGH]

    run(scenario())


@pytest.mark.usefixtures("_no_extra_calls", "_no_burst")
@pytest.mark.parametrize("iterations", range(4))
def test_call_cancelled_around_its_admission_frees_its_slot(run, iterations):
    async def scenario():
        async with Calls() as calls:
            fillers = await calls.fill()
            cancelled = await calls.start("cancelled", LOW)
            for _ in fillers:
                calls.finish.release()
            for _ in range(iterations):
                await asyncio.sleep(0)
            cancelled.cancel()
            await asyncio.wait([cancelled, *fillers])
            calls.started.clear()
            await calls.fill()
            await calls.start("one too many", LOW)
            assert not calls.started

    run(scenario())


@pytest.mark.usefixtures("_no_extra_calls", "_no_burst")
@pytest.mark.parametrize(
    ("commands", "window"), [(1, ACTIVE_MIN), (63.5, 64), (10_000, ACTIVE_MAX)]
)
def test_window_follows_the_cost_of_commands(run, commands, window):
    async def scenario():
        async with Calls() as calls:
            calls.cost.add(1, 60.0)
            for _ in range(200):  # The slow command is forgotten.
                calls.cost.add(commands, WINDOW_SECONDS)
            admitted = [
                calls.admission.enter(asyncio.Future(), LOW, "team") for _ in range(2 * ACTIVE_MAX)
            ]
            assert sum(admitted) == window

    run(scenario())


@pytest.mark.usefixtures("_no_extra_calls")
def test_burst_may_exceed_the_window_until_a_call_has_to_wait(run):
    async def scenario():
        async with Calls() as calls:
            burst = await calls.fill()
            await calls.fill()
            await calls.start("first", LOW)
            for _ in burst:
                calls.finish.release()
            await asyncio.wait(burst)
            await calls.start("second", LOW)
            assert not calls.started
            calls.finish.release()
            await until(lambda: calls.started)
            assert calls.started == ["first"]

    run(scenario())


class SteppedClock:
    """Fires its timers when `advance` is called."""

    def __init__(self):
        self.now = 0.0
        self.timers = []

    def monotonic(self):
        return self.now

    def call_later(self, _seconds, callback):
        self.timers.append(callback)

    async def advance(self, seconds):
        self.now += seconds
        due = self.timers
        self.timers = []
        for callback in due:
            callback()
        await asyncio.sleep(0)


@pytest.mark.usefixtures("_no_burst")
def test_only_an_idle_leader_admits_more_than_the_window(run):
    async def scenario():
        clock = SteppedClock()
        async with Calls(clock) as calls:
            await calls.fill()
            for number in range(3):
                await calls.start(number, LOW)
            await clock.advance(10 * admission.EXTRA_CALL_SECONDS)
            assert not calls.started
            for count in range(1, 4):
                await clock.advance(admission.EXTRA_CALL_SECONDS)
                assert calls.started == list(range(count))
            assert not clock.timers

    run(scenario())


def retry_delays(*shed_times):
    clock = SteppedClock()
    limit = Admission(clock, CommandCost(), on_shed=lambda _: None)
    delays = []
    for clock.now in shed_times:
        delays.append(limit.shed(None, LOW, 1).retry_after)
    return delays


@pytest.mark.parametrize("interval", [1, 9, 35])
def test_isolated_shed_calls_keep_a_short_retry_delay(interval):
    assert set(retry_delays(*range(0, 3_600, interval))) == {SHORTEST_DELAY}


@pytest.mark.parametrize("callers", [500, 1_000, 2_500])
def test_retry_rate_in_a_lasting_overload_does_not_grow_with_the_callers(callers):
    clock = SteppedClock()
    limit = Admission(clock, CommandCost(), on_shed=lambda _: None)
    started = clock.now
    retry_times = [started] * callers
    for _ in range(10_000):
        clock.now = retry_times[0]
        heapq.heapreplace(retry_times, clock.now + limit.shed(None, MEDIUM, 1).retry_after)
    retries_per_second = (10_000 - callers) / (clock.now - started)
    assert retries_per_second == pytest.approx(100, rel=0.05)


def test_backlog_of_retries_spares_higher_ranks_and_ends_within_30_seconds():
    clock = SteppedClock()
    limit = Admission(clock, CommandCost(), on_shed=lambda _: None)
    for _ in range(10_000):
        limit.shed(None, MEDIUM, 1)
    assert limit.shed(None, HIGH, 1).retry_after == SHORTEST_DELAY
    assert limit.shed(None, LOW, 1).retry_after == pytest.approx(30)
    clock.now += 30
    assert limit.shed(None, LOW, 1).retry_after == SHORTEST_DELAY


@pytest.mark.usefixtures("_no_burst")
def test_retry_delay_follows_the_backlog_of_its_rank_and_above(run):
    async def scenario():
        clock = SteppedClock()
        limit = Admission(clock, CommandCost(), on_shed=lambda _: None)
        wakers = [asyncio.Future() for _ in range(2 * ACTIVE_MAX)]
        for waker in wakers:
            limit.enter(waker, MEDIUM, "team")
        clock.now += 3
        assert limit.shed(None, LOW, 1).retry_after == pytest.approx(3)
        assert limit.shed(None, HIGH, 1).retry_after == SHORTEST_DELAY
        for waker in wakers:
            limit.leave(waker, MEDIUM)
        assert limit.shed(None, LOW, 1).retry_after == SHORTEST_DELAY

    run(scenario())


@pytest.mark.usefixtures("_no_extra_calls", "_no_burst")
def test_principals_take_turns_within_a_rank(run):
    async def scenario():
        async with Calls() as calls:
            await calls.fill()
            await calls.start("low", LOW, principal="d")
            for name in ("a1", "a2", "a3", "b1", "b2", "c1"):
                await calls.start(name, MEDIUM, principal=name[0])
            for _ in range(7):
                calls.finish.release()
            await until(lambda: len(calls.started) == 7)
            assert calls.started == ["a1", "b1", "c1", "a2", "b2", "a3", "low"]

    run(scenario())


@pytest.mark.usefixtures("_no_extra_calls")
def test_tokens_of_one_principal_share_its_turn(run, monkeypatch):
    async def scenario():
        async with open_harness() as harness:
            await harness.add_node("box", cpu=64_000)
            dispatcher = harness.replica._replica.dispatcher
            rpc = dispatcher.rpcs["/raftalloc.api.v1.Allocator/Allocate"]
            calls = []
            for name in ("cron",) * 10 + ("steady",):
                await harness.bind(name, "agent")
                token = await issue_token(harness.admin, name, HOUR_MS)
                call = Call(metadata={"authorization": f"Bearer {token.secret}"})
                calls.append(dispatcher.unary(rpc, request(name).SerializeToString(), call))
            monkeypatch.setattr(admission, "ACTIVE_MAX", 1)
            await asyncio.gather(*calls)
            granted = (await harness.admin.allocator.list()).allocations
            order = [each.principal for each in granted]
            assert order.index("steady") == admission.BURST_WINDOWS + 1

    run(scenario())


@pytest.mark.usefixtures("_no_extra_calls")
def test_urgent_calls_pass_a_full_window(run, monkeypatch):
    async def scenario():
        async with open_harness() as harness:
            await harness.add_node("box")
            replica = harness.replica._replica

            async def call(method, message, timeout=FOREVER):
                rpc = replica.dispatcher.rpcs[f"/raftalloc.api.v1.{method}"]
                data = message.SerializeToString()
                return await replica.dispatcher.unary(rpc, data, Call(timeout_seconds=timeout))

            monkeypatch.setattr(admission, "ACTIVE_MAX", 0)
            urgent = request("a", priority=CRITICAL, lease_ttl_ms=HOUR_MS)
            data = await call("Allocator/Allocate", urgent)
            (held,) = allocator_pb2.AllocateResponse.FromString(data).granted.allocations
            release = asyncio.create_task(call("Allocator/Release", build_release_request(held)))
            await call("Allocator/Renew", build_renew_request(held))
            await call("Allocator/OpenSession", allocator_pb2.OpenSessionRequest())
            await call("Notices/WaitForGrant", notices_pb2.WaitForGrantRequest(request_id=held.id))
            await call("Access/ListAccess", access_pb2.ListAccessRequest())
            await call("Usage/Utilization", usage_pb2.UtilizationRequest())
            await call("Allocator/List", allocator_pb2.ListRequest(request_id=held.id))
            assert not release.done()
            release.cancel()

            monkeypatch.setattr(admission, "WAIT_SHARE", 0)
            with pytest.raises(Overloaded, match="HIGH"):
                await call("Allocator/Allocate", request("b", priority=HIGH))
            with pytest.raises(Overloaded, match="MEDIUM"):
                await call("Allocator/List", allocator_pb2.ListRequest())
            assert b'raftalloc_calls_shed_total{priority="high"} 1.0' in replica.metrics.render()
            assert replica.sample().allocations_live == 1

    run(scenario())

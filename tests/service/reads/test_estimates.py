"""Live start estimates are cached, have a deadline and are compared with the actual starts."""

import asyncio
from typing import TYPE_CHECKING
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from raftalloc.analytics.run_times import RecentWork, RunTimes
from raftalloc.analytics.start_intervals import StartIntervals
from raftalloc.client.client import ATTEMPT_TIMEOUT_S
from raftalloc.core.model.commands import SwitchRules, Tick
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.server.worker import main as worker
from raftalloc.service.reads import range_cooldown
from raftalloc.service.reads.estimates import (
    LiveEstimator,
    ReadOnlyEstimator,
    get_estimate,
)
from raftalloc.service.reads.forecast import HYPOTHETICAL, NOT_READY, encode_hypothetical
from tests.core.support.commands import allocate
from tests.service.support.fakes import Replica, cpu_request, entry_of, node, run_ready_tasks
from tests.service.support.past_states import open_past_states
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from tests.conftest import Run
    from tests.service.support.past_states import FakeSpawner

START_MS = 1_000_000
JOB = allocate(cpu=4000, agent_type="job", wait_ms=86_400_000)


class EstimatorHarness:
    """A replica with one full node, and its estimator."""

    async def open(self, recent_work=None) -> EstimatorHarness:
        store = MemoryStore()
        self.errors: list[int] = []
        self.replica = await Replica(store).open()
        self.index = 0
        self.apply(
            0, SwitchRules(RULES_VERSION), node(cpu=4), cpu_request("a", cpu=4, duration_ms=10_000)
        )
        self.past, self.spawn = open_past_states(self.replica, store)
        self.estimates = LiveEstimator(
            engine=self.replica.engine,
            past=self.past,
            clock=self.replica.clock,
            recent_work=recent_work or asyncio.Event().wait,  # By default, it never answers.
            now_ms=lambda: self.replica.engine.state.now_ms,
            on_error=self.errors.append,
        )
        return self

    def apply(self, at_ms: int, *commands) -> None:
        self.index += 1
        self.replica.engine.apply(self.index, entry_of(*commands, at_ms=START_MS + at_ms))

    async def close(self) -> None:
        await self.estimates.close()
        await self.past.close()
        await self.replica.close()


def count_forecasts(spawn: FakeSpawner) -> int:
    return spawn.frames.count("forecast")


def test_estimate_error_is_recorded_when_the_request_starts(run: Run):
    async def scenario() -> None:
        harness = await EstimatorHarness().open()
        harness.apply(
            0, cpu_request("b", cpu=1, wait_ms=60_000), cpu_request("c", cpu=1, wait_ms=60_000)
        )
        harness.apply(0, cpu_request("d", cpu=4, wait_ms=4_000))
        found = await harness.estimates.get_forecast([2, 4])
        assert get_estimate(found, 2).start_ms == START_MS + 10_000
        harness.apply(10_250, Tick())
        assert harness.errors == [250], "c got no estimate, and d timed out"
        harness.apply(11_000, cpu_request("e", cpu=4, wait_ms=60_000))
        await harness.close()

    run(scenario())


def test_early_start_records_a_negative_error(run: Run):
    async def scenario() -> None:
        harness = await EstimatorHarness().open()
        harness.apply(0, cpu_request("b", cpu=1, wait_ms=60_000))
        await harness.estimates.get_forecast([2])
        harness.apply(3_000, node("n2", cpu=4))
        assert harness.errors == [-7_000]
        await harness.close()

    run(scenario())


def test_error_is_measured_against_the_first_estimate(run: Run):
    async def scenario() -> None:
        harness = await EstimatorHarness().open()
        harness.apply(0, cpu_request("b", cpu=2, wait_ms=60_000))
        await harness.estimates.get_forecast([2])
        harness.apply(1_000, node("n2", cpu=1), cpu_request("c", cpu=1, duration_ms=1_000))
        await harness.replica.clock.advance(6.0, step=1.0)
        await harness.estimates.get_forecast([2])
        assert count_forecasts(harness.spawn) == 2
        harness.apply(10_000, Tick())
        assert harness.errors == [0]
        await harness.close()

    run(scenario())


def test_forecast_is_reused_until_a_newer_request_needs_one(run: Run):
    async def scenario() -> None:
        harness = await EstimatorHarness().open()
        harness.apply(0, cpu_request("b", cpu=1, wait_ms=60_000))
        for _ in range(5):
            await harness.estimates.get_forecast([2])
        assert count_forecasts(harness.spawn) == 1
        harness.apply(1, cpu_request("c", cpu=1, wait_ms=60_000))
        assert (
            get_estimate(await harness.estimates.get_forecast([3]), 3).start_ms == START_MS + 10_000
        )
        assert count_forecasts(harness.spawn) == 2
        await harness.close()

    run(scenario())


def test_slow_forecast_returns_not_ready_before_the_client_times_out(run: Run):
    async def scenario() -> None:
        harness = await EstimatorHarness().open()
        harness.apply(0, cpu_request("b", cpu=1, wait_ms=60_000))
        harness.spawn.silent = True
        caller = asyncio.create_task(harness.estimates.get_forecast([2]))
        await run_ready_tasks()
        assert not caller.done()
        await harness.replica.clock.advance(ATTEMPT_TIMEOUT_S - 1, step=0.5)
        assert caller.done(), "the client would time out before it gets this answer"
        assert get_estimate(await caller, 2).unknown == NOT_READY
        await harness.close()

    run(scenario())


def test_slow_forecast_keeps_its_estimates_when_a_request_arrives_meanwhile(run: Run):
    async def scenario() -> None:
        harness = await EstimatorHarness().open()
        slow_down(harness, forecast=5)
        for page in ([2], [2, 3]):
            harness.apply(0, cpu_request("b", cpu=1, wait_ms=60_000))
            found, _ = await ask_then_pause(harness, 4, page)
        older, newer = (get_estimate(found, each) for each in page)
        assert (older.start_ms, older.unknown, newer.unknown) == (START_MS + 10_000, "", NOT_READY)
        await harness.close()

    run(scenario())


def test_late_range_is_left_out_before_a_short_timeout(run: Run):
    async def scenario() -> None:
        harness = await EstimatorHarness().open()
        harness.apply(10_000, cpu_request("b", cpu=1, count=4, duration_ms=1_000))
        harness.apply(11_000, cpu_request("c", cpu=4, duration_ms=1_000))
        request = encode_hypothetical(allocate(cpu=1), "local")
        caller = asyncio.create_task(harness.estimates.get_outlook((), request, timeout=1.0))
        await harness.replica.clock.advance(0.9, step=0.05)
        forecast, ranges = caller.result()
        assert forecast.starts == {HYPOTHETICAL: START_MS + 12_000}
        assert ranges.get(HYPOTHETICAL).unknown == NOT_READY
        await harness.close()

    run(scenario())


async def open_with_ranges(monkeypatch, cpu_seconds, intervals=()):
    """Queue two requests behind a run of ten minutes. Each simulation reports `cpu_seconds`."""
    predict = Mock(side_effect=worker.predict_ranges)
    monkeypatch.setattr(worker, "predict_ranges", predict)
    monkeypatch.setattr(worker, "cpu_seconds", lambda: predict.call_count * cpu_seconds)
    runs = RunTimes.fit(np.zeros(50), np.full(50, 600_000.0), np.ones(50, bool))
    recent = RecentWork({("job", False): runs}, [], dict(intervals))
    harness = await EstimatorHarness().open(AsyncMock(return_value=recent.pack()))
    harness.apply(10_000, cpu_request("b", cpu=1, count=4, duration_ms=1_000))
    harness.apply(11_000, JOB, JOB, JOB)
    return harness, list(harness.replica.engine.state.queue.requests)


@pytest.mark.slow
@pytest.mark.parametrize(("cpu_seconds", "simulations"), [(0.5, 7), (5, 3), (15, 1)])
def test_polling_simulates_costly_ranges_a_tenth_of_the_time(
    run: Run, monkeypatch, cpu_seconds, simulations
):
    async def scenario() -> None:
        harness, page = await open_with_ranges(monkeypatch, cpu_seconds)
        for _ in range(7):
            _, ranges = await harness.estimates.get_outlook(page)
            assert ranges.get(page[0]).median_ms == START_MS + 611_000
            await harness.replica.clock.advance(20, step=20)
        assert harness.spawn.frames.count("ranges") == simulations
        await harness.close()

    run(scenario())


@pytest.mark.parametrize(("large_state", "simulations"), [(range_cooldown.LARGE_STATE, 3), (0, 1)])
def test_cheap_ranges_cool_down_only_on_a_large_cluster(
    run: Run, monkeypatch, large_state, simulations
):
    async def scenario() -> None:
        monkeypatch.setattr(range_cooldown, "LARGE_STATE", large_state)
        harness, _ = await open_with_ranges(monkeypatch, 0.9)
        for _ in range(3):
            await harness.estimates.get_outlook((), encode_hypothetical(JOB, "local"))
        assert harness.spawn.frames.count("ranges") == simulations
        await harness.close()

    run(scenario())


@pytest.mark.slow
def test_cooldown_of_listings_omits_outdated_ranges_and_spares_explain(run: Run, monkeypatch):
    async def scenario() -> None:
        harness, page = await open_with_ranges(monkeypatch, 15)
        outlook = harness.estimates.get_outlook
        await outlook(page)
        harness.apply(700_000, JOB)
        page = list(harness.replica.engine.state.queue.requests)
        _, ranges = await outlook(page)
        assert [ranges.get(each).unknown for each in page] == [NOT_READY, "", NOT_READY]
        for command, unknown in ((JOB, ""), (allocate(cpu=1), NOT_READY), (JOB, "")):
            _, ranges = await outlook((), encode_hypothetical(command, "local"))
            assert ranges.get(HYPOTHETICAL).unknown == unknown
        assert harness.spawn.frames.count("ranges") == 2
        await harness.close()

    run(scenario())


def test_request_that_arrives_during_a_cooldown_gets_an_extrapolated_range(run: Run, monkeypatch):
    async def scenario() -> None:
        every_minute = {("job", JOB.demand): StartIntervals(50, 60_000, 0, 60_000, 60_000, 0, 0)}
        harness, page = await open_with_ranges(monkeypatch, 50, every_minute)
        await harness.estimates.get_outlook(page)
        harness.apply(20_000, JOB)
        first, _, new = page = list(harness.replica.engine.state.queue.requests)
        _, ranges = await harness.estimates.get_outlook(page)
        assert ranges.get(first).median_ms == START_MS + 611_000
        assert ranges.get(new).median_ms == START_MS + 20_000 + 150_000
        await harness.replica.clock.advance(400, step=400)
        _, ranges = await harness.estimates.get_outlook(page)
        assert ranges.get(new).unknown == NOT_READY, "the intervals have expired"
        assert harness.spawn.frames.count("ranges") == 1
        await harness.close()

    run(scenario())


def test_unchanged_state_is_forecast_once(run: Run):
    async def scenario() -> None:
        harness = await EstimatorHarness().open()
        harness.apply(0, cpu_request("b", cpu=1, wait_ms=60_000))
        estimator = ReadOnlyEstimator(lambda: harness.replica.engine.state)
        first = await estimator.get_forecast([2])
        assert first is await estimator.get_forecast([2])
        harness.apply(1, Tick())
        assert first is not await estimator.get_forecast([2])
        await harness.close()

    run(scenario())


def slow_down(harness, **seconds):
    """Make each of the worker's methods take that long."""
    query = harness.past.query

    async def slow_query(position, method, *arguments):
        result = await query(position, method, *arguments)
        await harness.replica.clock.sleep(seconds[method])
        return result

    harness.past.query = slow_query


async def ask_then_pause(harness, seconds, request_ids=(), command=None):
    request = encode_hypothetical(command, "local") if command else b""
    caller = asyncio.create_task(harness.estimates.get_outlook(request_ids, request))
    await harness.replica.clock.advance(seconds, step=0.5)
    return caller.result()


@pytest.mark.slow
@pytest.mark.parametrize("is_hypothetical", [True, False])
@pytest.mark.parametrize(("forecast", "ranges", "pause"), [(4, 4, 33), (2, 2, 12), (10, 30, 8)])
def test_asking_again_finds_a_slow_range(
    run: Run, monkeypatch, is_hypothetical, forecast, ranges, pause
):
    async def scenario() -> None:
        harness, page = await open_with_ranges(monkeypatch, 0.1)
        slow_down(harness, forecast=forecast, ranges=ranges)
        question = {"command": JOB} if is_hypothetical else {"request_ids": page}
        for attempt in range(1, 8):
            # The median of each range has passed by the next attempt, as it does behind short work.
            harness.apply(attempt * 7_200_000, Tick())
            outlook = await ask_then_pause(harness, pause, **question)
            found = outlook.ranges.get(HYPOTHETICAL if is_hypothetical else page[0])
            if found.median_ms:
                break
        await harness.close()
        assert found.median_ms > START_MS
        assert harness.spawn.frames.count("ranges") == 1

    run(scenario())


def test_slow_forecast_is_kept_for_its_caller_while_others_ask(run: Run):
    async def scenario() -> None:
        harness = await EstimatorHarness().open()
        slow_down(harness, forecast=4)
        for cpu in (1, 2, 1):
            forecast, _ = await ask_then_pause(harness, 10, command=allocate(cpu=cpu))
        await harness.close()
        assert get_estimate(forecast, HYPOTHETICAL).start_ms == START_MS + 10_000

    run(scenario())


def test_repeated_hypothetical_request_queues_behind_newer_ones(run: Run):
    async def scenario() -> None:
        harness = await EstimatorHarness().open()
        slow_down(harness, forecast=1)
        await ask_then_pause(harness, 2, command=JOB)
        harness.apply(0, cpu_request("b", cpu=4, duration_ms=5_000, wait_ms=60_000))
        forecast, _ = await ask_then_pause(harness, 2, command=JOB)
        await harness.close()
        assert forecast.starts == {HYPOTHETICAL: START_MS + 15_000}

    run(scenario())


@pytest.mark.parametrize("is_collected", [True, False])
def test_slow_forecast_does_not_return_after_a_newer_quick_one(run: Run, is_collected):
    async def scenario() -> None:
        harness = await EstimatorHarness().open()
        quick_query = harness.past.query
        slow_down(harness, forecast=4)
        harness.apply(0, cpu_request("b", cpu=1, wait_ms=60_000))
        await ask_then_pause(harness, 5, [2])
        if is_collected:
            await ask_then_pause(harness, 1, [2])
        harness.past.query = quick_query
        harness.apply(0, cpu_request("b", cpu=1, wait_ms=60_000))
        newer, _ = await ask_then_pause(harness, 6, [3])
        harness.apply(1, Tick())
        latest, _ = await ask_then_pause(harness, 1, [2])
        await harness.close()
        # A caller that is still owed a result gets the newer one without another computation.
        assert latest.index == newer.index + is_collected

    run(scenario())

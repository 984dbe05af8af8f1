"""Bulk work takes turns, and pauses for urgent calls without starving."""

import asyncio

import pytest

from raftalloc.service.leader.bulk_turns import (
    ARRIVAL_ITERATIONS,
    ARRIVAL_SECONDS_MAX,
    EXPECT_SECONDS,
    PAUSE_SECONDS_MAX,
    PAUSE_SHARE,
    BulkTurns,
)
from tests.service.leader.urgent import urgent_call
from tests.service.support.fakes import FakeClock, run_ready_tasks


def test_bulk_steps_run_in_order_and_in_separate_iterations(run):
    async def scenario():
        turns, trace = BulkTurns(FakeClock()), []

        async def bulk(name):
            await turns.wait_for_turn(10)
            trace.append(name)

        tasks = [asyncio.create_task(bulk(name)) for name in range(5)]
        await asyncio.sleep(0)
        assert turns.waiting_commands == 50
        tasks[2].cancel()
        while not all(task.done() for task in tasks):
            before = len(trace)
            await asyncio.sleep(0)
            assert len(trace) - before <= 1
        assert (trace, turns.waiting_commands) == ([0, 1, 3, 4], 0)

    run(scenario())


def test_bulk_work_resumes_when_the_last_urgent_call_ends(run):
    async def scenario():
        turns = BulkTurns(FakeClock())
        with urgent_call(turns):
            with urgent_call(turns):
                bulk = asyncio.create_task(turns.wait_for_turn(1))
                await run_ready_tasks()
            await run_ready_tasks()
            assert not bulk.done()
        await run_ready_tasks()
        assert bulk.done()

    run(scenario())


@pytest.mark.parametrize("workers", [1, 2])
def test_constant_urgent_calls_leave_bulk_work_its_share_of_the_time(run, workers):
    async def scenario():
        clock, step, steps = FakeClock(), 0.01, []
        turns = BulkTurns(clock)

        async def work():
            while True:
                await turns.wait_for_urgent_calls()
                steps.append(clock.now)
                await clock.sleep(step)

        with urgent_call(turns):
            tasks = [asyncio.create_task(work()) for _ in range(workers)]
            await run_ready_tasks()
            await clock.advance(2.0, step=0.002)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        assert steps[0] == pytest.approx(PAUSE_SECONDS_MAX, abs=0.003)
        assert len(steps) * step / workers / clock.now == pytest.approx(1 - PAUSE_SHARE, abs=0.07)

    run(scenario())


@pytest.mark.parametrize(
    ("quiet_seconds", "iteration_seconds", "gap"),
    [(0, 0, ARRIVAL_ITERATIONS), (EXPECT_SECONDS, 0, 1), (0, ARRIVAL_SECONDS_MAX * 0.6, 2)],
)
def test_turns_are_further_apart_after_an_urgent_call(run, quiet_seconds, iteration_seconds, gap):
    async def scenario():
        clock, iterations = FakeClock(), 0
        turns = BulkTurns(clock)
        with urgent_call(turns):
            pass
        clock.now += quiet_seconds
        bulk = asyncio.create_task(turns.wait_for_turn(1))
        await asyncio.sleep(0)
        while not bulk.done():
            iterations += 1
            clock.now += iteration_seconds
            await asyncio.sleep(0)
        assert iterations == gap

    run(scenario())


def test_a_call_that_is_still_arriving_precedes_the_next_turn(run):
    async def scenario():
        turns = BulkTurns(FakeClock())
        with urgent_call(turns):
            pass
        bulk = asyncio.create_task(turns.wait_for_turn(1))
        for _ in range(ARRIVAL_ITERATIONS - 1):
            await asyncio.sleep(0)
        with urgent_call(turns):
            await run_ready_tasks()
            assert not bulk.done()
        await bulk

    run(scenario())

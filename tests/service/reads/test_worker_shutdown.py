"""Stopping a query worker at any moment leaves no process and no unhandled exception behind."""

import asyncio
import gc
import subprocess
from contextlib import asynccontextmanager
from functools import partial

import psutil
import pytest

from raftalloc.errors import ReplicaFailed, Unavailable
from raftalloc.runtime.system import SystemChild
from raftalloc.service.reads.estimates import WAIT_SECONDS_MAX, LiveEstimator
from raftalloc.service.reads.past_states import QUERY_SECONDS_MAX, LogPosition
from tests.service.support.fakes import Replica, cpu_request, node, run_ready_tasks
from tests.service.support.past_states import open_past_states
from tools.support.waiting import until


@asynccontextmanager
async def worker_pool():
    unhandled = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
    replica = await Replica().open()
    await replica.submit(node(cpu=1), cpu_request(), cpu_request(wait_ms=60_000))
    await replica.engine.wait_stored(replica.engine.index)
    past, spawner = open_past_states(replica, replica.store)
    yield replica, past, spawner
    await past.close()
    await replica.close()
    await run_ready_tasks()
    gc.collect()
    assert unhandled == []


@pytest.mark.parametrize("cause", ["shutdown", "timeout"])
def test_worker_killed_during_an_abandoned_forecast_logs_no_traceback(run, cause):
    processes = []

    async def start_silent_process(*_):
        processes.append(await SystemChild.start(partial(subprocess.Popen, ["sleep", "600"])))
        return processes[0]

    async def scenario():
        async with worker_pool() as (replica, past, spawner):
            spawner.start_child = start_silent_process
            estimator = LiveEstimator(engine=replica.engine, past=past, clock=replica.clock)
            caller = asyncio.create_task(estimator.get_forecast([2]))
            await until(lambda: processes)
            await replica.clock.advance(WAIT_SECONDS_MAX, step=1)
            forecast = await caller
            assert forecast is None
            if cause == "timeout":
                await replica.clock.advance(QUERY_SECONDS_MAX, step=10)
                await until(lambda: not psutil.pid_exists(processes[0].pid))

    run(scenario())


@pytest.mark.parametrize(
    ("cause", "error"), [("shutdown", ReplicaFailed), ("timeout", Unavailable)]
)
def test_worker_that_is_stopped_while_starting_is_killed(run, cause, error):
    async def scenario():
        async with worker_pool() as (replica, past, spawner):
            may_start, start_child = asyncio.Event(), spawner.start_child

            async def start_slowly(*arguments):
                await may_start.wait()
                return await start_child(*arguments)

            spawner.start_child = start_slowly
            query = asyncio.create_task(past.query(LogPosition(replica.engine.index), "digest"))
            await run_ready_tasks()
            stopping = asyncio.create_task(
                past.close()
                if cause == "shutdown"
                else replica.clock.advance(QUERY_SECONDS_MAX, QUERY_SECONDS_MAX)
            )
            await run_ready_tasks()
            may_start.set()
            with pytest.raises(error):
                await query
            await stopping
            assert [child.is_dead for child in spawner.children] == [True]

    run(scenario())

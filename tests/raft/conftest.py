"""Fixtures that replace real time in Raft tests."""

import asyncio

import pysyncobj.syncobj
import pytest

from tools.simulation.clock import ReplicaClock
from tools.simulation.loop import new_loop
from tools.simulation.schedules.replica import stopped_clock
from tools.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture
def scripted_clock():
    """The clock of `ScriptedReplica`, which moves only on `advance`."""
    with stopped_clock():
        yield


@pytest.fixture
def run_virtual(monkeypatch):
    """Like `run`, but in virtual time, for a `SimulatedCluster`."""
    loop = new_loop()
    clock = ReplicaClock(loop, drift=1.0, wall_offset_ms=0)
    monkeypatch.setattr(pysyncobj.syncobj, "monotonicTime", clock.monotonic)

    async def supervise(coroutine, timeout):
        result = await asyncio.wait_for(clock.spawn(coroutine, "test"), timeout)
        await asyncio.sleep(0)  # Let cancelled tasks finish.
        assert asyncio.all_tasks() == {asyncio.current_task()}, "the test left tasks running"
        return result

    yield lambda coroutine, timeout=WAIT_TIMEOUT_S: loop.run(supervise(coroutine, timeout))
    loop.close()

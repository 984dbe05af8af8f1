"""Background folding yields to a busy machine, but never delays a query."""

import asyncio

import pytest

from raftalloc.runtime.system import CpuPressure, SystemClock
from raftalloc.service.rollups import pacing
from raftalloc.service.rollups.pacing import Pacer
from tests.service.support.fakes import FakeClock


def test_a_pause_lasts_until_a_query_waits_or_the_machine_is_idle(run, monkeypatch):
    monkeypatch.setattr(pacing, "RECHECK_SECONDS", 0.01)

    async def scenario():
        is_busy = True
        pacer = Pacer(SystemClock(), lambda: is_busy)
        pause = asyncio.create_task(pacer.pause(100, 600))
        await asyncio.sleep(0.05)
        assert (pause.done(), pacer.page_blocks) == (False, 1)
        with pacer.suspended():
            await pause
            assert not pacer.is_active
        pause = asyncio.create_task(pacer.pause(1, 600))
        await asyncio.sleep(0.05)
        assert not pause.done()
        is_busy = False
        await pause

    run(scenario())


@pytest.mark.parametrize(
    ("load", "is_busy", "is_stopped"), [(1.5, True, True), (0.9, True, False), (1.5, False, False)]
)
def test_a_busy_machine_stops_folding_while_events_outpace_it(run, load, is_busy, is_stopped):
    async def scenario():
        clock = FakeClock()
        pacer = Pacer(clock, lambda: is_busy)
        pause = asyncio.create_task(pacer.pause(10, pacing.STEP_SECONDS))
        for _ in range(40):
            pacer.record_events(int(load * pacing.EVENTS_PER_SECOND_MAX / 4))
            await clock.advance(0.25, step=0.25)
        assert pause.done() != is_stopped
        await clock.advance(2, step=0.25)
        assert pause.done()

    run(scenario())


def test_a_query_restarts_a_stopped_fold(run):
    async def scenario():
        clock = FakeClock()
        pacer = Pacer(clock, lambda: True)
        pacer.record_events(2 * pacing.EVENTS_PER_SECOND_MAX)
        pause = asyncio.create_task(pacer.pause(10, 0))
        await clock.advance(0.5)
        assert not pause.done()
        with pacer.suspended():
            await clock.advance(0.01)
            assert pause.done()

    run(scenario())


def test_cheap_pages_grow_to_the_full_size(run):
    async def scenario():
        pacer = Pacer(SystemClock(), lambda: True)
        for _ in range(10):
            await pacer.pause(pacer.page_blocks, 0)
        assert pacer.page_blocks == pacing.PAGE_BLOCKS

    run(scenario())


def test_low_priority_work_does_not_make_the_machine_busy(tmp_path, monkeypatch):
    monkeypatch.setattr(CpuPressure, "TICKS_MIN", 50)
    stat = tmp_path / "stat"
    pressure = CpuPressure(str(stat), cores=2)
    assert not pressure.is_busy()
    results = []
    for user, nice, idle in ((0, 0, 0), (90, 0, 10), (91, 0, 20), (100, 90, 20)):
        stat.write_text(f"cpu  {user} {nice} 0 {idle} 0 0 0 0 0 0\ncpu0 1 1 1 1\n")
        results.append(pressure.is_busy())
    assert results == [False, True, True, False]


@pytest.mark.parametrize(
    ("cores", "percent", "is_busy"),
    [(1, 40, False), (1, 60, True), (2, 60, False), (2, 80, True), (8, 85, False), (8, 95, True)],
)
def test_machine_with_a_spare_core_is_not_busy(tmp_path, monkeypatch, cores, percent, is_busy):
    monkeypatch.setattr(CpuPressure, "TICKS_MIN", 50)
    stat = tmp_path / "stat"
    stat.write_text(f"cpu  {percent} 0 0 {100 - percent} 0 0 0 0 0 0\n")
    assert CpuPressure(str(stat), cores).is_busy() == is_busy

"""Background folding yields to a busy machine, but never delays a query."""

import asyncio

from raftalloc.service.rollups import pacing
from raftalloc.service.rollups.pacing import Pacer
from raftalloc.system import CpuPressure, SystemClock


def test_a_pause_lasts_until_a_query_waits_or_the_machine_is_idle(run, monkeypatch):
    monkeypatch.setattr(pacing, "RECHECK_SECONDS", 0.01)

    async def story():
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

    run(story())


def test_cheap_pages_grow_to_the_full_size(run):
    async def story():
        pacer = Pacer(SystemClock(), lambda: True)
        for _ in range(10):
            await pacer.pause(pacer.page_blocks, 0)
        assert pacer.page_blocks == pacing.PAGE_BLOCKS

    run(story())


def test_low_priority_work_does_not_make_the_machine_busy(tmp_path, monkeypatch):
    monkeypatch.setattr(CpuPressure, "TICKS_MIN", 50)
    stat = tmp_path / "stat"
    pressure = CpuPressure(str(stat))
    assert not pressure.is_busy()
    answers = []
    for user, nice, idle in ((0, 0, 0), (90, 0, 10), (91, 0, 20), (100, 90, 20)):
        stat.write_text(f"cpu  {user} {nice} 0 {idle} 0 0 0 0 0 0\ncpu0 1 1 1 1\n")
        answers.append(pressure.is_busy())
    assert answers == [False, True, True, False]

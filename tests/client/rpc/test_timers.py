"""Timers work under uvloop, which the proxy and most web servers use."""

import asyncio
from pathlib import Path

import pytest
import uvloop

import raftalloc
from raftalloc.client.rpc.timers import due_time


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("delay", [0, 0.0001, 60])
def test_due_time_is_known_for_any_delay(new_loop, delay):
    async def scenario():
        loop = asyncio.get_running_loop()
        before = loop.time()
        due_at = due_time(loop.call_later(delay, lambda: None))
        assert before - 0.002 <= due_at - delay <= loop.time() + 0.002

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario())


def test_no_other_module_reads_a_timer_directly():
    sources = Path(raftalloc.__file__).parent.rglob("*.py")
    assert [path.name for path in sources if b".when()" in path.read_bytes()] == ["timers.py"]

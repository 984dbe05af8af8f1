"""A timer wheel calls each callback once, never early and at most one slot late."""

from functools import partial

from raftalloc.service.timer_wheel import COARSE_SLOT_SECONDS, TimerWheel
from tools.simulation.clock import ReplicaClock
from tools.simulation.loop import new_loop


def test_callbacks_expire_on_time_unless_discarded():
    loop = new_loop()
    clock = ReplicaClock(loop, drift=1, wall_offset_ms=0)
    wheel, start, lateness = TimerWheel(clock), loop.now, {}

    def expire(seconds):
        lateness[seconds] = loop.now - start - seconds

    async def scenario():
        callbacks = {each: partial(expire, each) for each in (600, 5, 5.001, 0.5, 0.01, 0, 30)}
        slots = {seconds: wheel.add(seconds, callback) for seconds, callback in callbacks.items()}
        for seconds in (0, 5, 30):
            wheel.discard(slots[seconds], callbacks[seconds])
        await clock.sleep(1_000)

    loop.run(scenario())
    assert list(lateness) == [0.01, 0.5, 5.001, 600]
    assert all(0 <= each <= COARSE_SLOT_SECONDS for each in lateness.values())

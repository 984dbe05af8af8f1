"""Run a replica that counts its bytecodes once it gets `START_SIGNAL`. The first argument is the counter's file.

Counting slows the replica, so its periodic work would fall into every call. Its clock therefore slows too.
"""

import asyncio
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftalloc.runtime import system
from raftalloc.server.start import main
from tools.bench.counts.counter import BytecodeCounter

START_SIGNAL: Final = signal.SIGUSR2
_SLOWDOWN: Final = 100
_monotonic: Final = system.SystemClock.monotonic
_WALL_OFFSET: Final = system.SystemClock().wall_ms() / 1000 - _monotonic()


class SlowingClock(system.SystemClock):
    slowdown = 1
    slowed_at = 0.0

    @classmethod
    def slow_down(cls) -> None:
        cls.slowed_at = _monotonic()
        cls.slowdown = _SLOWDOWN

    def monotonic(self) -> float:  # type: ignore[override]
        return self.slowed_at + (_monotonic() - self.slowed_at) / self.slowdown

    def wall_ms(self) -> int:
        return int(1000 * (self.monotonic() + _WALL_OFFSET))

    async def sleep(self, seconds: float) -> None:
        await super().sleep(seconds * self.slowdown)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> asyncio.Handle:
        return super().call_later(seconds * self.slowdown, callback)


if __name__ == "__main__":
    counter = BytecodeCounter(Path(sys.argv.pop(1)))

    def start(*_: object) -> None:
        SlowingClock.slow_down()
        counter.start()

    system.SystemClock = SlowingClock  # type: ignore[misc]
    signal.signal(START_SIGNAL, start)
    sys.exit(main())

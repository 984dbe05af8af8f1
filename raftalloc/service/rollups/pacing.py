"""Keep background folding from competing with allocation for the CPU.

Niceness is not enough on a busy machine: each time slice of the worker delays a commit.

While other work leaves less than half of a core idle, the fold is paced to 2% of a core. If the busy
machine also logs over 10,000 events a second, the fold stops, because it would fall far behind anyway and
each page delays commits. It runs at full speed again when the load ends, or a query or retention waits for
it.
"""

import asyncio
import math
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftalloc.runtime.ports import Clock

PAGE_BLOCKS: Final = 256
CPU_SHARE: Final = 0.02
"""The part of one core that paced folding may use."""
STEP_SECONDS: Final = 0.03
"""The CPU time that a page should take. A longer one would delay a sudden burst of calls."""
RECHECK_SECONDS: Final = 1.0
EVENTS_PER_SECOND_MAX: Final = 10_000
"""Above this rate a paced fold falls far behind anyway, so it stops instead of delaying commits."""


class Pacer:
    """Paces the fold while the machine is busy and nothing is waiting for the rollups.

    Attributes:
        page_blocks: The size of the next page, unless a query is waiting.
    """

    def __init__(self, clock: Clock, is_busy: Callable[[], bool]) -> None:
        self.page_blocks = 4
        self._clock = clock
        self._is_busy = is_busy
        self._waiters = 0
        self._interrupt = asyncio.Event()
        self._second = self._events = 0
        self._stopped_until = -math.inf

    @property
    def is_suspended(self) -> bool:
        """Whether pacing is off because a query is waiting for the rollups."""
        return self._waiters > 0

    @property
    def is_active(self) -> bool:
        return not self.is_suspended and self._is_busy()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Fold at full speed within the block."""
        self._waiters += 1
        self._interrupt.set()
        try:
            yield
        finally:
            self._waiters -= 1

    def record_events(self, count: int) -> None:
        """Track the rate of new events. A high rate extends pauses to the end of the next second."""
        second = int(self._clock.monotonic())
        if second != self._second:
            self._second = second
            self._events = 0
        self._events += count
        if self._events > EVENTS_PER_SECOND_MAX:
            self._stopped_until = second + 2

    async def pause(self, blocks: int, cpu_seconds: float) -> None:
        """Wait long enough to make up for a page, or until pacing is no longer needed."""
        fitting = int(blocks * STEP_SECONDS / max(cpu_seconds, 1e-6))
        self.page_blocks = max(1, min(fitting, 2 * self.page_blocks, PAGE_BLOCKS))
        deadline = self._clock.monotonic() + cpu_seconds * (1 / CPU_SHARE - 1)
        while self.is_active:
            left = max(deadline, self._stopped_until) - self._clock.monotonic()
            if left <= 0:
                return
            self._interrupt.clear()
            timer = self._clock.call_later(min(left, RECHECK_SECONDS), self._interrupt.set)
            try:
                await self._interrupt.wait()
            finally:
                timer.cancel()

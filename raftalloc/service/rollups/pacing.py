"""Keep background folding from competing with allocation for the CPU.

Niceness is not enough on a busy machine: each time slice of the worker delays a commit.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftalloc.ports import Clock

PAGE_BLOCKS: Final = 256
CPU_SHARE: Final = 0.02
"""The part of one core that paced folding may use."""
STEP_SECONDS: Final = 0.03
"""The CPU time that a paced page should take."""
RECHECK_SECONDS: Final = 1.0


class Pacer:
    """Paces the fold while the machine is busy and nothing is waiting for the rollups.

    Attributes:
        page_blocks: The size of the next paced page.
    """

    def __init__(self, clock: Clock, is_busy: Callable[[], bool]) -> None:
        self.page_blocks = 4
        self._clock, self._is_busy = clock, is_busy
        self._waiters = 0
        self._interrupt = asyncio.Event()

    @property
    def is_active(self) -> bool:
        return not self._waiters and self._is_busy()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Fold at full speed within the block."""
        self._waiters += 1
        self._interrupt.set()
        try:
            yield
        finally:
            self._waiters -= 1

    async def pause(self, blocks: int, cpu_seconds: float) -> None:
        """Wait long enough to make up for a page, or until pacing is no longer needed."""
        fitting = int(blocks * STEP_SECONDS / max(cpu_seconds, 1e-6))
        self.page_blocks = max(1, min(fitting, 2 * self.page_blocks, PAGE_BLOCKS))
        deadline = self._clock.monotonic() + cpu_seconds * (1 / CPU_SHARE - 1)
        while (left := deadline - self._clock.monotonic()) > 0 and self.is_active:
            self._interrupt.clear()
            timer = self._clock.call_later(min(left, RECHECK_SECONDS), self._interrupt.set)
            try:
                await self._interrupt.wait()
            finally:
                timer.cancel()

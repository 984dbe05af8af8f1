"""Keep the leader's bulk work from delaying small urgent calls.

A call needs a dozen event loop iterations from request to reply. If each of them also handled all
the batches that were ready, an urgent call would wait for those a dozen times. Batches therefore
take turns, one per iteration, and pause while an urgent call is in flight. The pauses are rationed,
so that a stream of urgent calls cannot starve them.

A call is recognised as urgent only some iterations after it arrives. While urgent calls are
frequent, that many iterations separate the turns, so that the call waits for just one of them.
"""

import asyncio
import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftalloc.runtime.ports import Clock

PAUSE_SHARE: Final = 0.5
"""The largest part of the time for which bulk work pauses."""
PAUSE_SECONDS_MAX: Final = 0.1
EXPECT_SECONDS: Final = 1.0
"""How long after an urgent call another is expected."""
ARRIVAL_ITERATIONS: Final = 6
"""Event loop iterations that a call needs to get from its socket to the proposer."""
ARRIVAL_SECONDS_MAX: Final = 0.02
"""Limits the gap between turns when other calls make the iterations long."""


class BulkTurns:
    """Orders the steps that parse, propose or answer a batch.

    Attributes:
        waiting_commands: The size of the batches that wait for a turn.
    """

    def __init__(self, clock: Clock) -> None:
        self.waiting_commands = 0
        self.clock = clock
        self._turn = asyncio.Lock()
        self._urgent_calls = 0
        self._expected_until = -math.inf
        self._paused: set[asyncio.Event] = set()
        self._credit = PAUSE_SECONDS_MAX
        self._credited_at = clock.monotonic()

    @property
    def has_urgent_calls(self) -> bool:
        return self._urgent_calls > 0

    @property
    def expects_urgent_calls(self) -> bool:
        return self.clock.monotonic() < self._expected_until

    def begin_urgent_call(self) -> None:
        """Pause bulk work until `end_urgent_call`."""
        self._urgent_calls += 1
        self._expected_until = self.clock.monotonic() + EXPECT_SECONDS

    def end_urgent_call(self) -> None:
        self._urgent_calls -= 1
        if not self._urgent_calls:
            for resume in self._paused:
                resume.set()

    async def wait_for_turn(self, commands: int) -> None:
        """Wait before a step of bulk work, so that no two share an event loop iteration."""
        self.waiting_commands += commands
        try:
            async with self._turn:
                await self._let_calls_arrive()
                await self.wait_for_urgent_calls()
        finally:
            self.waiting_commands -= commands

    async def _let_calls_arrive(self) -> None:
        """Yield to the event loop, for long enough to notice an urgent call if one is expected."""
        deadline = self.clock.monotonic() + ARRIVAL_SECONDS_MAX
        for _ in range(ARRIVAL_ITERATIONS if self.expects_urgent_calls else 1):
            await asyncio.sleep(0)
            if self._urgent_calls or self.clock.monotonic() >= deadline:
                break

    async def wait_for_urgent_calls(self) -> None:
        """Wait until no urgent call is in flight, or bulk work has had its share of pauses."""
        # Less credit is not worth a timer, and would be spent on a pause before every step.
        if not self._urgent_calls or self._update_credit() < PAUSE_SECONDS_MAX / 10:
            return
        resume = asyncio.Event()
        timer = self.clock.call_later(self._credit, resume.set)
        self._paused.add(resume)
        try:
            await resume.wait()
        finally:
            self._update_credit()
            self._paused.remove(resume)
            timer.cancel()

    def _update_credit(self) -> float:
        """Return the seconds of pause that are left. Overlapping pauses count once."""
        now = self.clock.monotonic()
        rate = PAUSE_SHARE - bool(self._paused)
        self._credit = min(self._credit + rate * (now - self._credited_at), PAUSE_SECONDS_MAX)
        self._credited_at = now
        return self._credit

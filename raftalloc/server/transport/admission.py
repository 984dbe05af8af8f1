"""Admit small writes by priority, so that a saturated leader stays responsive.

The event loop serves the calls that it has started in no useful order, so every call is as slow as
the work in progress is large. Only a window of writes is therefore in progress at a time: about as many
as the state machine decides in `WINDOW_SECONDS`. The rest wait here by rank, at no cost, while urgent
calls and renewals go straight through.

The window alone would leave the leader idle when its disk or its followers are slow. A timer therefore
admits a further call whenever it fires on time, which shows that the loop had little else to do.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from raftalloc.api.ranks import ESSENTIAL
from raftalloc.errors import Overloaded
from raftalloc.service.leader.backlog import RANK_NAMES

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.ports import Clock
    from raftalloc.service.fsm.command_cost import CommandCost

Result = TypeVar("Result")

WINDOW_SECONDS: Final = 0.025
ACTIVE_MIN: Final = 8
"""A smaller window would spend too much on the fixed cost of log entries."""
ACTIVE_MAX: Final = 32
"""Bounds the time spent on parsing and replies, however cheap the decisions are."""
BURST_WINDOWS: Final = 2
"""Calls begin to wait only beyond this many windows. A short queue would just split log entries."""
EXTRA_CALL_SECONDS: Final = 0.001
IDLE_LATENESS_SECONDS: Final = 0.0015
WAIT_SHARE: Final = 0.8
"""The part of its timeout after which new work is shed. Shedding costs CPU, and waiting does not."""
RETRY_AFTER_SECONDS: Final = 1.0


class Admission:
    """A concurrency limit with one FIFO lane per rank."""

    def __init__(self, clock: Clock, cost: CommandCost, on_shed: Callable[[str], None]) -> None:
        """`on_shed` receives the name of each shed call's rank."""
        self._clock = clock
        self._cost = cost
        self._on_shed = on_shed
        self._active = 0
        self._lanes: dict[int, OrderedDict[asyncio.Future[None], None]] = {
            rank: OrderedDict() for rank in sorted(RANK_NAMES, reverse=True)
        }
        self._has_timer = False

    async def run(
        self, rank: int, timeout_seconds: float, start: Callable[[], Awaitable[Result]]
    ) -> Result:
        """Await a call in its turn. Raises Overloaded if new work would start too late."""
        windows = 1 if any(self._lanes.values()) else BURST_WINDOWS
        if self._active < windows * self._window():
            self._active += 1
        else:
            await self._wait(rank, timeout_seconds * WAIT_SHARE)
        try:
            return await start()
        finally:
            self._leave()

    def _window(self) -> float:
        window = max(self._cost.commands_within(WINDOW_SECONDS), ACTIVE_MIN)
        return min(window, ACTIVE_MAX)

    async def _wait(self, rank: int, seconds: float) -> None:
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._lanes[rank][turn] = None
        if not self._has_timer:
            self._start_timer()
        try:
            async with asyncio.timeout(None if rank == ESSENTIAL else seconds):
                await turn
        except (asyncio.CancelledError, TimeoutError) as error:
            self._lanes[rank].pop(turn, None)
            if not turn.cancelled():  # It was admitted in the same iteration.
                self._leave()
            if isinstance(error, TimeoutError):
                raise self._shed(rank, seconds) from None
            raise

    def _shed(self, rank: int, seconds: float) -> Overloaded:
        self._on_shed(RANK_NAMES[rank])
        return Overloaded(
            f"the leader is saturated, and this {RANK_NAMES[rank]} call did not start within "
            f"{seconds:.2g} s; try again in {RETRY_AFTER_SECONDS:.0f} s",
            retry_after=RETRY_AFTER_SECONDS,
        )

    def _leave(self) -> None:
        self._active -= 1
        while self._active < self._window() and self._admit_next():
            pass

    def _start_timer(self) -> None:
        self._has_timer = True
        due_at = self._clock.monotonic() + EXTRA_CALL_SECONDS
        self._clock.call_later(EXTRA_CALL_SECONDS, partial(self._on_timer, due_at))

    def _on_timer(self, due_at: float) -> None:
        self._has_timer = False
        if self._clock.monotonic() - due_at < IDLE_LATENESS_SECONDS:
            self._admit_next()
        if any(self._lanes.values()):
            self._start_timer()

    def _admit_next(self) -> bool:
        """Start the most urgent call, and return whether there was one."""
        for lane in self._lanes.values():
            while lane:
                turn, _ = lane.popitem(last=False)
                if not turn.cancelled():
                    turn.set_result(None)
                    self._active += 1
                    return True
        return False

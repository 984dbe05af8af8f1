"""Admit small writes by priority, so that a saturated leader stays responsive.

Every call is as slow as the work in progress is large. Only a window of writes is therefore in progress at a
time: about as many as the state machine decides in `WINDOW_SECONDS`. They form two log entries, one in flight
and one being gathered. The rest wait here by rank, at no cost, while urgent calls and renewals go straight through.

The window alone would leave the leader idle when its disk or its followers are slow. A timer therefore
admits a further call whenever it fires on time, which shows that the loop had little else to do.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from raftalloc.api.ranks import ESSENTIAL
from raftalloc.errors import Overloaded
from raftalloc.service.leader.backlog import RANK_NAMES

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.runtime.ports import Clock
    from raftalloc.service.fsm.command_cost import CommandCost
    from raftalloc.service.steps import Waker

Result = TypeVar("Result")

WINDOW_SECONDS: Final = 0.05
ACTIVE_MIN: Final = 32
"""A smaller window would spend too much on the fixed cost of log entries."""
ACTIVE_MAX: Final = 256
"""Bounds the time spent on parsing and replies, however cheap the decisions are."""
TASKS_MAX: Final = 32
"""A call outside the intake loop costs more, so this many fill any window."""
BURST_WINDOWS: Final = 2
"""Calls begin to wait only beyond this many windows. A short queue would just split log entries."""
EXTRA_CALL_SECONDS: Final = 0.001
IDLE_LATENESS_SECONDS: Final = 0.0015
WAIT_SHARE: Final = 0.8
"""The part of its timeout after which new work is shed. Shedding costs CPU, and waiting does not."""
RETRY_AFTER_SECONDS: Final = 1.0
RETRY_AFTER_SECONDS_MAX: Final = 30.0
RETRY_AFTER_DOUBLING_SECONDS: Final = 4.0
"""The retry delay doubles this often while calls are shed. Shedding a call costs nearly as much as serving it,
so a lasting overload must slow its retries. A short one must not leave the leader idle.
"""
RECOVERY_SECONDS: Final = 10.0
"""An overload ends when no call has been shed for this long beyond the retry delay. Retries come in waves."""
SHED_GAP_SECONDS_MAX: Final = 1.0
"""A longer gap between two shed calls counts as this much, so that isolated ones barely raise the delay."""


class Admission:
    """A concurrency limit with one FIFO lane per rank."""

    def __init__(self, clock: Clock, cost: CommandCost, on_shed: Callable[[str], None]) -> None:
        """`on_shed` receives the name of each shed call's rank."""
        self._clock = clock
        self._cost = cost
        self._on_shed = on_shed
        self._active: dict[Waker, int] = {}
        """The weight of each admitted call."""
        self._load = 0
        self._lanes: dict[int, OrderedDict[Waker, bool]] = {
            rank: OrderedDict() for rank in sorted(RANK_NAMES, reverse=True)
        }
        """The waiting calls, and whether each has a task."""
        self._has_timer = False
        self._last_shed_at = -math.inf
        self._retry_after = RETRY_AFTER_SECONDS

    def enter(self, waker: Waker, rank: int, *, has_task: bool = False) -> bool:
        """Admit a call, or return False and resume it in its turn. Always call `leave`."""
        if not any(self._lanes.values()) and self._load < BURST_WINDOWS * self._window():
            self._activate(waker, has_task)
            return True
        self._lanes[rank][waker] = has_task
        if not self._has_timer:
            self._start_timer()
        return False

    def leave(self, waker: Waker, rank: int) -> None:
        """Free a call's part of the window, or its place in the lane."""
        self._lanes[rank].pop(waker, None)
        self._load -= self._active.pop(waker, 0)
        window = self._window()
        while self._load < window and self._admit_next():
            pass

    async def run(
        self, rank: int, timeout_seconds: float, start: Callable[[], Awaitable[Result]]
    ) -> Result:
        """Await a call in its turn. Raises Overloaded if new work would start too late."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        try:
            if not self.enter(turn, rank, has_task=True):
                await self._wait(turn, rank, self.wait_limit(timeout_seconds))
            return await start()
        finally:
            self.leave(turn, rank)

    async def _wait(self, turn: asyncio.Future[None], rank: int, seconds: float) -> None:
        try:
            async with asyncio.timeout(None if rank == ESSENTIAL else seconds):
                await turn
        except TimeoutError:
            raise self.shed(rank, seconds) from None

    def wait_limit(self, timeout_seconds: float) -> float:
        """Return how long new work may wait before it is shed."""
        return timeout_seconds * WAIT_SHARE

    def shed(self, rank: int, seconds: float) -> Overloaded:
        """Count a call that waited `seconds` in vain, and return its error."""
        self._on_shed(RANK_NAMES[rank])
        delay = self._update_retry_after()
        return Overloaded(
            f"the leader is saturated, and this {RANK_NAMES[rank]} call did not start within "
            f"{seconds:.2g} s; try again in {delay:.0f} s",
            retry_after=delay,
        )

    def _update_retry_after(self) -> float:
        now = self._clock.monotonic()
        elapsed = now - self._last_shed_at
        self._last_shed_at = now
        if elapsed >= self._retry_after + RECOVERY_SECONDS:
            self._retry_after = RETRY_AFTER_SECONDS
        else:
            growth = math.exp2(min(elapsed, SHED_GAP_SECONDS_MAX) / RETRY_AFTER_DOUBLING_SECONDS)
            self._retry_after = min(self._retry_after * growth, RETRY_AFTER_SECONDS_MAX)
        return self._retry_after

    def _window(self) -> float:
        window = max(self._cost.commands_within(WINDOW_SECONDS), ACTIVE_MIN)
        return min(window, ACTIVE_MAX)

    def _activate(self, waker: Waker, has_task: bool) -> None:
        weight = max(round(self._window() / TASKS_MAX), 1) if has_task else 1
        self._active[waker] = weight
        self._load += weight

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
                waker, has_task = lane.popitem(last=False)
                if not waker.done():
                    self._activate(waker, has_task)
                    waker.set_result(None)
                    return True
        return False

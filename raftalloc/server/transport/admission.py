"""Admit small writes and scans by priority, so that a saturated leader stays responsive.

Every call is as slow as the work in progress is large. Only a window of writes is therefore in progress at a
time: about as many as the state machine decides in `WINDOW_SECONDS`. They form two log entries, one in flight
and one being gathered. The rest wait here by rank, at no cost, while urgent calls and renewals go straight through.
Within a rank, principals take turns, so a surge delays and sheds only the calls of its own principal.

The window alone would leave the leader idle when its disk or its followers are slow. A timer therefore
admits a further call whenever it fires on time, which shows that the loop had little else to do.
"""

import asyncio
from collections import OrderedDict
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.api.ranks import ESSENTIAL
from raftalloc.errors import Overloaded
from raftalloc.service.leader.backlog import RANK_NAMES
from raftalloc.service.leader.shedding import RETRY_AFTER_MS_MIN

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.runtime.ports import Clock
    from raftalloc.service.fsm.command_cost import CommandCost
    from raftalloc.service.steps import Waker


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
RETRY_SPACING_SECONDS: Final = 0.01
"""Many times the cost of shedding a call, so that retries leave the leader time to serve others."""
RETRY_AFTER_SECONDS_MAX: Final = 30.0


class _Lane:
    """The waiting calls of one rank: round robin among principals, and FIFO for each."""

    def __init__(self) -> None:
        self.principals: dict[Waker, str] = {}
        self.arrivals: OrderedDict[Waker, float] = OrderedDict()
        self.last_retry_at = float("-inf")
        """The end of the backlog of shed calls, at this rank and above."""
        self._turns: OrderedDict[str, OrderedDict[Waker, bool]] = OrderedDict()

    def add(self, waker: Waker, principal: str, has_task: bool, now: float) -> None:
        self.principals[waker] = principal
        self.arrivals[waker] = now
        self._turns.setdefault(principal, OrderedDict())[waker] = has_task

    def discard(self, waker: Waker) -> None:
        principal = self.principals.pop(waker, None)
        if principal is not None:
            del self.arrivals[waker]
            del self._turns[principal][waker]
            if not self._turns[principal]:
                del self._turns[principal]

    def pop(self) -> tuple[Waker, bool]:
        """Remove the next call, and return it and whether it has a task."""
        principal, calls = self._turns.popitem(last=False)
        waker, has_task = calls.popitem(last=False)
        del self.principals[waker]
        del self.arrivals[waker]
        if calls:
            self._turns[principal] = calls
        return waker, has_task


class Admission:
    """A concurrency limit with one lane per rank."""

    def __init__(self, clock: Clock, cost: CommandCost, on_shed: Callable[[str], None]) -> None:
        """`on_shed` receives the name of each shed call's rank."""
        self._clock = clock
        self._cost = cost
        self._on_shed = on_shed
        self._active: dict[Waker, int] = {}
        """The weight of each admitted call."""
        self._load = 0
        self._lanes = {rank: _Lane() for rank in sorted(RANK_NAMES, reverse=True)}
        self._waiting = {rank: lane.principals.keys() for rank, lane in self._lanes.items()}
        """A live view of each lane's calls."""
        self._has_timer = False

    def enter(self, waker: Waker, rank: int, principal: str, *, has_task: bool = False) -> bool:
        """Admit a call, or return False and resume it in its turn. Always call `leave`."""
        if not any(self._waiting.values()) and self._load < BURST_WINDOWS * self._window():
            self._activate(waker, has_task)
            return True
        self._lanes[rank].add(waker, principal, has_task, self._clock.monotonic())
        if not self._has_timer:
            self._start_timer()
        return False

    def leave(self, waker: Waker, rank: int) -> None:
        """Free a call's part of the window, or its place in the lane."""
        self._lanes[rank].discard(waker)
        self.finish(waker)

    def finish(self, waker: Waker) -> None:
        """Free a call's part of the window, if it has one."""
        self._load -= self._active.pop(waker, 0)
        if not any(self._waiting.values()):
            return
        window = self._window()
        while self._load < window and self._admit_next():
            pass

    async def run[Result](
        self,
        rank: int,
        principal: str,
        timeout_seconds: float,
        start: Callable[[], Awaitable[Result]],
    ) -> Result:
        """Await a call in its turn. Raises Overloaded if new work would start too late."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        try:
            if not self.enter(turn, rank, principal, has_task=True):
                await self._wait(turn, rank, self.wait_limit(timeout_seconds))
            return await start()
        finally:
            self.leave(turn, rank)

    async def _wait(self, turn: asyncio.Future[None], rank: int, seconds: float) -> None:
        try:
            async with asyncio.timeout(None if rank == ESSENTIAL else seconds):
                await turn
        except TimeoutError:
            raise self.shed(turn, rank, seconds) from None

    def wait_limit(self, timeout_seconds: float) -> float:
        """Return how long new work may wait before it is shed."""
        return timeout_seconds * WAIT_SHARE

    def shed(self, waker: Waker, rank: int, seconds: float) -> Overloaded:
        """Count a call that waited `seconds` in vain, and return its error."""
        self._on_shed(RANK_NAMES[rank])
        self._lanes[rank].discard(waker)
        delay = max(self._queueing_delay(rank), self._schedule_retry(rank))
        return Overloaded(
            f"the leader is saturated, and this {RANK_NAMES[rank]} call did not start within "
            f"{seconds:.2g} s; try again in {delay:.1f} s",
            retry_after=delay,
        )

    def _schedule_retry(self, rank: int) -> float:
        """Put a retry behind those of the calls shed before it, and return its delay."""
        now = self._clock.monotonic()
        for lane_rank, lane in self._lanes.items():
            if lane_rank <= rank:
                retry_at = max(lane.last_retry_at, now) + RETRY_SPACING_SECONDS
                lane.last_retry_at = min(retry_at, now + RETRY_AFTER_SECONDS_MAX)
        return self._lanes[rank].last_retry_at - now

    def _queueing_delay(self, rank: int) -> float:
        """Return the age of the oldest call that waits at this rank or above."""
        now = self._clock.monotonic()
        lanes = [lane for each, lane in self._lanes.items() if each >= rank]
        oldest = min(next(iter(lane.arrivals.values()), now) for lane in lanes)
        return max(now - oldest, RETRY_AFTER_MS_MIN / 1000)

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
        if any(self._waiting.values()):
            self._start_timer()

    def _admit_next(self) -> bool:
        """Start the most urgent call, and return whether there was one."""
        for lane in self._lanes.values():
            while lane.principals:
                waker, has_task = lane.pop()
                if not waker.done():
                    self._activate(waker, has_task)
                    waker.set_result(None)
                    return True
        return False

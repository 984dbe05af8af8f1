"""Schedule Raft ticks on the event loop in response to events, proposals and deadlines."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import Clock, Timer

TICK_SECONDS: Final = 0.2
"""Maximum tick interval, for work that has no deadline of its own."""
TICK_SECONDS_ALONE: Final = 0.25
"""Maximum tick interval of a sole member, whose only idle work is persisting its commit index."""
STALL_SECONDS: Final = 0.1
"""A tick this late indicates a local stall: read the sockets first, then extend the timeouts."""
_EARLY_SECONDS: Final = 0.0005
"""Tolerance for timers that fire slightly early."""


class Driver:
    """Calls `tick` on the event loop, never reentrantly.

    `tick` receives whether this process has just stalled, and returns the seconds until the next
    tick (0 for immediately). If it raises, ticking stops and `on_error` receives the exception.

    Every heartbeat postpones the deadline. To keep that cheap, the timer is left in place and
    rearmed when it fires early.
    """

    def __init__(
        self,
        clock: Clock,
        *,
        alone: bool,
        tick: Callable[[bool], float],
        on_error: Callable[[Exception], None],
    ) -> None:
        self._clock = clock
        self._alone = alone
        self._tick = tick
        self._on_error = on_error
        self._timer: Timer | None = None
        self._running = False
        self._is_tick_queued = False
        self._is_deferred = False
        self._due_at = 0.0
        self._timer_at = 0.0
        self._due_at_max = 0.0

    def start(self) -> None:
        """Start ticking."""
        self._running = True
        self._due_at = self._due_at_max = self._clock.monotonic()
        self._set_timer()
        self.schedule_tick()

    def set_alone(self, alone: bool) -> None:
        """Set whether this replica is the only member."""
        self._alone = alone

    def stop(self) -> None:
        """Stop ticking."""
        self._running = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    @property
    def seconds_until_tick(self) -> float:
        """The longest time until the next tick."""
        return self._timer_at - self._clock.monotonic()

    @property
    def is_tick_due(self) -> bool:
        """Whether a tick is queued or its timer has expired, as after a stall."""
        return self._is_tick_queued or self.seconds_until_tick <= 0

    def tick_now(self) -> None:
        """Tick immediately unless a tick is already queued. Do not call from within a tick."""
        if self._running and not self._is_tick_queued:
            self._run_tick()

    def schedule_tick(self) -> None:
        """Queue a tick for the next event loop iteration."""
        if self._running and not self._is_tick_queued:
            self._is_tick_queued = True
            self._clock.call_soon(self._run_tick)

    def postpone(self, seconds: float) -> None:
        """Move the deadline to `seconds` from now, within the maximum interval between ticks."""
        self._due_at = min(self._clock.monotonic() + seconds, self._due_at_max)

    def _set_timer(self) -> None:
        """Arm the timer for the next deadline, unless it will already fire by then."""
        now = self._clock.monotonic()
        if self._timer is not None:
            if now <= self._timer_at <= self._due_at:
                return
            self._timer.cancel()
        self._timer_at = self._due_at
        self._timer = self._clock.call_later(max(0.0, self._due_at - now), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if not self._running:
            return
        if self._clock.monotonic() < self._due_at - _EARLY_SECONDS:
            self._set_timer()
        elif not self._is_tick_queued:
            self._run_tick()

    def _run_tick(self) -> None:
        self._is_tick_queued = False
        if not self._running:
            return
        now = self._clock.monotonic()
        if not self._alone and not self._is_deferred and now - self._timer_at > STALL_SECONDS:
            # Wait one loop iteration so that messages received during the stall are handled first.
            self._is_deferred = True
            self.schedule_tick()
            return
        was_stalled = self._is_deferred
        self._is_deferred = False
        try:
            seconds = self._tick(was_stalled)
        except Exception as error:  # noqa: BLE001 - reported to on_error, which stops the node
            self.stop()
            self._on_error(error)
            return
        if not self._running:
            return
        if seconds <= 0:
            self.schedule_tick()
        max_interval = TICK_SECONDS_ALONE if self._alone else TICK_SECONDS
        self._due_at_max = self._clock.monotonic() + max_interval
        self.postpone(max(seconds, 0.0) or max_interval)
        self._set_timer()

"""Serve many timeouts, most of which never expire, with one timer."""

import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import Clock, Timer

LONG_SECONDS: Final = 2.0
FINE_SLOT_SECONDS: Final = 1 / 1024
COARSE_SLOT_SECONDS: Final = 1 / 16
"""How late a timeout of `LONG_SECONDS` or more may expire. Powers of two keep the slots' times exact."""


class TimerWheel:
    """Callbacks in time slots. Adding or discarding one takes constant time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._slots: dict[float, dict[Callable[[], None], None]] = {}
        self._timer: Timer | None = None
        self._timer_slot = math.inf

    def add(self, seconds: float, callback: Callable[[], None]) -> float:
        """Call `callback` after at least `seconds`, and return its slot."""
        width = FINE_SLOT_SECONDS if seconds < LONG_SECONDS else COARSE_SLOT_SECONDS
        slot = math.ceil((self._clock.monotonic() + seconds) / width) * width
        self._slots.setdefault(slot, {})[callback] = None
        if slot < self._timer_slot:
            self._set_timer(slot)
        return slot

    def discard(self, slot: float, callback: Callable[[], None]) -> None:
        """Forget a callback, unless it has been called."""
        if callbacks := self._slots.get(slot):
            callbacks.pop(callback, None)
            if not callbacks:
                del self._slots[slot]

    def _set_timer(self, slot: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_slot = slot
        self._timer = self._clock.call_later(max(slot - self._clock.monotonic(), 0), self._expire)

    def _expire(self) -> None:
        now = max(self._clock.monotonic(), self._timer_slot)
        due = [self._slots.pop(slot) for slot in sorted(self._slots) if slot <= now]
        self._timer = None
        self._timer_slot = math.inf
        if self._slots:
            self._set_timer(min(self._slots))
        for callbacks in due:
            for callback in callbacks:
                callback()

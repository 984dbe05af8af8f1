"""What one stream of events has heard and not yet given out: bounded, and with the reason why it ends."""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.errors import Overloaded

if TYPE_CHECKING:
    from raftalloc.ports import Clock, Timer
    from raftalloc.service.watching import Part

EVENTS_MAX: Final = 1_024
"""Given out at a time, so that others get their turn in between; an entry is not divided, however many it has."""


@dataclass(slots=True)
class Heard:
    """Parts of entries up to `index`. filters: if not 0, so many of the stream's are heard from there on."""

    index: int
    parts: list[Part] = field(default_factory=list)
    filters: int = 0


class Backlog:
    """Entries that something was heard of. Belongs to one stream, which is its only reader."""

    def __init__(self, clock: Clock, entries_max: int) -> None:
        """Nothing was heard yet."""
        self._clock = clock
        self._entries_max = entries_max
        self._heard: deque[Heard] = deque()
        self._error: Exception | None = None
        self._wake = asyncio.Event()
        self._timer: Timer | None = None

    def add(self, index: int, part: Part) -> None:
        """An entry was decided, with these events that one of the stream's filters lets through."""
        if heard := self._at(index):
            heard.parts.append(part)

    def begin(self, index: int, filters: int) -> None:
        """So many filters, of all that the stream ever had, are heard from behind this entry on."""
        if heard := self._at(index):
            heard.filters = filters

    def end(self, error: Exception) -> None:
        """Nothing more comes; the first reason counts."""
        self._error = self._error or error
        self._wake.set()

    def abort(self, index: int, error: Exception) -> None:
        """End the stream before entry `index`, dropping any part of it so that the client resumes there."""
        if self._heard and self._heard[-1].index == index:
            self._heard.pop()
        self.end(error)

    def close(self) -> None:
        """Nobody reads any more."""
        self._heard.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def rest(self, seconds: float) -> None:
        """Let what happens gather for so long."""
        if not seconds:
            return
        rested = asyncio.Event()
        self._timer = self._clock.call_later(seconds, rested.set)
        await rested.wait()

    async def listen(self, seconds: float) -> Heard | None:
        """What was heard; None after `seconds` without. What is left is given out before the end is raised."""
        if not self._heard and self._error is None:
            self._timer = self._clock.call_later(seconds, self._wake.set)
            await self._wake.wait()
            self._timer.cancel()
        self._wake.clear()
        if not self._heard:
            if self._error is not None:
                raise self._error
            return None
        found, count = Heard(0), 0
        while self._heard and count < EVENTS_MAX:
            heard = self._heard.popleft()
            found.index, found.filters = heard.index, heard.filters or found.filters
            found.parts += heard.parts
            count += sum(len(events) for _, events in heard.parts)
        return found

    def _at(self, index: int) -> Heard | None:
        """Where what is heard of the newest entry belongs. None: the stream has ended."""
        # Once one is dropped, the next must be too: the stream ends there, and is resumed without a gap.
        if self._error is not None:
            return None
        if not self._heard or self._heard[-1].index != index:
            if len(self._heard) >= self._entries_max:
                self.end(
                    Overloaded("this watcher reads too slowly; go on from the last index it saw")
                )
                return None
            self._heard.append(Heard(index))
        self._wake.set()
        return self._heard[-1]

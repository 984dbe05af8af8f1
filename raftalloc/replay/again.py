"""Victims that wait again, in a log and in the run that decides it anew: which of the one is which of the other.

In the log such a request is no arrival: it came of a preemption, and the other run has its own. What the log says of it
is said of the allocation that was the victim there; and what is said of a victim of this run, of what it became.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.core.model.events import Queued

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.events import Granted, Happened


class Again:
    """Fed with the events of both."""

    def __init__(self) -> None:
        """Of two empty logs."""
        self._victims_there: dict[int, int] = {}
        self._became: dict[int, int] = {}
        self._numbers: dict[int, int] = {}
        self._waiting: dict[int, int] = {}

    def lived(self, happened: Sequence[Happened]) -> None:
        """Events of the log."""
        for item in happened:
            if type(item.event) is Queued and item.event.again_of:
                self._victims_there[item.event.request_id] = item.event.again_of

    def victim_of(self, number: int) -> int:
        """Of an id of the log that came of a preemption there: the victim; else 0."""
        return self._victims_there.get(number, 0)

    def is_here(self, allocation_id: int, number: int) -> None:
        """This allocation stands for that one of the log."""
        self._numbers[allocation_id] = number

    def waits(self, event: Queued, same_below: int) -> int:
        """A victim of this run waits again; answers which of the log it stands for, 0 if for none or known already."""
        if event.again_of in self._became:
            return 0
        self._became[event.again_of] = event.request_id
        unchanged = event.again_of if event.again_of < same_below else 0
        number = self._numbers.get(event.again_of, unchanged)
        self._waiting[event.request_id] = number
        return number

    def started(self, event: Granted) -> int:
        """Of a victim that has started again: which of the log it stands for; else 0."""
        number = self._waiting.pop(event.request_id, 0)
        if number:
            self._numbers[event.allocation_id] = number
        return number

    def latest(self, allocation_id: int) -> int:
        """What an allocation of this run has become by waiting again, however often."""
        while allocation_id in self._became:
            allocation_id = self._became[allocation_id]
        return allocation_id

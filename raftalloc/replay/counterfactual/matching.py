"""Match the requests of a recorded log (the baseline) with those of a counterfactual run.

`BaselineIndex` is built in a first pass. It records the follow-up commands of each grant (renewals,
releases and so on), so that they can move in time with the grant. It also records which commands
had no effect, such as deduplicated retries.

`RequeueTracker` handles requeued preemption victims. They are not arrivals, because each run makes
its own preemptions. A baseline id is traced back to the original victim, and a counterfactual id
forward to its latest replacement.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.core.model.commands import Allocate, ApplyQuotas, Reserve, Tick
from raftalloc.core.model.events import (
    Answered,
    EntrySkipped,
    Granted,
    Queued,
    Refused,
    ReservationMade,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.commands import Asked
    from raftalloc.core.model.events import Happened

_ATTEMPTS: Final = ("KEY_EXPIRED", "KEY_REUSED", "KEYS_EXHAUSTED")
"""Rejection codes that concern the idempotency key and not the request itself."""


class Following:
    """Grant times, follow-up commands and no-ops of the baseline log."""

    def __init__(self) -> None:
        self.arrivals = 0
        """Number of requests, excluding retries. A job array counts once."""
        self._granted_ms: dict[int, int] = {}
        self._followed: dict[int, list[tuple[int, Asked]]] = {}
        self._idle: dict[tuple[int, int], None] = {}
        self._bases: list[int] = []

    def take(self, block: entries.Block) -> Sequence[Happened]:
        """Index the next block and return its decoded events."""
        happened = entries.decode_events(block.events)
        effects: dict[int, bool] = {}
        for item in happened:
            event = item.event
            if type(event) is Granted:
                self._granted_ms[event.allocation_id] = block.at_ms
            if type(event) is Granted or type(event) is Queued:
                self._note_base(event.request_id)
            elif type(event) is ReservationMade:
                self._note_base(event.reservation_id)
            if item.cause >= 0 and type(event) is not Answered:
                attempt = type(event) is Refused and event.code in _ATTEMPTS
                effects[item.cause] = effects.get(item.cause, False) or not attempt
        if is_skipped(happened):
            return happened
        refused = {item.cause for item in happened if type(item.event) is Refused}
        for row, asked in enumerate(entries.decode_entry(block.entry).asked):
            self._note(block, row, asked, has_effect=effects.get(row, False), refused=refused)
        return happened

    def granted_ms(self, allocation_id: int) -> int:
        """Return the baseline grant time, or 0 if it is outside the indexed blocks."""
        return self._granted_ms.get(allocation_id, 0)

    def of(self, allocation_id: int) -> Sequence[tuple[int, Asked]]:
        """Return the (time, command) pairs that acted on an allocation, in order."""
        return self._followed.get(allocation_id, ())

    def is_idle(self, index: int, row: int) -> bool:
        """Return whether a baseline command was a retry or a rejected change."""
        return (index, row) in self._idle

    def base_of(self, number: int) -> int:
        """Return the request or reservation that owns an id: the highest one not above it."""
        place = bisect_right(self._bases, number)
        return self._bases[place - 1] if place else number

    def _note_base(self, number: int) -> None:
        # Ids increase, but a queued request reappears out of order when it is granted.
        if not self._bases or number > self._bases[-1]:
            self._bases.append(number)

    def _note(
        self, block: entries.Block, row: int, asked: Asked, *, has_effect: bool, refused: set[int]
    ) -> None:
        command = asked.command
        allocation_id = getattr(command, "allocation_id", 0)
        if isinstance(command, Tick):
            return
        if allocation_id:
            if not has_effect or row in refused:
                self._idle[block.index, row] = None
            else:
                self._followed.setdefault(allocation_id, []).append((block.at_ms, asked))
        elif isinstance(command, ApplyQuotas) and row in refused:
            self._idle[block.index, row] = None
        elif isinstance(command, Allocate | Reserve):
            if not has_effect:
                self._idle[block.index, row] = None
            elif isinstance(command, Allocate):
                self.arrivals += 1


def is_skipped(happened: Sequence[Happened]) -> bool:
    """Return whether the entry was skipped. Such an entry may not even be decodable."""
    return any(type(item.event) is EntrySkipped for item in happened)


class Again:
    """Tracks requeued victims in both the baseline and the counterfactual run."""

    def __init__(self) -> None:
        self._victims_there: dict[int, int] = {}
        self._became: dict[int, int] = {}
        self._numbers: dict[int, int] = {}
        self._waiting: dict[int, int] = {}

    def lived(self, happened: Sequence[Happened]) -> None:
        """Record the requeues among baseline events."""
        for item in happened:
            if type(item.event) is Queued and item.event.again_of:
                self._victims_there[item.event.request_id] = item.event.again_of

    def victim_of(self, number: int) -> int:
        """Return the victim that a baseline request was requeued from, or 0."""
        return self._victims_there.get(number, 0)

    def is_here(self, allocation_id: int, number: int) -> None:
        """Associate a counterfactual allocation with its baseline id."""
        self._numbers[allocation_id] = number

    def waits(self, event: Queued, same_below: int) -> int:
        """Record a counterfactual requeue; return its baseline id, or 0 if unknown or repeated."""
        if event.again_of in self._became:
            return 0
        self._became[event.again_of] = event.request_id
        unchanged = event.again_of if event.again_of < same_below else 0
        number = self._numbers.get(event.again_of, unchanged)
        self._waiting[event.request_id] = number
        return number

    def started(self, event: Granted) -> int:
        """Return the baseline id if this grant restarts a requeued victim, else 0."""
        number = self._waiting.pop(event.request_id, 0)
        if number:
            self._numbers[event.allocation_id] = number
        return number

    def latest(self, allocation_id: int) -> int:
        """Follow a counterfactual allocation through all its requeues to its current id."""
        while allocation_id in self._became:
            allocation_id = self._became[allocation_id]
        return allocation_id

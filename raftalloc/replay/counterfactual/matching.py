"""Match the requests of a recorded log (the baseline) with those of a counterfactual run.

`BaselineIndex` is built in a first pass. It records the follow-up commands of each grant (renewals,
releases and so on), so that they can move in time with the grant. It also records which commands
had no effect, such as deduplicated retries.

`RequeueTracker` handles requeued preemption victims. They are not arrivals, because each run makes
its own preemptions. A baseline id is traced back to the original victim, and a counterfactual id
forward to its latest replacement.
"""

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
    ReservationDefined,
    ReservationMade,
)
from raftalloc.core.model.fleet.pools import SetPool
from raftalloc.core.model.scheduling.reservation_templates import FireTrigger

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.commands import CommandEnvelope
    from raftalloc.core.model.events import EventRecord

_IDEMPOTENCY_CODES: Final = ("KEY_EXPIRED", "KEY_REUSED", "KEYS_EXHAUSTED")
"""Rejection codes that concern the idempotency key and not the request itself."""


class BaselineIndex:
    """Grant times, follow-up commands and no-ops of the baseline log."""

    def __init__(self) -> None:
        self.arrivals = 0
        """Number of requests, excluding retries. A job array counts once."""
        self._granted_ms: dict[int, int] = {}
        self._follow_ups: dict[int, list[tuple[int, CommandEnvelope]]] = {}
        self._no_ops: dict[tuple[int, int], None] = {}
        self._request_ids: list[int] = []
        self._occurrences: dict[int, tuple[int, int]] = {}

    def add_block(self, block: entries.Block) -> Sequence[EventRecord]:
        """Index the next block and return its decoded events."""
        events = entries.decode_events(block.events)
        effects: dict[int, bool] = {}
        for item in events:
            event = item.event
            if type(event) is Granted:
                self._granted_ms[event.allocation_id] = block.at_ms
            if type(event) is Granted or type(event) is Queued:
                self._record_request_id(event.request_id)
            elif type(event) is ReservationDefined:
                self._record_request_id(event.reservation_id)
            elif type(event) is ReservationMade and event.group_id in (0, event.reservation_id):
                self._record_request_id(event.reservation_id)
                if event.template_id:
                    self._occurrences[event.reservation_id] = event.template_id, event.end_ms
            if item.cause >= 0 and type(event) is not Answered:
                is_key_error = type(event) is Refused and event.code in _IDEMPOTENCY_CODES
                effects[item.cause] = effects.get(item.cause, False) or not is_key_error
        if is_skipped(events):
            return events
        rejected = {item.cause for item in events if type(item.event) is Refused}
        for row, envelope in enumerate(entries.decode_entry(block.entry).envelopes):
            self._record_command(
                block, row, envelope, has_effect=effects.get(row, False), rejected=rejected
            )
        return events

    def granted_ms(self, allocation_id: int) -> int:
        """Return the baseline grant time, or 0 if it is outside the indexed blocks."""
        return self._granted_ms.get(allocation_id, 0)

    def follow_ups(self, allocation_id: int) -> Sequence[tuple[int, CommandEnvelope]]:
        """Return the (time, command) pairs that acted on an allocation, in order."""
        return self._follow_ups.get(allocation_id, ())

    def is_no_op(self, index: int, row: int) -> bool:
        """Return whether a baseline command was a retry or a rejected change."""
        return (index, row) in self._no_ops

    def owning_request(self, baseline_id: int) -> int:
        """Return the request or reservation that owns an id: the highest one not above it."""
        position = bisect_right(self._request_ids, baseline_id)
        return self._request_ids[position - 1] if position else baseline_id

    def occurrence(self, reservation_id: int) -> tuple[int, int] | None:
        """Return the template that booked a reservation and the end of its window, or None."""
        return self._occurrences.get(reservation_id)

    def _record_request_id(self, baseline_id: int) -> None:
        # Ids increase, but a queued request reappears out of order when it is granted.
        if not self._request_ids or baseline_id > self._request_ids[-1]:
            self._request_ids.append(baseline_id)

    def _record_command(
        self,
        block: entries.Block,
        row: int,
        envelope: CommandEnvelope,
        *,
        has_effect: bool,
        rejected: set[int],
    ) -> None:
        command = envelope.command
        allocation_id = getattr(command, "allocation_id", 0)
        if isinstance(command, Tick):
            return
        if allocation_id:
            if not has_effect or row in rejected:
                self._no_ops[block.index, row] = None
            else:
                self._follow_ups.setdefault(allocation_id, []).append((block.at_ms, envelope))
        elif isinstance(command, ApplyQuotas | SetPool) and row in rejected:
            self._no_ops[block.index, row] = None
        elif isinstance(command, Allocate | Reserve | FireTrigger):
            if not has_effect:
                self._no_ops[block.index, row] = None
            elif isinstance(command, Allocate):
                self.arrivals += 1


def is_skipped(events: Sequence[EventRecord]) -> bool:
    """Return whether the entry was skipped. Such an entry may not even be decodable."""
    return any(type(item.event) is EntrySkipped for item in events)


class RequeueTracker:
    """Tracks requeued victims in both the baseline and the counterfactual run."""

    def __init__(self) -> None:
        self._baseline_victims: dict[int, int] = {}
        self._requeued_as: dict[int, int] = {}
        self._baseline_ids: dict[int, int] = {}
        self._pending: dict[int, int] = {}

    def add_baseline_events(self, events: Sequence[EventRecord]) -> None:
        """Record the requeues among baseline events."""
        for item in events:
            if type(item.event) is Queued and item.event.again_of:
                self._baseline_victims[item.event.request_id] = item.event.again_of

    def baseline_victim(self, baseline_id: int) -> int:
        """Return the victim that a baseline request was requeued from, or 0."""
        return self._baseline_victims.get(baseline_id, 0)

    def link(self, allocation_id: int, baseline_id: int) -> None:
        """Associate a counterfactual allocation with its baseline id."""
        self._baseline_ids[allocation_id] = baseline_id

    def on_requeued(self, event: Queued, shared_id_limit: int) -> int:
        """Record a counterfactual requeue; return its baseline id, or 0 if unknown or repeated."""
        if event.again_of in self._requeued_as:
            return 0
        self._requeued_as[event.again_of] = event.request_id
        unchanged = event.again_of if event.again_of < shared_id_limit else 0
        baseline_id = self._baseline_ids.get(event.again_of, unchanged)
        self._pending[event.request_id] = baseline_id
        return baseline_id

    def on_granted(self, event: Granted) -> int:
        """Return the baseline id if this grant restarts a requeued victim, else 0."""
        baseline_id = self._pending.pop(event.request_id, 0)
        if baseline_id:
            self._baseline_ids[event.allocation_id] = baseline_id
        return baseline_id

    def current_id(self, allocation_id: int) -> int:
        """Follow a counterfactual allocation through all its requeues to its current id."""
        while allocation_id in self._requeued_as:
            allocation_id = self._requeued_as[allocation_id]
        return allocation_id

"""Count request outcomes, wait times and usage in one pass over the events.

Consecutive grants of one job array with the same wait are aggregated, so a trace with millions of
tasks costs little more than a dictionary entry per task.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from raftalloc.analytics.changes import UsageStream
from raftalloc.analytics.usage import Usage
from raftalloc.analytics.waits import Waits
from raftalloc.core.model.events import (
    Ended,
    Event,
    Granted,
    Happened,
    LeaderTook,
    NodeRegistered,
    NodeRemoved,
    Refused,
    Withdrawn,
)
from raftalloc.core.model.quantities import Vector

PREEMPTED: Final = "PREEMPTED"
"""End reason of a preempted allocation."""


class Tally:
    """Statistics accumulated from event blocks.

    Attributes:
        placed: Number of grants.
        leaders: Number of times a leader took over.
        rejected: Rejected members by code.
        ended: Ended allocations by reason.
        withdrawn: Withdrawn members by reason.
    """

    def __init__(self) -> None:
        self.placed = 0
        self.leaders = 0
        self.rejected: Counter[str] = Counter()
        self.ended: Counter[str] = Counter()
        self.withdrawn: Counter[str] = Counter()
        self.waits = Waits()
        self.usage = Usage()
        self._stream = UsageStream()

    @property
    def preempted(self) -> int:
        """The number of preempted allocations."""
        return self.ended[PREEMPTED]

    def begin(self, allocation_id: int, demand: Vector) -> None:
        """Count an allocation that was granted before the first event."""
        self._stream.seed(allocation_id, demand)
        self.usage.take(demand)

    def missing(self, allocation_ids: range) -> int:
        """Count the IDs that have ended or have no recorded grant."""
        return sum(1 for allocation_id in allocation_ids if allocation_id not in self._stream.live)

    @property
    def live(self) -> int:
        """The number of live allocations."""
        return len(self._stream.live)

    def add(self, at_ms: int, happened: Sequence[Happened], counts: Sequence[int] = ()) -> None:
        """Apply one log entry's events. `counts` holds members per command (default 1)."""
        self.usage.advance(at_ms)
        run: Granted | None = None
        length = 0
        for one in happened:
            event = one.event
            change = self._stream.apply(event)
            if type(event) is Granted:
                if (
                    run is not None
                    and event.request_id == run.request_id
                    and event.waited_ms == run.waited_ms
                ):
                    length += 1
                    continue
                self._grant(run, length)
                run, length = event, 1
            elif change is not None:
                self.usage.take(change.before, -1)
                self.usage.take(change.after)
                if type(event) is Ended:
                    self.ended[event.reason] += 1
            else:
                members = counts[one.cause] if 0 <= one.cause < len(counts) else 1
                self._other(event, members)
        self._grant(run, length)
        self.usage.note_peaks()

    def _grant(self, run: Granted | None, length: int) -> None:
        """Record `length` identical grants of one request."""
        if run is None:
            return
        self.placed += length
        self.waits.add(run.priority, run.waited_ms, length)
        self.usage.take(run.demand, length)

    def _other(self, event: Event, members: int) -> None:
        match event:
            case Refused(code=code):
                self.rejected[code] += members
            case Withdrawn(reason=reason, count=count):
                self.withdrawn[reason] += count
            case NodeRegistered(node_id=node_id, capacity=capacity):
                self.usage.register(node_id, capacity)
            case NodeRemoved(node_id=node_id):
                self.usage.register(node_id, ())
            case LeaderTook():
                self.leaders += 1
            case _:
                pass

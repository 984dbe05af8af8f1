"""Count request outcomes, wait times and usage in one pass over the events.

Consecutive grants of one job array with the same wait and size are aggregated, so a trace with
millions of tasks costs little more than a dictionary entry per task.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from raftalloc.analytics.changes import UsageStream
from raftalloc.analytics.usage import Usage
from raftalloc.analytics.waits import WaitHistogram
from raftalloc.core.model.events import (
    Ended,
    Event,
    EventRecord,
    Granted,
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
        self.waits = WaitHistogram()
        self.usage = Usage()
        self._stream = UsageStream()

    @property
    def preempted(self) -> int:
        """The number of preempted allocations."""
        return self.ended[PREEMPTED]

    def seed(self, allocation_id: int, demand: Vector) -> None:
        """Count an allocation that was granted before the first event."""
        self._stream.seed(allocation_id, demand)
        self.usage.add_demand(demand)

    def count_missing(self, allocation_ids: range) -> int:
        """Count the IDs that have ended or have no recorded grant."""
        return sum(1 for allocation_id in allocation_ids if allocation_id not in self._stream.live)

    @property
    def live(self) -> int:
        """The number of live allocations."""
        return len(self._stream.live)

    def add(self, at_ms: int, records: Sequence[EventRecord], counts: Sequence[int] = ()) -> None:
        """Apply one log entry's events. `counts` holds members per command (default 1)."""
        self.usage.advance(at_ms)
        run: Granted | None = None
        length = 0
        for record in records:
            event = record.event
            change = self._stream.apply(event)
            if type(event) is Granted:
                if (
                    run is not None
                    and event.request_id == run.request_id
                    and event.waited_ms == run.waited_ms
                    and event.demand == run.demand
                ):
                    length += 1
                    continue
                self._record_grants(run, length)
                run = event
                length = 1
            elif change is not None:
                self.usage.add_demand(change.before, -1)
                self.usage.add_demand(change.after)
                if type(event) is Ended:
                    self.ended[event.reason] += 1
            else:
                members = counts[record.cause] if 0 <= record.cause < len(counts) else 1
                self._apply_other_event(event, members)
        self._record_grants(run, length)
        self.usage.update_peaks()

    def _record_grants(self, run: Granted | None, length: int) -> None:
        """Record `length` identical grants of one request."""
        if run is None:
            return
        self.placed += length
        self.waits.add(run.priority, run.waited_ms, length)
        self.usage.add_demand(run.demand, length)

    def _apply_other_event(self, event: Event, members: int) -> None:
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

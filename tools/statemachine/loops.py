"""Detect, from events alone, work that is granted only to be preempted."""

from collections.abc import Iterable

from raftalloc.core.machine import SETTLED
from raftalloc.core.model import events as e
from raftalloc.core.model.commands import CancelReservation, Entry
from raftalloc.core.model.events.preemption import is_budget_preemptor
from raftalloc.core.model.fleet.node_assignments import ReplaceVictims
from raftalloc.core.model.quotas.quota_spec import QuotaOverrun, QuotaPassed

PREEMPTIONS_MAX = 3
"""Times that the same work may be preempted while nothing else changes."""
_SCHEDULING = (
    e.Granted,
    e.Queued,
    e.Preempting,
    e.Spared,
    e.Sought,
    e.Promised,
    e.PromiseDropped,
    e.Unpromised,
    e.ReservationChecked,
    QuotaOverrun,
    QuotaPassed,
    e.WorkloadSet,
    e.Refused,
    e.Answered,
)
"""Events that give no new reason to preempt, unless a command queued a request."""


class LoopDetector:
    """Follows grants and requeues since the last event that could justify a preemption."""

    def __init__(self) -> None:
        self._granted_ms: dict[int, int] = {}
        self._preemptions: dict[int, int] = {}
        self._committed_id = 0

    def observe(self, entry: Entry, records: Iterable[e.EventRecord], now_ms: int) -> None:
        """Raise AssertionError for a futile grant or a loop."""
        for record in records:
            if _is_requested_preemption(entry, record):
                self._reset()
            match event := record.event:
                case e.Granted() if not event.replaces:
                    self._granted_ms[event.allocation_id] = now_ms
                    if event.ends_ms:
                        self._committed_id = event.allocation_id
                case e.Preempting() if self._is_for_commitment(event):
                    continue
                case e.Preempting():
                    is_futile = self._granted_ms.get(event.allocation_id) == now_ms
                    assert not is_futile, f"granted only to be preempted: {event}"
                case e.Queued() if event.again_of:
                    count = self._preemptions.get(event.again_of, 0) + 1
                    assert count <= PREEMPTIONS_MAX, f"grant-and-preempt loop: {event}"
                    for member in range(event.count):
                        self._preemptions[event.request_id + member] = count
                case e.Ended(reason=e.PREEMPTED):
                    continue
                case _ if isinstance(event, e.Queued) or not isinstance(event, _SCHEDULING):
                    self._reset()

    def _is_for_commitment(self, event: e.Preempting) -> bool:
        """Return whether a later grant with a duration may have taken the rest of the victim's budget."""
        order = list(self._granted_ms)
        later = (
            order[order.index(event.allocation_id) + 1 :] if event.allocation_id in order else []
        )
        return is_budget_preemptor(event.preemptor) and self._committed_id in later

    def _reset(self) -> None:
        self._granted_ms.clear()
        self._preemptions.clear()


def _is_requested_preemption(entry: Entry, record: e.EventRecord) -> bool:
    """Return whether an event follows from a request for other victims, or to end a reservation."""
    if record.cause == SETTLED:
        return False
    return isinstance(entry.envelopes[record.cause].command, ReplaceVictims | CancelReservation)

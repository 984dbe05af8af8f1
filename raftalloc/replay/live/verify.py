"""Check the responses that a replay received against the event log.

Every acknowledged grant must be in the log. Every logged grant of the replay must appear once and
belong to an acknowledged request. A request's members have consecutive ids, so one bitmask per
request suffices.
"""

import asyncio
import json
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final

from raftalloc.analytics.tally import Tally
from raftalloc.api.v1 import allocator_pb2, events_pb2
from raftalloc.client.stubs.services import EventsService
from raftalloc.core.model.commands import COUNT_MAX
from raftalloc.core.model.events import (
    Ended,
    Event,
    EventRecord,
    Granted,
    LeaderTook,
    NodeRegistered,
    NodeRemoved,
    Withdrawn,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling.saved_request import SavedRequest
from raftalloc.replay.offline.jobs import JobStatistics
from raftalloc.replay.traces.workload import Submission

EVENT_TYPES: Final = {
    kind.__name__: kind
    for kind in (Granted, Ended, Withdrawn, LeaderTook, NodeRegistered, NodeRemoved)
}
"""The event types that the statistics need."""
PAGE_ENTRIES: Final = 8
"""Entries per read. Kept small because one entry can hold thousands of events."""
POLL_INTERVAL_S: Final = 0.2
"""Poll interval once the reader has caught up."""


class GrantVerifier:
    """Detects lost, duplicated and unacknowledged grants."""

    def __init__(self, users: Iterable[str], speed: float = 1.0) -> None:
        """Count only grants to `users`, the workload's agent ids."""
        self.tally = Tally()
        self.jobs = JobStatistics()
        self._speed = speed
        self.index = 0
        self.acknowledged = 0
        self.duplicated = 0
        self._users = frozenset(users)
        self._acknowledged_masks: dict[int, int] = {}
        self._logged_masks: dict[int, int] = {}
        self._migrated_from: dict[int, int] = {}
        self._advanced = asyncio.Event()

    def record_response(
        self, submission: Submission, response: allocator_pb2.AllocateResponse
    ) -> None:
        """Record the outcome that the cluster returned for a request."""
        match response.WhichOneof("outcome"):
            case "granted":
                for allocation in response.granted.allocations:
                    bit = 1 << (allocation.id - allocation.request_id)
                    known = self._acknowledged_masks.get(allocation.request_id, 0)
                    self._acknowledged_masks[allocation.request_id] = known | bit
                self.acknowledged += len(response.granted.allocations)
            case "queued":
                self._acknowledged_masks.setdefault(response.queued.request_id, 0)
            case _:
                self.tally.rejected[response.rejected.code] += submission.command.count

    async def follow(self, log: EventsService, after_index: int) -> None:
        """Read the log after `after_index` until cancelled."""
        self.index = after_index
        event_filter = events_pb2.EventFilter(types=list(EVENT_TYPES))
        while True:
            request = events_pb2.ReadRequest(
                from_index=self.index + 1, page_size=PAGE_ENTRIES, filter=event_filter
            )
            page = await log.read(request, stale=True)
            self.record_events(page.events, page.next_index - 1)
            if page.next_index > page.head_index:
                await asyncio.sleep(POLL_INTERVAL_S)

    def record_events(self, messages: Sequence[events_pb2.Event], index: int) -> None:
        """Count the events of complete entries, in order, up to and including `index`."""
        for _, group in groupby(messages, key=attrgetter("index")):
            entry = list(group)
            events = [parse_event(message) for message in entry]
            relevant = [event for event in events if self._is_relevant(event)]
            self._record_grants(relevant)
            self._record_jobs(entry[0].at_ms, relevant)
            self.tally.add(entry[0].at_ms, [EventRecord(event, -1) for event in relevant])
        self.index = max(self.index, index)  # This replica may lag behind the previous one.
        self._advanced.set()

    async def wait_for_index(self, index: int) -> None:
        """Wait until all entries up to `index` have been counted."""
        while self.index < index:
            self._advanced.clear()
            await self._advanced.wait()

    @property
    def lost(self) -> int:
        """Number of acknowledged grants that are missing from the log."""
        return sum(
            (mask & ~self._logged_masks.get(request_id, 0)).bit_count()
            for request_id, mask in self._acknowledged_masks.items()
        )

    @property
    def unacknowledged(self) -> int:
        """Number of logged grants whose request appeared in no response."""
        return sum(
            logged.bit_count()
            for request_id, logged in self._logged_masks.items()
            if request_id not in self._acknowledged_masks
        )

    def owns_request(self, request_id: int) -> bool:
        """Return whether a response named this request, or the request it migrated from.

        Real agents may share the workload's agent ids, so the log cannot establish ownership.
        Responses can: a call whose response is lost is retried, and the retry returns the original
        request id.
        """
        return self._migrated_from.get(request_id, request_id) in self._acknowledged_masks

    def _is_relevant(self, event: Event) -> bool:
        return not isinstance(event, Granted | Withdrawn) or event.agent_id in self._users

    def _record_grants(self, events: Sequence[Event]) -> None:
        for event in events:
            if isinstance(event, Granted):
                bit = 1 << (event.allocation_id - event.request_id)
                logged = self._logged_masks.get(event.request_id, 0)
                self.duplicated += bool(logged & bit)
                self._logged_masks[event.request_id] = logged | bit
                if event.replaces:
                    first = self._find_request(event.replaces)
                    self._migrated_from[event.request_id] = self._migrated_from.get(first, first)

    def _record_jobs(self, at_ms: int, events: Sequence[Event]) -> None:
        for grant in (each for each in events if isinstance(each, Granted) and not each.replaces):
            if grant.wish.gang_id in (0, grant.allocation_id):
                run_ms = max(0, grant.ends_ms - at_ms)
                self.jobs.add(grant.waited_ms * self._speed, run_ms * self._speed)

    def _find_request(self, allocation_id: int) -> int:
        """Return the request id of a logged grant, or 0. Requests have disjoint id ranges."""
        ids = range(allocation_id, max(0, allocation_id - COUNT_MAX), -1)
        return next((number for number in ids if number in self._logged_masks), 0)


def parse_event(message: events_pb2.Event) -> Event:
    """Convert an API event to a core event, ignoring unknown fields."""
    kind: Callable[..., Event] = EVENT_TYPES[message.type]
    names = EVENT_TYPES[message.type].__dataclass_fields__
    detail = json.loads(message.detail_json)
    fields = {name: _from_json(value) for name, value in detail.items() if name in names}
    if "wish" in fields:  # Of the saved request, only the gang is needed.
        fields["wish"] = SavedRequest(gang_id=(detail["wish"] or {}).get("gang_id", 0))
    return kind(**fields)


def _from_json(value: object) -> object:
    """Convert JSON arrays and objects to tuples, recursively."""
    if isinstance(value, dict):
        return to_vector(value)
    if isinstance(value, list):
        return tuple(_from_json(item) for item in value)
    return value


def to_vector(amounts: dict[str, int]) -> Vector:
    """Convert an API resource map to a sorted vector."""
    return tuple(sorted(amounts.items()))

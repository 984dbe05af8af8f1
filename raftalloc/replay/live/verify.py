"""Check the responses that a replay received against the event log.

Every acknowledged grant must be in the log. Every logged grant of the replay must appear once and
belong to an acknowledged request. A request's members have consecutive ids, so one bitmask per
request suffices.
"""

from __future__ import annotations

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
    Granted,
    Happened,
    LeaderTook,
    NodeRegistered,
    NodeRemoved,
    Withdrawn,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.replay.traces.workload import Submission

TYPES: Final = {
    kind.__name__: kind
    for kind in (Granted, Ended, Withdrawn, LeaderTook, NodeRegistered, NodeRemoved)
}
"""The event types that the statistics need."""
PAGE_ENTRIES: Final = 8
"""Entries per read. Kept small because one entry can hold thousands of events."""
IDLE_S: Final = 0.2
"""Poll interval once the reader has caught up."""


class Audit:
    """Detects lost, duplicated and unacknowledged grants."""

    def __init__(self, users: Iterable[str]) -> None:
        """Count only grants to `users`, the workload's agent ids."""
        self.tally = Tally()
        self.index = 0
        self.acknowledged = 0
        self.duplicated = 0
        self._users = frozenset(users)
        self._told: dict[int, int] = {}
        self._logged: dict[int, int] = {}
        self._moved: dict[int, int] = {}
        self._advanced = asyncio.Event()

    def answered(self, submission: Submission, response: allocator_pb2.AllocateResponse) -> None:
        """Record the outcome that the cluster returned for a request."""
        match response.WhichOneof("outcome"):
            case "granted":
                for allocation in response.granted.allocations:
                    bit = 1 << (allocation.id - allocation.request_id)
                    known = self._told.get(allocation.request_id, 0)
                    self._told[allocation.request_id] = known | bit
                self.acknowledged += len(response.granted.allocations)
            case "queued":
                self._told.setdefault(response.queued.request_id, 0)
            case _:
                self.tally.rejected[response.rejected.code] += submission.command.count

    async def follow(self, log: EventsService, after_index: int) -> None:
        """Read the log after `after_index` until cancelled."""
        self.index = after_index
        wanted = events_pb2.EventFilter(types=list(TYPES))
        while True:
            request = events_pb2.ReadRequest(
                from_index=self.index + 1, page_size=PAGE_ENTRIES, filter=wanted
            )
            page = await log.read(request, stale=True)
            self.take(page.events, page.next_index - 1)
            if page.next_index > page.head_index:
                await asyncio.sleep(IDLE_S)

    def take(self, messages: Sequence[events_pb2.Event], index: int) -> None:
        """Count the events of complete entries, in order, up to and including `index`."""
        for _, together in groupby(messages, key=attrgetter("index")):
            entry = list(together)
            events = [event_of(message) for message in entry]
            ours = [event for event in events if self._is_ours(event)]
            self._log(ours)
            self.tally.add(entry[0].at_ms, [Happened(event, -1) for event in ours])
        self.index = max(self.index, index)  # This replica may lag behind the previous one.
        self._advanced.set()

    async def reach(self, index: int) -> None:
        """Wait until all entries up to `index` have been counted."""
        while self.index < index:
            self._advanced.clear()
            await self._advanced.wait()

    @property
    def lost(self) -> int:
        """Number of acknowledged grants that are missing from the log."""
        return sum(
            (told & ~self._logged.get(request_id, 0)).bit_count()
            for request_id, told in self._told.items()
        )

    @property
    def unacknowledged(self) -> int:
        """Number of logged grants whose request appeared in no response."""
        return sum(
            logged.bit_count()
            for request_id, logged in self._logged.items()
            if request_id not in self._told
        )

    def asked(self, request_id: int) -> bool:
        """Return whether a response named this request, or the request it migrated from.

        Real agents may share the workload's agent ids, so the log cannot establish ownership.
        Responses can: a call whose response is lost is retried, and the retry returns the original
        request id.
        """
        return self._moved.get(request_id, request_id) in self._told

    def _is_ours(self, event: Event) -> bool:
        return not isinstance(event, Granted | Withdrawn) or event.agent_id in self._users

    def _log(self, events: Sequence[Event]) -> None:
        for event in events:
            if isinstance(event, Granted):
                bit = 1 << (event.allocation_id - event.request_id)
                logged = self._logged.get(event.request_id, 0)
                self.duplicated += bool(logged & bit)
                self._logged[event.request_id] = logged | bit
                if event.replaces:
                    first = self._request_of(event.replaces)
                    self._moved[event.request_id] = self._moved.get(first, first)

    def _request_of(self, allocation_id: int) -> int:
        """Return the request id of a logged grant, or 0. Requests have disjoint id ranges."""
        ids = range(allocation_id, max(0, allocation_id - COUNT_MAX), -1)
        return next((number for number in ids if number in self._logged), 0)


def event_of(message: events_pb2.Event) -> Event:
    """Convert an API event to a core event, ignoring unknown fields."""
    kind: Callable[..., Event] = TYPES[message.type]
    names = TYPES[message.type].__dataclass_fields__
    detail = json.loads(message.detail_json)
    return kind(**{name: _value(value) for name, value in detail.items() if name in names})


def _value(value: object) -> object:
    """Convert JSON arrays and objects to tuples, recursively."""
    if isinstance(value, dict):
        return vector_of(value)
    if isinstance(value, list):
        return tuple(_value(item) for item in value)
    return value


def vector_of(amounts: dict[str, int]) -> Vector:
    """Convert an API resource map to a sorted vector."""
    return tuple(sorted(amounts.items()))

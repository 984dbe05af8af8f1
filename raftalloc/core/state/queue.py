"""Pending requests and the scheduler settings. `scheduler.ordering` ranks the requests."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from raftalloc.core.model.commands import (
    CRITICAL,
    EASY,
    FAIR_SHARE,
    FAIR_TREE,
    FIFO,
    GREEDY,
    LOW,
    LOWER_PRIORITY,
    NO_RECLAIM,
    PRIORITY,
    PRIORITY_WITH_FAIR_TREE,
)
from raftalloc.core.model.events import Queued, QueueSet
from raftalloc.core.model.quantities import Vector
from raftalloc.core.state.queue_buckets import Lines

WAITING_MAX = 1 << 20
NeedsOf = Callable[[Vector], tuple[dict[int, int], dict[int, int]]]
"""Splits a demand into (node, provider) amounts by kind column."""
BY_TREE: Final = (FAIR_TREE, PRIORITY_WITH_FAIR_TREE)
"""Queue orders that use Fair Tree shares."""
OVERDUE = CRITICAL + 1
"""The highest priority class, reached by ageing and served in arrival order."""


@dataclass(slots=True)
class Waiting:
    """A queued request, of which `started` members have been granted.

    Attributes:
        level: Priority classes gained by ageing.
        next_search_ms: Time of the next victim search, if it may preempt.
        next_plan_ms: Earliest time of the next attempt to plan a start.
        slot: Slot of its queue bucket. Derived.
    """

    queued: Queued
    started: int
    queued_ms: int
    index: int
    level: int = 0
    seek_ms: int = 0
    look_ms: int = 0
    slot: int = field(default=-1, compare=False)

    @property
    def left(self) -> int:
        """The number of members still pending."""
        return self.queued.count - self.started


class Queue:
    """Pending requests by ID and by bucket. `configured` is true once settings have been set."""

    def __init__(self) -> None:
        self.requests: dict[int, Waiting] = {}
        self.lines = Lines()
        # Derived: incremented by every change to the order, except for shares and settings.
        self.version = 0
        self.settings = QueueSet()
        self.was_set = False
        self._by_type: dict[str, OrderedDict[int, int]] | None = None

    def add(
        self, waiting: Waiting, node_needs: dict[int, int], provider_needs: dict[int, int]
    ) -> bool:
        """Append a request to its bucket and return whether it is the head.

        The needs are amounts by kind column.
        """
        queued = waiting.queued
        assert queued.request_id not in self.requests, "request is already queued"
        self.requests[queued.request_id] = waiting
        line = self.lines.add(queued, node_needs, provider_needs)
        waiting.slot = line.slot
        self.version += 1
        if self._by_type is not None:
            self._note_type(waiting)
        if line.first != queued.request_id:
            return False
        self.lines.level[line.slot] = waiting.level
        return True

    def remove(self, request_id: int) -> int:
        """Remove a request. Return its bucket's new head if the head changed, otherwise 0."""
        queued = self.requests[request_id].queued
        was_first = self.is_first(queued)
        del self.requests[request_id]
        if self._by_type is not None:
            del self._by_type[queued.agent_type][request_id]
            if not self._by_type[queued.agent_type]:
                del self._by_type[queued.agent_type]
        self.version += 1
        line = self.lines.remove(queued)
        if line is None or not was_first:
            return 0
        self.lines.level[line.slot] = self.requests[line.first].level
        return line.first

    def age(self, request_id: int, level: int) -> None:
        """Set the number of priority classes that a request has gained."""
        waiting = self.requests[request_id]
        waiting.level = level
        self.version += 1
        if self.is_first(waiting.queued):
            self.lines.level[waiting.slot] = level

    def stand_anew(self, needs_of: NeedsOf, kinds: int, *, apart: bool) -> None:
        """Regroup all requests in O(pending), optionally into separate buckets per agent."""
        waiting, self.requests = list(self.requests.values()), {}
        self._by_type = None
        self.lines = Lines()
        self.lines.apart = apart
        self.lines.make_room(kinds)
        for one in waiting:
            self.add(one, *needs_of(one.queued.demand))

    def by_type(self) -> Mapping[str, OrderedDict[int, int]]:
        """Return enqueue times by agent type and request ID, in arrival order.

        The index is built on first use and maintained from then on.
        """
        if self._by_type is None:
            self._by_type = {}
            for waiting in self.requests.values():
                self._note_type(waiting)
        return self._by_type

    def _note_type(self, waiting: Waiting) -> None:
        assert self._by_type is not None, "the agent type index has not been built"
        of_type = self._by_type.setdefault(waiting.queued.agent_type, OrderedDict())
        of_type[waiting.queued.request_id] = waiting.queued_ms

    # Priority classes and ageing; see `scheduler.ordering`.

    def by_share(self) -> bool:
        """Return whether the queue order depends on fair shares."""
        return self.settings.order not in (FIFO, PRIORITY)

    def by_tree(self) -> bool:
        return self.settings.order in BY_TREE

    def base_class(self, priority: int) -> int:
        """Return a request's priority class before ageing. FIFO has a single class."""
        if self.settings.order == FIFO:
            return OVERDUE
        return CRITICAL if self.settings.order in (FAIR_SHARE, FAIR_TREE) else priority

    def ages_ms(self, waiting: Waiting) -> int:
        """Return when a request next gains a priority class, or 0 if never."""
        level, ageing_ms = waiting.level, self.settings.ageing_ms
        if not ageing_ms or self.base_class(waiting.queued.priority) + level >= OVERDUE:
            return 0
        return waiting.queued_ms + ageing_ms * (level + 1)

    def level_at(self, waiting: Waiting, now_ms: int) -> int:
        """Return the classes that a request has earned by `now_ms`, even if not yet applied."""
        most = OVERDUE - self.base_class(waiting.queued.priority)
        if not self.settings.ageing_ms:
            return waiting.level
        risen = (now_ms - waiting.queued_ms) // self.settings.ageing_ms
        return max(waiting.level, min(risen, most))

    def seeks_ms(self, waiting: Waiting) -> int:
        """Return when a bucket's head next searches for victims, or 0 if it cannot preempt."""
        may = self.settings.preemption == LOWER_PRIORITY and waiting.queued.priority > LOW
        may = may or self.settings.reclaim != NO_RECLAIM
        return waiting.seek_ms if may else 0

    def depth(self) -> int:
        """Return the number of leading buckets that backfill protects."""
        if self.settings.backfill == GREEDY:
            return 0
        return 1 if self.settings.backfill == EASY else self.settings.depth

    def is_first(self, queued: Queued) -> bool:
        """Return whether a pending request is first in its bucket."""
        return self.lines.at(self.requests[queued.request_id].slot).first == queued.request_id

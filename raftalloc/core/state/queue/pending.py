"""Pending requests and the scheduler settings. `order` states the order of the requests.

The starved head of a bucket rises to the class `OVERDUE` (see `scheduler.order.ageing`). Freed
capacity is kept for it, and for the first blocked requests, in a hold.

A hold waits for open-ended allocations, but only for `Queue.hold_ms`. If it expires, the
allocations that were already running at its start count as *long-running*. The next hold does not
wait for those, and lasts twice as long.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import (
    CRITICAL,
    EASY,
    FAIR_SHARE,
    FAIR_TREE,
    FIFO,
    GREEDY,
    LOWER_PRIORITY,
    NO_RECLAIM,
    PRIORITY,
    PRIORITY_WITH_FAIR_TREE,
)
from raftalloc.core.model.events import Queued, QueueSet
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling.grades import GRADE_MIN, preemptor_grade
from raftalloc.core.state.queue.agent_turns import AgentLines, AgentTurn, AgentTurns, WaitingAgent
from raftalloc.core.state.queue.buckets import QueueBucket, QueueBuckets
from raftalloc.core.state.queue.columns import QueueColumns
from raftalloc.core.state.queue.overdue_use import OverdueUse
from raftalloc.core.state.queue.search_budget import SearchBudget
from raftalloc.core.state.queue.team_services import TeamServices

PENDING_MAX = 1 << 20
SplitDemand = Callable[[Vector], tuple[dict[int, int], dict[int, int]]]
"""Splits a demand into (node, provider) amounts by kind column."""
FAIR_TREE_ORDERS: Final = (FAIR_TREE, PRIORITY_WITH_FAIR_TREE)
"""Queue orders that use Fair Tree shares."""
OVERDUE = CRITICAL + 1
"""The highest priority class, reached by ageing and served in arrival order."""
HOLD_INTERVALS = 4
"""Length of a request's first hold, in ageing intervals."""
NOT_OVERDUE_YET = -1
"""The `long_running_ms` of a request for which no hold has been attempted."""


@dataclass(slots=True)
class PendingRequest:
    """A queued request, of which `started` members have been granted.

    Attributes:
        index: The log index at which it was queued.
        level: Priority classes gained by ageing.
        next_search_ms: Time of the next victim search, if it may preempt.
        next_plan_ms: Earliest time of the next attempt to plan a start.
        long_running_ms: A timestamp. Its holds do not wait for open-ended allocations granted before
            it. The first attempt to plan a hold copies it from `Queue.long_running_ms`.
        expired_holds: Number of its holds that expired. Each doubles the length of the next.
        expires_ms: When its lease expires, or 0 if it needs no renewal while it waits.
        slot: Slot of its queue bucket. Derived.
        agent: Its agent, if the queue order makes agents take turns. Derived.
    """

    queued: Queued
    started: int
    queued_ms: int
    index: int
    level: int = 0
    next_search_ms: int = 0
    next_plan_ms: int = 0
    long_running_ms: int = NOT_OVERDUE_YET
    expired_holds: int = 0
    expires_ms: int = 0
    slot: int = field(default=-1, compare=False)
    agent: WaitingAgent | None = field(default=None, compare=False)

    @property
    def agent_number(self) -> int:
        """The column of its turn in `AgentTurns.table`."""
        return self.agent.number if self.agent else 0

    @property
    def remaining(self) -> int:
        """The number of members still pending."""
        return self.queued.count - self.started

    @property
    def withdraw_ms(self) -> int:
        """When it leaves the queue ungranted: at its deadline, or earlier if its lease expires."""
        return min(self.queued.deadline_ms, self.expires_ms or self.queued.deadline_ms)


class Queue:
    """Pending requests, and the derived views of them that the scheduler reads.

    Attributes:
        requests: The requests by ID, in arrival order.
        buckets: The groups of equivalent requests.
        columns: The sort keys of every request, as arrays.
        configured: Whether `settings` have ever been set. If so, a server's initial ones are ignored.
        principal_counts: The number of requests of each principal, for its pending limit. Derived.
        exclusive_counts: The number of exclusive requests by (principal, agent ID). An agent that
            has one counts as busy. Derived.
    """

    def __init__(self) -> None:
        self.requests: dict[int, PendingRequest] = {}
        self.principal_counts: Counter[str] = Counter()
        self.exclusive_counts: Counter[tuple[str, str]] = Counter()
        self.buckets = QueueBuckets()
        self.columns = QueueColumns()
        self.turns = AgentTurns()
        self.team_services = TeamServices()
        # Derived: incremented by every change to the order, except for shares and settings.
        self.version = 0
        self.settings = QueueSet()
        self.configured = False
        # Open-ended allocations granted before this time have outlasted some request's hold.
        self.long_running_ms = 0
        self.search_budget = SearchBudget()
        self.overdue_use = OverdueUse()
        self._by_type: dict[str, OrderedDict[int, int]] | None = None

    def add(
        self, pending: PendingRequest, node_needs: dict[int, int], provider_needs: dict[int, int]
    ) -> bool:
        """Append a request to its bucket and return whether it is the head.

        The needs are amounts by kind column.
        """
        queued = pending.queued
        assert queued.request_id not in self.requests, "request is already queued"
        self.requests[queued.request_id] = pending
        self.principal_counts[queued.principal] += 1
        if queued.terms.exclusive:
            self.exclusive_counts[queued.principal, queued.agent_id] += 1
        bucket = self.buckets.add(queued, node_needs, provider_needs)
        pending.slot = bucket.slot
        self._index_order(pending)
        self.version += 1
        if self._by_type is not None:
            self._index_by_type(pending)
        self._join_line(bucket, pending)
        if bucket.head != queued.request_id:
            return False
        self._index_head(pending)
        return True

    def remove(self, request_id: int) -> int:
        """Remove a request. Return its bucket's new head if the head changed, otherwise 0."""
        pending = self.requests[request_id]
        queued = pending.queued
        was_head = self.is_head(queued)
        del self.requests[request_id]
        self.principal_counts[queued.principal] -= 1
        if not self.principal_counts[queued.principal]:
            del self.principal_counts[queued.principal]
        if queued.terms.exclusive:
            agent_key = queued.principal, queued.agent_id
            self.exclusive_counts[agent_key] -= 1
            if not self.exclusive_counts[agent_key]:
                del self.exclusive_counts[agent_key]
        self.columns.remove(request_id)
        if self._by_type is not None and not queued.reservation_id:
            del self._by_type[queued.agent_type][request_id]
            if not self._by_type[queued.agent_type]:
                del self._by_type[queued.agent_type]
        self.version += 1
        self._leave_line(pending)
        bucket = self.buckets.remove(queued)
        if bucket is None or not (self._choose_head(bucket) or was_head):
            return 0
        self._index_head(self.requests[bucket.head])
        return bucket.head

    def regroup(
        self, queued: Queued, node_needs: dict[int, int], provider_needs: dict[int, int]
    ) -> list[int]:
        """Replace a request with one of another bucket. Return the heads of both buckets."""
        pending = self.requests[queued.request_id]
        self._leave_line(pending)
        old_bucket = self.buckets.remove(pending.queued)
        self.buckets.update_shortest(pending.slot)
        new_bucket = self.buckets.insert(queued, node_needs, provider_needs)
        pending.queued = queued
        pending.slot = new_bucket.slot
        self._index_order(pending)
        self.version += 1
        if old_bucket is not None:
            self._choose_head(old_bucket)
        if pending.agent:
            self._build_lines(new_bucket)
        head_ids = [bucket.head for bucket in (old_bucket, new_bucket) if bucket is not None]
        for head_id in head_ids:
            self._index_head(self.requests[head_id])
        return head_ids

    def set_turn(self, agent: WaitingAgent, turn: AgentTurn) -> list[int]:
        """Change an agent's turn. Return the requests that this makes the heads of their buckets."""
        self.turns.set_turn(agent, turn)
        if len(self.turns.waiting) > 1:
            self.version += 1
        heads = []
        for slot in work.counted(agent.slots, 3):
            bucket = self.buckets.at(slot)
            assert bucket.lines is not None, "the agent has no line in this bucket"
            bucket.lines.update(agent)
            if self._choose_head(bucket):
                heads.append(bucket.head)
        return heads

    def _join_line(self, bucket: QueueBucket, pending: PendingRequest) -> None:
        """Put a bucket's newest request in its agent's line, if the bucket has had another agent."""
        if bucket.lines is None:
            if self.requests[bucket.oldest].agent is not pending.agent:
                self._build_lines(bucket)
        elif pending.agent:
            bucket.lines.add(pending.agent, pending.queued.request_id)
            pending.agent.slots[bucket.slot] = None
            self._choose_head(bucket)

    def _build_lines(self, bucket: QueueBucket) -> None:
        bucket.lines = AgentLines()
        for request_id in work.counted(bucket.requests, 1):
            if agent := self.requests[request_id].agent:
                bucket.lines.add(agent, request_id)
                agent.slots[bucket.slot] = None
        self._choose_head(bucket)

    def _leave_line(self, pending: PendingRequest) -> None:
        if pending.agent and (lines := self.buckets.at(pending.slot).lines):
            lines.remove(pending.agent, pending.queued.request_id)
            if pending.agent.number not in lines.by_agent:
                del pending.agent.slots[pending.slot]

    def _choose_head(self, bucket: QueueBucket) -> bool:
        """Give a bucket's turn to its overdue request or its first agent. Return whether the head changed."""
        if bucket.lines is None:
            return False
        oldest = bucket.oldest
        head = oldest if self.requests[oldest].level else bucket.lines.first()
        if head == bucket.first_in_turn:
            return False
        bucket.first_in_turn = head
        self.buckets.candidate[bucket.slot] = head
        self._index_head(self.requests[head])
        return True

    def leased(self) -> list[PendingRequest]:
        """Return the requests that must be renewed while they wait."""
        return [
            pending for pending in work.counted(self.requests.values(), 1) if pending.expires_ms
        ]

    def age(self, request_id: int, level: int) -> None:
        """Set the number of priority classes that a request has gained."""
        pending = self.requests[request_id]
        pending.level = level
        self._index_order(pending)
        self.version += 1
        self._choose_head(self.buckets.at(pending.slot))
        if self.is_head(pending.queued):
            self._index_head(pending)

    def defer_planning(self, pending: PendingRequest, until_ms: int) -> None:
        """Set the earliest time of the next attempt to plan a request's start."""
        pending.next_plan_ms = until_ms
        if self.is_head(pending.queued):
            self._index_head(pending)

    def mark_long_running(self, before_ms: int, first_id: int) -> None:
        """Stop requests from `first_id` on from waiting for allocations granted before a time.

        `first_id` is the request whose hold expired or was abandoned. Older overdue requests keep
        their own cutoff, or a stream of later ones could starve them. Requests that are not yet
        overdue will take the queue's.
        """
        self.long_running_ms = max(self.long_running_ms, before_ms)
        for request_id, pending in work.counted(self.requests.items(), 1):
            if request_id >= first_id and pending.long_running_ms != NOT_OVERDUE_YET:
                pending.long_running_ms = max(pending.long_running_ms, before_ms)

    def _index_order(self, pending: PendingRequest) -> None:
        """Write a request's sort keys to `columns`, replacing any that it had."""
        self.columns.put(
            pending.queued, pending.slot, pending.queued_ms, pending.level, pending.agent_number
        )

    def _index_head(self, head: PendingRequest) -> None:
        """Copy the fields of a bucket's head into the bucket arrays."""
        buckets = self.buckets
        slot = head.slot
        buckets.head[slot] = head.queued.request_id
        buckets.level[slot] = head.level
        # Arrival alone orders the overdue requests.
        buckets.agent[slot] = 0 if head.level else head.agent_number
        buckets.queued_ms[slot] = head.queued_ms
        buckets.next_plan_ms[slot] = head.next_plan_ms
        buckets.duration_ms[slot] = head.queued.duration_ms

    def rebuild_buckets(
        self, split_demand: SplitDemand, kinds: int, *, per_agent: bool, per_workflow: bool
    ) -> None:
        """Regroup all requests in O(pending), optionally into separate buckets per agent or workflow."""
        all_pending = list(self.requests.values())
        self.requests = {}
        self._by_type = None
        self.principal_counts.clear()
        self.exclusive_counts.clear()
        for agent in work.counted(self.turns.waiting.values(), 1):
            agent.slots.clear()
        self.buckets = QueueBuckets()
        self.buckets.per_agent = per_agent
        self.buckets.per_workflow = per_workflow
        self.buckets.ensure_kinds(kinds)
        for request in work.counted(all_pending):
            self.add(request, *split_demand(request.queued.demand))

    def by_type(self) -> Mapping[str, OrderedDict[int, int]]:
        """Return enqueue times by agent type and request ID, in arrival order.

        `quota.adjustment` reads this to see which agent types are waiting. The index is built on
        first use and maintained from then on.
        """
        if self._by_type is None:
            self._by_type = {}
            for pending in self.requests.values():
                self._index_by_type(pending)
        return self._by_type

    def _index_by_type(self, pending: PendingRequest) -> None:
        assert self._by_type is not None, "the agent type index has not been built"
        if pending.queued.reservation_id:
            return  # It waits for its reservation, so a larger quota would not help it.
        enqueue_times = self._by_type.setdefault(pending.queued.agent_type, OrderedDict())
        enqueue_times[pending.queued.request_id] = pending.queued_ms

    # Priority classes and ageing; see `scheduler.order.classes`.

    def uses_shares(self) -> bool:
        """Return whether the queue order depends on fair shares."""
        return self.settings.order not in (FIFO, PRIORITY)

    def uses_priorities(self) -> bool:
        return self.settings.order not in (FIFO, FAIR_SHARE, FAIR_TREE)

    def has_subpriorities(self) -> bool:
        """Return whether subpriorities affect the order of the pending requests."""
        return bool(np.count_nonzero(self.buckets.subpriority)) and self.uses_priorities()

    def allows_victims(self) -> bool:
        """Return whether requests may end other work, by preemption or by reclaim."""
        return self.settings.preemption == LOWER_PRIORITY or self.settings.reclaim != NO_RECLAIM

    def uses_fair_tree(self) -> bool:
        return self.settings.order in FAIR_TREE_ORDERS

    def base_class(self, priority: int) -> int:
        """Return a request's priority class before ageing.

        Orders that ignore priority put all requests in one class. Under FIFO that is `OVERDUE`, which
        is served in arrival order. Under fair sharing it is `CRITICAL`, one below, so that a request
        becomes overdue after one ageing interval.
        """
        if self.settings.order == FIFO:
            return OVERDUE
        return CRITICAL if self.settings.order in (FAIR_SHARE, FAIR_TREE) else priority

    def ageing_due_ms(self, pending: PendingRequest) -> int:
        """Return when a request next gains a class, or 0 if never. Unused with `bounded_ageing`."""
        level = pending.level
        ageing_ms = self.settings.ageing_ms
        if not ageing_ms or self.base_class(pending.queued.priority) + level >= OVERDUE:
            return 0
        return pending.queued_ms + ageing_ms * (level + 1)

    def level_at(self, pending: PendingRequest, now_ms: int) -> int:
        """Return the classes earned by `now_ms`, even if not yet applied. Unused with `bounded_ageing`."""
        max_level = OVERDUE - self.base_class(pending.queued.priority)
        if not self.settings.ageing_ms:
            return pending.level
        earned = (now_ms - pending.queued_ms) // self.settings.ageing_ms
        return max(pending.level, min(earned, max_level))

    def interval_ms(self) -> int:
        """Return the ageing interval, or the default one if ageing is off."""
        return self.settings.ageing_ms or QueueSet().ageing_ms

    def hold_ms(self, pending: PendingRequest) -> int:
        """Return how long a request's next hold waits for open-ended allocations."""
        return (HOLD_INTERVALS * self.interval_ms()) << pending.expired_holds

    def search_due_ms(self, pending: PendingRequest) -> int:
        """Return when a bucket's head next searches for victims, or 0 if it cannot preempt."""
        # A grade combines priority and subpriority. Nothing ranks below `GRADE_MIN`.
        may_preempt = (
            self.settings.preemption == LOWER_PRIORITY
            and preemptor_grade(pending.queued) > GRADE_MIN
        )
        # Reclaim takes back quota that others have borrowed.
        may_reclaim = self.settings.reclaim != NO_RECLAIM
        needs_only_reservation = pending.queued.reservation_id and not pending.queued.needs_fleet
        if needs_only_reservation or not (may_preempt or may_reclaim):
            return 0
        return pending.next_search_ms

    def backfill_depth(self) -> int:
        """Return how many buckets at the front of the queue backfill must not delay."""
        if self.settings.backfill == GREEDY:
            return 0
        return 1 if self.settings.backfill == EASY else self.settings.depth

    def is_head(self, queued: Queued) -> bool:
        """Return whether a pending request is first in its bucket."""
        return self.buckets.at(self.requests[queued.request_id].slot).head == queued.request_id

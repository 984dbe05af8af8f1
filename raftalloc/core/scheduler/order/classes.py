"""Compute a request's class, which comes first in the queue order, and tell whether it is overdue.

Only a bucket's head gets `Aged` events. Without the rule `bounded_ageing`, every request rises one class
per `ageing_ms` waited, and the requests behind a head are scheduled at its level.
"""

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.commands import CRITICAL, NO_BACKFILL
from raftalloc.core.model.events import Queued
from raftalloc.core.state.queue.pending import OVERDUE, PendingRequest
from raftalloc.core.state.root import State


def priority_class(state: State, priority: int, pending: PendingRequest | None) -> int:
    """Return the class for a priority, including ageing if the request is pending."""
    level = state.queue.buckets.level.item(pending.slot) if pending is not None else 0
    if level and pending and state.rules.bounded_ageing and not state.queue.is_head(pending.queued):
        level = 0
    return min(state.queue.base_class(priority) + level, OVERDUE)


def slot_classes(state: State, request_ids: Column | None = None) -> Column:
    """Return the class of each slot's head, or of `request_ids`. That of an empty slot is arbitrary."""
    buckets = state.queue.buckets
    levels = buckets.level
    if request_ids is not None and state.rules.bounded_ageing and np.count_nonzero(levels):
        # Only a bucket's head is overdue. The requests behind it keep their own priority class.
        levels = levels * (request_ids == buckets.head)
    return aged_classes(state, buckets.priority, levels)


def aged_classes(state: State, priorities: Column, levels: Column) -> Column:
    """Return the classes of requests that have gained `levels` by ageing."""
    if state.queue.uses_priorities() and not np.count_nonzero(levels):
        return priorities.copy()
    base = priorities if state.queue.uses_priorities() else state.queue.base_class(CRITICAL)
    return np.minimum(base + levels, OVERDUE)


def is_overdue(state: State, pending: PendingRequest) -> bool:
    """Return whether a request is protected from starvation. That needs the rule `overdue_holds`.

    FIFO puts every request in the overdue class, so it must also have waited one interval.
    """
    return (
        state.rules.overdue_holds
        and 0 < state.queue.settings.ageing_ms <= state.now_ms - pending.queued_ms
        and priority_class(state, pending.queued.priority, pending) == OVERDUE
    )


def may_hold(state: State, pending: PendingRequest) -> bool:
    """Return whether a request's plan may wait for any allocations that have no end time."""
    return state.queue.settings.backfill == NO_BACKFILL or is_overdue(state, pending)


def outranks_wait(state: State, queued: Queued, priority: int) -> bool:
    """Return whether a request goes before a waiting migration or reservation of this priority.

    Ageing counts only at equal priority, where an overdue request goes first.
    """
    pending = state.queue.requests.get(queued.request_id)
    if pending is not None and queued.priority == priority:
        return is_overdue(state, pending)
    return queued.priority > priority

"""Run preemption for a pending request: quota reclaim first, then priority."""

from __future__ import annotations

from collections.abc import Iterator

from raftalloc.core.model.commands import LOW, LOWER_PRIORITY, NO_RECLAIM
from raftalloc.core.model.events import Event, Queued, Sought
from raftalloc.core.preemption import priority, reclaim
from raftalloc.core.preemption.priority import Plan, preempting
from raftalloc.core.scheduler.backfill import promise_event
from raftalloc.core.state.planned_starts import PROMISES_MAX
from raftalloc.core.state.queue import Waiting
from raftalloc.core.state.root import State

SEEK_EVERY_MS = 15_000
"""Delay between victim searches for the head of a bucket."""


def seek(state: State, waiting: Waiting) -> Iterator[Event]:
    """Notify any victims found, hold their capacity, and schedule the next search."""
    queued, settings = waiting.queued, state.queue.settings
    deadline_ms = state.now_ms + settings.grace_ms
    plan = None
    if deadline_ms < queued.deadline_ms and len(state.promises.by_id) < PROMISES_MAX:
        plan = _find(state, queued)
    if plan is None:
        yield Sought(queued.request_id, state.now_ms + SEEK_EVERY_MS)
        return
    for row in sorted(plan.victims, key=lambda each: state.leases.get(each, "id")):
        quota = plan.quotas.get(row, "")
        yield preempting(state, row, queued.request_id, deadline_ms, quota)
    end_ms = deadline_ms + queued.duration_ms if queued.duration_ms else 0
    yield promise_event(state, plan.option, plan.placements, deadline_ms, end_ms, held=True)
    yield Sought(queued.request_id, deadline_ms + SEEK_EVERY_MS)


def _find(state: State, queued: Queued) -> Plan | None:
    plan, settings = None, state.queue.settings
    if settings.reclaim != NO_RECLAIM:
        plan = reclaim.find(state, queued)
    if plan is None and settings.preemption == LOWER_PRIORITY and queued.priority > LOW:
        plan = priority.find(state, queued)
    return plan

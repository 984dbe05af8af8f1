"""Let work finish a duration that a burst made possible (the rule `honoured_bursts`).

Adding up a quota's allocations in the order of their grants shows which of them burst: those that take
the sum above a limit. Their durations are *honoured*. So are the durations of equal and higher priorities,
which would otherwise be cut in their place. Nothing above the burst's ceiling is honoured.

`over_quota` preempts honoured work only if that lets a pending request of another quota start.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.events import Queued
from raftalloc.core.preemption.planner import plan_with_victims
from raftalloc.core.quota import burst
from raftalloc.core.quota.model_usage import charged_parts
from raftalloc.core.scheduler.capacity_waits.replacements import load_saved_request
from raftalloc.core.state.root import State

WAITERS_MAX: Final = 256
"""Maximum queue buckets whose need is checked, by descending priority and then by age."""


def honoured_rows(state: State, quota_row: int, subtree_rows: list[int]) -> dict[int, None]:
    """Select the honoured allocations among all those of a quota's subtree."""
    get = state.allocations.get
    quotas = state.quotas
    limits = quotas.effective_limits(quota_row)
    charges = {
        row: [(kind, amount) for kind, amount in charged_parts(state, row) if kind in limits]
        for row in work.counted(subtree_rows, 10)
        if not (state.is_uncharged(row) or get(row, "reservation_id"))
    }
    # Reservations cannot burst, so the sum starts with them.
    usage = Counter({kind: quotas.charged(quota_row, kind) for kind in limits})
    for parts in work.counted(charges.values(), 2):
        usage.subtract(dict(parts))
    within_limits = []
    bursting = []
    for row in work.counted(sorted(charges, key=lambda row: get(row, "token")), 10):
        usage.update(dict(charges[row]))
        exceeded = [kind for kind, _ in charges[row] if usage[kind] > limits[kind]]
        priority = get(row, "priority")
        if not exceeded:
            within_limits.append(row)
        elif all(
            usage[kind] <= burst.max_limit(state, priority, quota_row, kind) for kind in exceeded
        ):
            bursting.append(row)
    if not bursting:
        return {}
    top_priority = max(get(row, "priority") for row in bursting)
    peers = [row for row in within_limits if get(row, "priority") >= top_priority]
    return {row: None for row in work.counted(bursting + peers, 2) if _has_duration(state, row)}


def _has_duration(state: State, row: int) -> bool:
    if state.allocations.get(row, "end_imposed"):
        return load_saved_request(state, row).end_ms > 0
    return state.allocations.get(row, "ends_ms") > 0


def needed_by_others(state: State, quota_row: int, rows: list[int], at_ms: int) -> list[int]:
    """Return those of the allocations whose end at `at_ms` would start a request of another quota."""
    for queued in _other_waiters(state, quota_row) if rows else ():
        plan = plan_with_victims(state, queued, rows, at_ms) if queued.deadline_ms > at_ms else None
        if plan and plan.victims:
            return list(plan.victims)
    return []


def _other_waiters(state: State, quota_row: int) -> Iterator[Queued]:
    """Yield the bucket heads outside a quota's subtree that have no claim."""
    quotas = state.quotas
    buckets = state.queue.buckets
    slots = np.flatnonzero(buckets.plannable_slots())
    slots = slots[np.lexsort((buckets.head[slots], -buckets.priority[slots]))]
    heads = (
        state.queue.requests[request_id].queued
        for request_id in work.counted(buckets.head[slots].tolist(), 2)
        if request_id not in state.planned_starts.claims
    )
    others = (
        each
        for each in heads
        if not quotas.in_subtree(quotas.charged_row(each.agent_type), quota_row)
    )
    return islice(others, WAITERS_MAX)

"""Check the caches that spare a request the cost of an unrelated queue, against fresh results."""

from collections.abc import Iterator
from copy import copy
from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.fairshare import contested
from raftalloc.core.scheduler.backfill.shapes import QueueShapes, Shape
from raftalloc.core.scheduler.screening.options import Options
from raftalloc.core.scheduler.screening.quotas import QuotaScreen
from raftalloc.core.scheduler.screening.wakeups import Blockers
from raftalloc.core.state.quotas.shares import ShareCache
from raftalloc.core.state.root import State


def check_queue_caches(state: State) -> Iterator[str]:
    yield from _check_shapes(state)
    yield from _check_blockers(state)
    yield from _check_agent_limits(state)
    yield from _check_sole_users(state)


def _check_shapes(state: State) -> Iterator[str]:
    kept = state.caches.shapes
    if isinstance(kept, QueueShapes) and kept.is_current(state):
        fresh = QueueShapes(state)
        descriptions = [
            [_describe(state, shape) for shape in each.shapes] for each in (kept, fresh)
        ]
        if descriptions[0] != descriptions[1] or kept.is_exact != fresh.is_exact:
            yield "the shapes of the queue are stale"


def _describe(state: State, shape: Shape) -> tuple[object, ...]:
    demand = shape.demand
    suppliers = demand and (demand.supplied_parts, demand.constraints_and_pool, demand.admitted)
    return shape.slots.tolist(), suppliers, shape.largest, shape.quota_rows(state)


def _check_blockers(state: State) -> Iterator[str]:
    kept = state.caches.blockers
    if isinstance(kept, Blockers) and kept.describes(state.queue.buckets):
        fresh = Blockers(state.queue.buckets)
        summaries = [
            (each.counts, each.quota_rows, each.least_needs, each.least_provider_needs)
            for each in (kept, fresh)
        ]
        if summaries[0] != summaries[1]:
            yield "the summary of the queue's blockers is stale"


def _check_agent_limits(state: State) -> Iterator[str]:
    buckets = state.queue.buckets
    if state.freed.everything:
        return
    versions = state.quotas.agent_usage.versions[buckets.agent_cell]
    (slots,) = (buckets.agent_version == versions).nonzero()
    for row in work.counted(np.unique(buckets.quota_row[slots]).tolist()):
        options = Options(state, slots[buckets.quota_row[slots] == row])
        screen = QuotaScreen(state, options, row, looks_ahead=False)
        screen.select_blocked()
        if not screen.by_agent_limit.all():
            yield f"a request is no longer at its per-agent limit of quota {state.quotas.names[row]}"


def _check_sole_users(state: State) -> Iterator[str]:
    kept = state.caches.shares
    if state.rules.contested_shares and not kept.is_contest_stale:
        restored = copy(state)
        restored.caches = replace(state.caches, shares=ShareCache())
        if kept.sole_users != contested.sole_users(restored):
            yield "the sole users of the kinds are stale"

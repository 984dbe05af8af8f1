"""Choose the requests to protect from a grant without the rule `backfill_lanes`.

They are the heads of the first `depth` blocked buckets of the whole queue, whatever those wait for.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

import numpy as np

from raftalloc.core import work
from raftalloc.core.fairshare.drf import ranking_quota
from raftalloc.core.model.commands import LOW, NO_BACKFILL
from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.backfill import heads
from raftalloc.core.scheduler.backfill.heads import (
    awaits_release,
    can_plan,
    is_throttled,
    may_search,
    nearest_blocking_quotas,
    needs_plan,
    quota_allows,
)
from raftalloc.core.scheduler.order import pairs, ranking, rules7
from raftalloc.core.scheduler.order.classes import is_overdue
from raftalloc.core.scheduler.reservations.draws.fleet_parts import (
    may_draw_in_part,
)
from raftalloc.core.state.queue.buckets import QUOTA
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State


class QueueScan:
    """The pending requests that a grant in the turn of one request overtakes."""

    def __init__(self, state: State, turn_owner: Queued) -> None:
        self._state = state
        self._turn_owner = turn_owner

    def can_delay(self, _request_id: int, /) -> bool:
        return True

    def unplanned(self, new_starts: Sequence[PlannedStart]) -> Iterator[Queued]:
        return _unplanned_ahead(self._state, self._turn_owner, new_starts)


def _unplanned_ahead(
    state: State, queued: Queued, new_starts: Sequence[PlannedStart]
) -> Iterator[Queued]:
    """Yield the heads within the backfill depth that are due for a search, unless overdue."""
    depth = state.queue.backfill_depth()
    if not depth or not can_plan(state):
        return
    key = _order_key(state)
    # Skip the scan while the record of `_cache_all_planned` is valid.
    if state.caches.backfill_key == key and (
        state.caches.shares.watched or not _shares_matter(state)
    ):
        return
    lowest_priority = state.queue.search_budget.lowest_priority(state.now_ms)
    if lowest_priority > LOW and not _has_unplanned_head(state, lowest_priority):
        return
    for head in _blocked_ahead(state, queued, depth):
        if head.priority >= lowest_priority and may_search(state, head, new_starts, queued):
            yield head
    leaves_queue = queued.count == 1 and queued.request_id in state.queue.requests
    if new_starts or leaves_queue:
        return  # The plans or the queue are about to change, which would outdate a cached result.
    # With backfill off, any release can outdate a hold, so the result cannot be cached.
    if state.queue.settings.backfill != NO_BACKFILL and _all_heads_planned(state, depth):
        _cache_all_planned(state, key)


def _blocked_ahead(state: State, queued: Queued, depth: int) -> Iterator[Queued]:
    """Yield the first `depth` bucket heads ahead of `queued` that have a plan or lack capacity.

    With the rule `planned_quota`, also yield up to `depth` *quota rivals* on the way: heads that are
    blocked by a quota on the path of `queued`. Heads without a plan are skipped if they are throttled, or
    overdue, since `overdue.unplanned` selects those.
    """
    buckets = state.queue.buckets
    requests = state.queue.requests
    quotas = state.quotas
    protected_count = 0
    rank = pairs.QueueRank(state, queued)
    if queued.request_id not in requests and rank.has_best_class():
        return
    quota_rivals_left = depth if state.rules.planned_quota else 0
    quota_path = list(quotas.chain(quotas.charged_row(queued.agent_type)))
    for slot in islice(rules7.slots_in_order(state), heads.BUCKET_SCAN_MAX):
        work.spend(20)
        head = requests[buckets.at(slot).head]
        if head.queued.request_id == queued.request_id or not rank.is_behind(head):
            return
        if head.queued.request_id not in state.planned_starts.by_id:
            if _has_quota_blocker(state, slot, head.queued):
                # The recorded blocker still holds, so a head that is no rival needs no quota check.
                is_rival = quota_rivals_left and buckets.quota_row.item(slot) in quota_path
                if not is_rival:
                    continue
            if is_overdue(state, head) or is_throttled(state, head.queued):
                continue
            if not quota_allows(state, head.queued):
                if quota_rivals_left and any(
                    row in quota_path for row in nearest_blocking_quotas(state, head.queued)
                ):
                    quota_rivals_left -= 1
                    yield head.queued
                continue
        yield head.queued
        protected_count += 1
        if protected_count == depth:
            return


def _has_quota_blocker(state: State, slot: int, head: Queued) -> bool:
    """Return whether a bucket's cached quota blocker still holds. It says nothing about a shared draw."""
    buckets = state.queue.buckets
    if buckets.status[slot] != QUOTA or may_draw_in_part(state, head):
        return False
    return not (state.freed.everything or buckets.quota_row.item(slot) in state.freed.quotas)


def _has_unplanned_head(state: State, lowest_priority: int) -> bool:
    """Return whether a bucket of at least this priority has a head that is due for a search."""
    queue = state.queue
    head_ids = queue.buckets.head[queue.buckets.priority >= lowest_priority].tolist()
    return any(needs_plan(state, head) for head in work.counted(head_ids, 2))


def _cache_all_planned(state: State, key: tuple[object, ...]) -> None:
    """Record that no scan is needed until the plans or the order change.

    The key does not cover shares. For those, `watched` lists the pending requests' quotas, and a change
    to the usage of any of them empties it.
    """
    state.caches.backfill_key = key
    agent_types = state.queue.buckets.agent_types(state.queue.buckets.plannable_slots())
    state.caches.shares.watched = {
        ranking_quota(state, agent_type): None for agent_type in work.counted(agent_types, 3)
    }


def _all_heads_planned(state: State, depth: int) -> bool:
    """Return whether every protected bucket head already has a planned start."""
    protected_count = min(depth, int(np.count_nonzero(state.queue.buckets.plannable_slots())))
    if len(state.planned_starts.by_id) < protected_count:
        return False
    head_ids = (state.queue.buckets.at(slot).head for slot in rules7.slots_in_order(state))
    plans = map(state.planned_starts.by_id.get, islice(head_ids, depth))
    return all(plan is not None and not awaits_release(state, plan) for plan in plans)


def _shares_matter(state: State) -> bool:
    """Return whether a change in usage can reorder the queue."""
    return state.queue.uses_shares() and not ranking.has_one_rank(state)


def _order_key(state: State) -> tuple[object, ...]:
    """Return a cache key for the plans and the order. `ShareCache.watched` covers the shares."""
    queue = state.queue
    return (
        queue.version,
        queue.buckets.candidate_version,
        state.planned_starts.version,
        queue.settings,
    )

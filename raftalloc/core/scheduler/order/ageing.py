"""Make starved requests overdue, within a small share of the fleet.

Invariant: a backlog earns no rank. A bucket's oldest request is starved only if

- it has waited one ageing interval for each priority from its own to `CRITICAL`;
- it is passed over (see `overtaking`), and nothing ahead in its line is running that started
  while it waited and within `PROGRESS_INTERVALS`; and
- a start could be planned for it, so that the rank is of use.

A review makes the oldest starved requests overdue, one per line, while the overdue requests and their
allocations add up to less than `SHARE_MAX` of each requested kind. One request may be larger than that,
so their use is also metered over time (`state.queue.overdue_use`). The rank lasts for one start, or
until no start can be planned.

A request that waits behind work within nominal is considered only once in `PROGRESS_INTERVALS`. It still
starts eventually, but borrowers do not take a steady part of the owners' nominal.

Reviews need no timer. Rank matters only when something is decided, so each period's first entry has one.

This needs the rule `bounded_ageing`. Without it, timers raise every bucket's head (`Queue.level_at`).
"""

from collections import Counter
from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare import nominal
from raftalloc.core.model.commands import FIFO, LOW
from raftalloc.core.model.events import Aged
from raftalloc.core.model.quantities import Vector
from raftalloc.core.scheduler.backfill.forecast import ReleaseForecast
from raftalloc.core.scheduler.backfill.start_search import is_plannable_if_overdue
from raftalloc.core.scheduler.order import overtaking
from raftalloc.core.scheduler.order.classes import slot_classes
from raftalloc.core.state.queue.overdue_use import METERED_INTERVALS, SHARE_MAX, WHOLE
from raftalloc.core.state.queue.pending import OVERDUE, PendingRequest
from raftalloc.core.state.root import State

OVERDUE_LEVEL = OVERDUE - LOW
"""The level that makes a request of any priority overdue, under any order."""
REVIEWS_PER_INTERVAL = 12
OVERDUE_MAX = 32
"""Maximum overdue requests and metered runs together."""
EXCESS_INTERVALS_MAX = 2
"""The excess that a kind may have, in ageing intervals of the whole fleet."""
PROGRESS_INTERVALS = 4
"""Ageing intervals for which a running allocation shows that its line moves. A service may never end."""
SCAN_MAX = 16
"""A review examines this many of the oldest heads, and as many others in rotation."""


def review(state: State) -> Iterator[Aged]:
    """Take and give the overdue rank, if this entry is the first of a review period."""
    queue = state.queue
    period_ms = max(queue.settings.ageing_ms // REVIEWS_PER_INTERVAL, 1)
    period = state.now_ms // period_ms
    if period == state.freed.previous_entry_ms // period_ms:
        return
    is_enabled = queue.settings.ageing_ms > 0 and queue.settings.order != FIFO
    # `Aged` changes nothing that the forecast reads.
    forecast = ReleaseForecast(state)
    for pending in _overdue_requests(state):
        has_plan = pending.queued.request_id in state.planned_starts.by_id
        if not (is_enabled and (has_plan or _is_plannable(forecast, pending))):
            yield Aged(pending.queued.request_id, 0)
    if not is_enabled:
        return
    for pending in _candidates(state, period):
        if (
            _has_room(state, pending)
            and overtaking.is_passed_over(state, pending)
            and _is_plannable(forecast, pending)
        ):
            yield Aged(pending.queued.request_id, OVERDUE_LEVEL)


def fleet_shares(state: State, amounts: Vector) -> Counter[str]:
    """Convert amounts to millionths of the fleet, leaving out the kinds that it lacks."""
    shares: Counter[str] = Counter()
    for kind, amount in amounts:
        column = state.kinds.column(kind)
        if column >= 0 and (total := state.fleet.totals[column]):
            shares[kind] = min(WHOLE * amount // total, WHOLE)
    return shares


def _overdue_requests(state: State) -> list[PendingRequest]:
    fields = state.queue.columns.fields()
    work.spend(len(fields.level) // 200)
    request_ids = sorted(fields.request_id[fields.level > 0].tolist())
    return [state.queue.requests[request_id] for request_id in request_ids]


def _is_plannable(forecast: ReleaseForecast, pending: PendingRequest) -> bool:
    # The rank also orders the draws of a reservation, which need no plan.
    return pending.queued.reservation_id > 0 or is_plannable_if_overdue(forecast, pending)


def _candidates(state: State, period: int) -> Iterator[PendingRequest]:
    """Yield some heads that have waited long enough in a line that stands still, oldest first."""
    queue = state.queue
    buckets = queue.buckets
    ageing_ms = queue.settings.ageing_ms
    work.spend(20 + len(buckets.status) // 50)
    # An overdue head needs 0 more intervals.
    intervals = OVERDUE - slot_classes(state)
    oldest, queued_ms = buckets.head.copy(), buckets.queued_ms.copy()
    for bucket in work.counted(buckets.by_key.values() if len(queue.turns.waiting) > 1 else (), 1):
        if bucket.is_shared:  # Other agents may keep taking the head's turn.
            oldest[bucket.slot] = bucket.oldest
            queued_ms[bucket.slot] = queue.requests[bucket.oldest].queued_ms
    has_waited = queued_ms + intervals * ageing_ms <= state.now_ms
    if nominal.ranks_by_nominal(state) and not _begins_progress_period(state):
        has_waited &= ~_behind_nominal(state, intervals)
    heads = np.sort(oldest[buckets.occupied() & (intervals > 0) & has_waited])
    if not len(heads):
        return
    if len(heads) > 2 * SCAN_MAX:
        others = np.roll(heads[SCAN_MAX:], -period * SCAN_MAX % (len(heads) - SCAN_MAX))
        heads = np.concatenate([heads[:SCAN_MAX], np.sort(others[:SCAN_MAX])])
    recent = _granted_after(state, state.now_ms - PROGRESS_INTERVALS * ageing_ms)
    for request_id in work.counted(heads.tolist(), 10 + len(recent) // 50):
        pending = queue.requests[request_id]
        ahead = recent[overtaking.ahead_in_line(state, pending, recent)]
        if not overtaking.started_later(state, pending, ahead).any():
            yield pending


def _begins_progress_period(state: State) -> bool:
    period_ms = PROGRESS_INTERVALS * state.queue.settings.ageing_ms
    return state.now_ms // period_ms != state.freed.previous_entry_ms // period_ms


def _behind_nominal(state: State, classes: Column) -> Mask:
    """Select the slots that another of their class precedes by being within a nominal quota."""
    depths = nominal.slot_depths(state)
    deepest = np.zeros(classes.max() + 1, np.int64)
    np.maximum.at(deepest, classes, depths)
    is_behind: Mask = depths < deepest[classes]
    return is_behind


def _granted_after(state: State, at_ms: int) -> Column:
    rows = state.allocations.live_rows()
    recent: Column = rows[state.allocations.table.columns["granted_ms"][rows] > at_ms]
    return recent


def _has_room(state: State, pending: PendingRequest) -> bool:
    """Return whether the limits allow this request to become overdue."""
    queued = pending.queued
    use = state.queue.overdue_use
    ageing_ms = state.queue.settings.ageing_ms
    others = [other.queued for other in _overdue_requests(state)]
    runs = [run for first_id, run in use.runs.items() if state.allocations.row(first_id) >= 0]
    if len(others) + len(runs) >= OVERDUE_MAX:
        return False
    taken = sum((run.shares for run in runs), Counter[str]())
    for other in others:
        if other.agent_type == queued.agent_type and other.priority == queued.priority:
            return False
        plan = state.planned_starts.by_id.get(other.request_id)
        # A start in the distant future must not leave everyone else unprotected until then.
        if plan is None or plan.event.start_ms < state.now_ms + METERED_INTERVALS * ageing_ms:
            taken += fleet_shares(state, other.total(other.count if other.gang else 1))
    excess_max = EXCESS_INTERVALS_MAX * ageing_ms * WHOLE
    return all(
        taken[kind] < SHARE_MAX and use.excess.get(kind, 0) <= excess_max
        for kind, _ in queued.mean_demand()
    )

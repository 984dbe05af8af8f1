"""Find the pending requests that a suggested change may reorder without changing any team's usage.

A request ranks by its team's share of what it waits for (`scheduler.order.ranking_resources`). For
example, one that needs cores of a shared quota and a GPU ranks by that quota while it is full. Once
the quota is raised, it ranks by the last free GPU, and another team may then have the smaller share.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare.hierarchy import ranking_path
from raftalloc.core.fairshare.units import Units
from raftalloc.core.model import records
from raftalloc.core.model.events import Queued
from raftalloc.core.placement.timeline import allocations_on
from raftalloc.core.scheduler.order.ranking_resources import index as resource_index
from raftalloc.core.scheduler.order.requesters import distinct_requesters
from raftalloc.core.state.root import State


def has_other_share(state: State, slots: Column, own_slot: int) -> Mask:
    """Select the buckets that rank by a different share than the one in `own_slot`."""
    own = slots.searchsorted(own_slot)
    requesters, indexes = distinct_requesters(state, slots)
    agent_type, basis = requesters[indexes[own]]
    # The dominant kind affects only the shares of the groups above a team.
    if isinstance(basis, int) and len(_ranking_quotas(state, agent_type)) <= 1:
        is_same = [name == agent_type and isinstance(each, int) for name, each in requesters]
        return ~np.array(is_same, np.bool_)[indexes]
    is_other: Mask = indexes != indexes[own]
    return is_other


def may_reorder(
    state: State, queued: Queued, slots: Column, changes: Sequence[records.Change]
) -> Mask:
    """Select the buckets that may pass a pending request, as either gets other ranking resources."""
    if not resource_index.may_exist(state):
        return np.zeros(len(slots), np.bool_)
    buckets = state.queue.buckets
    own = slots.searchsorted(state.queue.requests[queued.request_id].slot)
    times = resource_index.current(state).times_of(state, slots)
    # A supply may become tight if the change makes the tightest one as ample.
    is_close = times - times.min(axis=0) <= _largest_gain(state, slots, changes)
    is_unstable = (is_close & (times < np.iinfo(np.int64).max)).sum(axis=0) > 1
    found: Mask = is_unstable | is_unstable[own]
    found[own] = False
    if _wins_every_tie(state, queued):
        found &= buckets.head[slots] < queued.request_id
    return found


def _largest_gain(state: State, slots: Column, changes: Sequence[records.Change]) -> Column:
    """Bound how many more times each bucket's request fits in a supply after the changes."""
    buckets = state.queue.buckets
    gains = np.ones(len(slots), np.int64)
    for change in work.counted(changes, 20 + len(slots) // 50):
        if change.what not in (records.FREE, records.GROW, records.ADD, records.RAISE_QUOTA):
            continue
        if not change.kind:  # A limit on the number of allocations.
            gains = np.maximum(gains, change.amount)
            continue
        kind = state.kinds.column(change.kind)
        if kind < 0:
            continue
        amount = change.amount
        if change.what == records.FREE:  # The last allocation to end may free more than is missing.
            holders = allocations_on(state, state.fleet.row(change.subject))
            amount += int(Units(kind, None).held_by_each(state, holders).max(initial=1)) - 1
        needs = buckets.needs(slots, [kind])[:, 0]
        gains = np.maximum(gains, np.where(needs > 0, -(-amount // needs.clip(1)), 0))
    return gains


def _wins_every_tie(state: State, queued: Queued) -> bool:
    """Return whether a team has a share of 0 and the first turn, whatever it is ranked by."""
    quotas = state.quotas
    rows = _ranking_quotas(state, queued.agent_type)
    if not rows:
        return True
    top = rows[-1]
    has_had_turn = (quotas.names[top], False) in state.queue.team_services.by_team
    return not (has_had_turn or quotas.allocations[top])


def _ranking_quotas(state: State, agent_type: str) -> list[int]:
    row = state.quotas.row(agent_type)
    return list(ranking_path(state, row)) if row >= 0 else []

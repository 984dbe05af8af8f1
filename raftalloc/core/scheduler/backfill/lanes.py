"""Divide the queue into *lanes* of buckets that wait for the same thing (the rule `backfill_lanes`).

Buckets share a lane if they request the same kinds from the same suppliers, and providers and quotas hold
them back alike. The backfill depth applies to each lane, so one queue cannot use it up for another.

For example, 300 requests wait for an API and each needs a core. A later request waits for all 8 cores of
their node. It is the first of its lane, and gets a plan before smaller work overtakes it.

Lane numbers differ between replicas. Compare them only for equality.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.scheduler.backfill.heads import nearest_blocking_quotas
from raftalloc.core.scheduler.backfill.planned_quota import bounded_quotas
from raftalloc.core.scheduler.bucket_groups import Selectors, quota_paths
from raftalloc.core.state.root import State


def number_lanes(state: State, groups: list[Column], *, merges_quotas: bool = False) -> Column:
    """Return a positive lane number for each slot in groups of one shape each, and 0 for the others.

    With `merges_quotas`, the lanes of different quotas get one number.
    """
    lanes = np.zeros(len(state.queue.buckets.status), np.int64)
    kept_quotas = _kept_quotas(state, np.concatenate(groups))
    for number, slots in enumerate(groups, 1):
        quotas = _nearest_of(state, slots, kept_quotas)
        if merges_quotas:
            quotas = np.minimum(quotas, 1)
        lanes[slots] = number << 32 | quotas << 1 | _lack_providers(state, slots)
    return lanes


def _kept_quotas(state: State, slots: Column) -> list[int]:
    """Return the bounded quotas above these buckets that the owners of plans are waiting for."""
    owners = [state.queue.requests[each].queued for each in state.planned_starts.by_id]
    agent_types = dict.fromkeys(owner.agent_type for owner in owners)
    bounded = {name: bounded_quotas(state, name) for name in work.counted(agent_types, 5)}
    if not any(bounded.values()):
        return []
    # A quota above all of the buckets, or none, does not tell them apart.
    counts = np.bincount(
        quota_paths(state, slots).ravel() + 1, minlength=len(state.quotas.parents) + 1
    )
    kept: list[int] = []
    for owner in owners:
        rows = bounded[owner.agent_type]
        if unknown := [row for row in rows if row not in kept and 0 < counts[row + 1] < len(slots)]:
            kept += [row for row in nearest_blocking_quotas(state, owner) if row in unknown]
    return kept


def _nearest_of(state: State, slots: Column, quota_rows: list[int]) -> Column | int:
    """Return one more than the row of each bucket's nearest quota among those given, or 0."""
    if not quota_rows:
        return 0
    is_given = np.zeros(len(state.quotas.parents) + 1, np.bool_)
    is_given[quota_rows] = True
    nearest: Column | int = 0
    for level in quota_paths(state, slots)[::-1]:
        nearest = np.where(is_given[level], level + 1, nearest)
    return nearest


def _lack_providers(state: State, slots: Column) -> Mask | bool:
    """Select the buckets that need more of a kind than any provider has free and unplanned."""
    buckets = state.queue.buckets
    columns = buckets.provider_needs(slots[:1]).nonzero()[1].tolist()
    if not columns:
        return False
    selectors = Selectors(state, slots)
    is_short: Mask = np.zeros(len(slots), np.bool_)
    for column, needs in zip(columns, buckets.needs(slots, columns).T, strict=True):
        members = np.zeros(len(slots), np.int64)
        for row, may_use in selectors.providers(column).items():
            members += may_use * (_unplanned_amount(state, row, column) // needs)
        is_short |= members < buckets.members[slots]
    return is_short


def _unplanned_amount(state: State, row: int, column: int) -> int:
    provider_id = state.fleet.ids[row]
    kind = state.kinds.names[column]
    planned = sum(
        plan.amounts[provider_id].get(kind, 0)
        for plan in work.counted(state.planned_starts.on_supplier(provider_id), 1)
        if kind not in plan.event.spare_kinds
    )
    return max(state.fleet.matrix.free.item(row, column) - planned, 0)

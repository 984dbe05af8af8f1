"""Garbage collection of implicit quotas (rule `collected_quotas`).

Every unconfigured agent type gets an implicit quota, so unique agent IDs would fill the table. An
implicit quota is collected once it has been unused for a week. While the table is crowded, the least
recently used are collected whatever their age.

Invariant: a quota is never collected while work is charged to it or any record names it. It has no
settings, and its spending is in the budgets of its ancestors, so only its fair-share history is lost.
The next request of its agent type creates it again.

The search scans the whole table, so it runs at the end of an entry and only when that entry begins a
new hour or the previous entry collected something. A crowded table is searched every second, and after
each burst of names. There is no timer: an idle cluster does not grow, and need not write to its log.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.events import QuotaDeleted
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.state.quotas.references import find_references
from raftalloc.core.state.quotas.tree import QUOTAS_MAX
from raftalloc.core.state.root import State

UNUSED_MS: Final = 7 * DAY_MS
SEARCH_INTERVAL_MS: Final = 3_600_000
CROWDED_SEARCH_INTERVAL_MS: Final = 1_000
CROWDED_COUNT: Final = QUOTAS_MAX * 7 // 8
"""The table is crowded above this size. The rest is room for the new quotas of one entry."""
BATCH_SIZE: Final = 1_024
"""Quotas collected per entry, in addition to those above `CROWDED_COUNT`."""


def collect_unused(state: State) -> Iterator[QuotaDeleted]:
    """Delete a batch of unused implicit quotas, least recently used first."""
    quotas = state.quotas
    excess = min(quotas.count(), QUOTAS_MAX) - CROWDED_COUNT
    if excess > 0 and (_is_search_due(state, CROWDED_SEARCH_INTERVAL_MS) or _is_burst(state)):
        names = _find_unused(state, state.now_ms, excess + BATCH_SIZE)
    elif _is_search_due(state, SEARCH_INTERVAL_MS):
        names = _find_unused(state, state.now_ms - UNUSED_MS, BATCH_SIZE)
    else:
        return
    for name in names:
        yield QuotaDeleted(name, unused=True)


def _is_search_due(state: State, interval_ms: int) -> bool:
    previous_interval = state.freed.previous_entry_ms // interval_ms
    return state.quotas.was_collecting or previous_interval != state.now_ms // interval_ms


def _is_burst(state: State) -> bool:
    """Return whether so many quotas were just used that the table could fill within a second."""
    used_now = np.count_nonzero(np.array(state.quotas.last_used_ms) == state.now_ms)
    return bool(used_now >= BATCH_SIZE // 4)


def _find_unused(state: State, until_ms: int, limit: int) -> list[str]:
    """Return up to `limit` collectable quotas that were last used by `until_ms`."""
    quotas = state.quotas
    work.spend(len(quotas.names) // 100)
    last_used_ms = np.array(quotas.last_used_ms)
    has_no_allocations = np.array(quotas.allocations) == 0
    rows = np.flatnonzero(has_no_allocations & (last_used_ms <= until_ms))
    if not len(rows):
        return []
    referenced = find_references(state)
    for reservation in work.counted(state.reservations.by_id.values(), 1):
        referenced[reservation.event.agent_type] = "a reservation"
    oldest_first = rows[np.argsort(last_used_ms[rows], kind="stable")].tolist()
    leaves = (quotas.names[row] for row in oldest_first if not quotas.child_counts[row])
    unreferenced = (name for name in work.counted(leaves, 1) if name not in referenced)
    return list(islice(unreferenced, limit))

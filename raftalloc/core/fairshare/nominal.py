"""Rank the requests that are within a nominal quota before those that borrow.

A request is within a quota's nominal if that has room for each requested kind of which it has any. Of
the requested kinds that have a nominal anywhere, it must also have the dominant one: cores give no
precedence on another team's GPUs.

The nearer to the leaves that quota is, the earlier the request ranks, so a member's own nominal goes
before what its siblings borrow from their parent. Then the quota that has used the least of its nominal
goes first, which scales oversubscribed nominals down proportionally.

Room is judged by the smallest pending request in the quota's subtree. Otherwise a team at its nominal
would give each freed core to its small requests, and never start a large one. A request that exceeds
the whole nominal always borrows.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare.hierarchy import top_rows
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.root import State

BORROWS = 0
"""The rank of a request that is within no nominal quota. All others are negative."""
_FULL = 1 << 20
"""The scale of fractions of a nominal quota or of the fleet."""
_CACHED_MAX = 4


def ranks_by_nominal(state: State) -> bool:
    """Return whether nominal quotas may affect the queue order."""
    return (
        state.quotas.lending.active and state.rules.contested_shares and state.queue.uses_shares()
    )


def nominal_amounts(state: State, rows: Column) -> Column:
    """Return the (rows, kinds) nominal quotas. Those of GPU models stand in for a missing one of `gpu`."""
    amounts: Column = state.quotas.lending.quota[rows, : len(state.kinds)]
    if models := list(state.kinds.models):
        gpus = amounts[:, GPU_COLUMN]
        amounts[:, GPU_COLUMN] = np.where(gpus > 0, gpus, amounts[:, models].sum(axis=1))
        amounts[:, models] = 0
    return amounts


def slot_ranks(state: State, new: Queued | None = None) -> Column:
    """Return each bucket slot's rank, followed by that of a new request. The lowest goes first."""
    cached = state.caches.shares.nominal_ranks
    key = state.queue.version, new and (new.agent_type, _start_demand(new))
    if key not in cached:
        if len(cached) >= _CACHED_MAX:
            cached.clear()
        cached[key] = _compute_slot_ranks(state, new)
    return cached[key]


def slot_depths(state: State) -> Column:
    """Return the depth of the quota whose nominal each bucket slot waits for, or 0 if it borrows.

    A quota that uses exactly its nominal counts too, since it gets back what it releases.
    """
    return -(_compute_slot_ranks(state, None, needs_room=False)[:-1] // (2 * _FULL))


def _compute_slot_ranks(state: State, new: Queued | None, *, needs_room: bool = True) -> Column:
    buckets = state.queue.buckets
    slots = np.flatnonzero(buckets.occupied())
    work.spend(100 + len(slots) // 5)
    configured = np.array(list(state.quotas.lending.configured_rows), np.int64)
    kinds = np.flatnonzero(nominal_amounts(state, configured).any(axis=0))
    ranks = np.full(len(buckets.status) + 1, BORROWS, np.int64)
    if not len(kinds):
        return ranks
    for slot in work.counted(slots[buckets.has_start_needs[slots] == 0].tolist(), 5):
        queued = state.queue.requests[buckets.head.item(slot)].queued
        buckets.set_start_needs(slot, _start_needs(state, queued))
    needs = buckets.start_needs(slots, kinds)
    rows = _quota_rows(state, slots)
    if new is not None:
        amounts = _start_needs(state, new)
        needs = np.vstack([needs, [amounts.get(kind, 0) for kind in kinds.tolist()]])
        rows = np.append(rows, state.quotas.charged_row(new.agent_type))
        slots = np.append(slots, -1)
    if len(slots):
        ranks[slots] = _rank(state, rows, needs, kinds, needs_room=needs_room)
    return ranks


def _start_demand(queued: Queued) -> tuple[tuple[str, int], ...]:
    """Return the total demand of the fewest members with which a request can start."""
    return queued.total((queued.terms.gang_min or queued.count) if queued.gang else 1)


def _start_needs(state: State, queued: Queued) -> dict[int, int]:
    parts = ((state.kinds.column(kind), amount) for kind, amount in _start_demand(queued))
    return {column: min(amount, NO_LIMIT) for column, amount in parts if column >= 0}


def _quota_rows(state: State, slots: Column) -> Column:
    buckets = state.queue.buckets
    types = buckets.agent_type[slots]
    rows = np.bincount(types)
    for number in work.counted(np.flatnonzero(rows).tolist(), 1):
        rows[number] = state.quotas.charged_row(buckets.agent_type_name(number))
    return rows[types]


def _rank(state: State, rows: Column, needs: Column, kinds: Column, *, needs_room: bool) -> Column:
    """Rank requests by their quota rows and their (requests, kinds) needs."""
    levels = list(_climb(state, rows))
    ranks = np.full(len(rows), BORROWS, np.int64)
    if not levels:
        return ranks
    is_involved = np.zeros(len(state.quotas.names), np.bool_)
    for _, level_rows in levels:
        is_involved[level_rows] = True
    quotas = np.flatnonzero(is_involved)
    indexes = np.cumsum(is_involved) - 1  # From a quota row to its position in `quotas`.
    nominal = nominal_amounts(state, quotas)[:, kinds]
    load = state.quotas.lending.load[np.ix_(quotas, kinds)]
    smallest = np.full(nominal.shape, NO_LIMIT, np.int64)
    for requests, level_rows in levels:
        for column, amounts in enumerate(np.where(needs > 0, needs, NO_LIMIT)[requests].T):
            np.minimum.at(smallest[:, column], indexes[level_rows], amounts)
    # The most that a request within nominal may need.
    has_room = load + smallest * needs_room <= nominal
    largest = np.where(nominal > 0, np.where(has_room, nominal, 0), NO_LIMIT)
    used = _fractions(load, nominal).max(axis=1)
    totals = np.array([min(state.fleet.totals[kind], NO_LIMIT) for kind in kinds.tolist()])
    dominant = (_fractions(needs, totals) + (needs > 0)).argmax(axis=1)
    for requests, level_rows in levels:
        at = indexes[level_rows]
        fits: Mask = (needs[requests] <= largest[at]).all(axis=1)
        fits &= (nominal[at, dominant[requests]] > 0) & (needs[requests, dominant[requests]] > 0)
        below = ranks[requests]
        # Each level above the quota that a request fits moves it ahead of all that fit only there.
        ranks[requests] = np.where(below < BORROWS, below, used[at])
        ranks[requests] = np.where(fits | (below < BORROWS), ranks[requests] - 2 * _FULL, BORROWS)
    return ranks


def _climb(state: State, rows: Column) -> Iterator[tuple[Column, Column]]:
    """Yield `(request indexes, quota rows)` for each step from the requests' quotas to the top level."""
    parents = np.array(state.quotas.parents)
    competes = np.ones(len(parents), np.bool_)
    competes[list(top_rows(state))] = False
    requests = np.arange(len(rows))
    while (is_left := competes[rows]).any():
        requests, rows = requests[is_left], rows[is_left]
        yield requests, rows
        rows = parents[rows]


def _fractions(amounts: Column, wholes: Column) -> Column:
    """Return `amounts / wholes` on the scale `_FULL`, capped at 1, and 0 where a whole is 0."""
    divisor = wholes // (1 << 40) + 1  # Keeps the product within 64 bits.
    scaled = np.minimum(amounts, wholes) // divisor * _FULL
    fractions: Column = scaled // np.maximum(wholes // divisor, 1)
    return fractions

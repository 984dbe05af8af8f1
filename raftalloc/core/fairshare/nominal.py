"""Rank the requests that are within a nominal quota before those that borrow.

A request is within a quota's nominal if that has room for each requested kind of which it has any. It
must also have the kind that the request is short of (`short_kinds`): idle cores give no precedence on GPUs.

The nearer to the leaves that quota is, the earlier the request ranks, so a member's own nominal goes
before what its siblings borrow from their parent. Then the quota that has used the least of its nominal
goes first, which scales oversubscribed nominals down proportionally.

Room is judged by the smallest pending request in the quota's subtree. Otherwise a team at its nominal
would give each freed core to its small requests, and never start a large one. A request that exceeds
the whole nominal always borrows.
"""

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare.hierarchy import DEFAULT_ROW, top_rows
from raftalloc.core.fairshare.nominal_fit import FULL, NEW_SLOT, Requests, nominal_amounts
from raftalloc.core.fairshare.rules5 import DominantKinds
from raftalloc.core.fairshare.short_kinds import ShortKinds
from raftalloc.core.model.events import Queued
from raftalloc.core.state.queue.buckets import DRAW
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.root import State

BORROWS = 0
"""The rank of a request that is within no nominal quota. All others are negative."""
_CACHED_MAX = 4


def ranks_by_nominal(state: State) -> bool:
    """Return whether nominal quotas may affect the queue order."""
    return state.quotas.lending.active and state.rules.nominal_first and state.queue.uses_shares()


def follows_free_capacity(state: State) -> bool:
    """Return whether any quota's usage may change a rank, by changing which kind is short."""
    return (
        ranks_by_nominal(state)
        and state.rules.nominal_on_short_kinds
        and len(state.queue.buckets.requested) > 1
    )


def slot_ranks(state: State, new: Queued | None = None) -> Column:
    """Return each bucket slot's rank, followed by that of a new request. The lowest goes first."""
    cached = state.caches.shares.nominal_ranks
    shape = new and (new.agent_type, _start_demand(new), new.gpu_models, new.reservation_id)
    key = state.queue.version, shape
    if key not in cached:
        if len(cached) >= _CACHED_MAX:
            cached.clear()
        cached[key] = _compute_slot_ranks(state, new)
    return cached[key]


def slot_depths(state: State) -> Column:
    """Return the depth of the quota whose nominal each bucket slot waits for, or 0 if it borrows.

    A quota that uses exactly its nominal counts too, since it gets back what it releases.
    """
    return -(_compute_slot_ranks(state, None, needs_room=False)[:-1] // (2 * FULL))


def _compute_slot_ranks(state: State, new: Queued | None, *, needs_room: bool = True) -> Column:
    ranks = np.full(len(state.queue.buckets.status) + 1, BORROWS, np.int64)
    configured = np.array(list(state.quotas.lending.configured_rows), np.int64)
    has_nominal = np.asarray(nominal_amounts(state, configured).any(axis=0))
    if has_nominal.any() and (state.queue.requests or new):
        requests = _describe(state, new, has_nominal)
        ranks[requests.slots] = _rank(state, requests, needs_room=needs_room)
    return ranks


def _describe(state: State, new: Queued | None, has_nominal: Mask) -> Requests:
    buckets = state.queue.buckets
    slots = np.flatnonzero(buckets.occupied())
    kinds = range(len(state.kinds))
    work.spend(150 + len(slots) * len(kinds) // 5)
    for slot in work.counted(slots[buckets.has_start_needs[slots] == 0].tolist(), 5):
        queued = state.queue.requests[buckets.head.item(slot)].queued
        buckets.set_start_needs(slot, _start_needs(state, queued))
    needs = buckets.start_needs(slots, np.array(kinds))
    rows = _quota_rows(state, slots)
    is_draw = buckets.status[slots] == DRAW
    if new is not None:
        amounts = _start_needs(state, new)
        needs = np.vstack([needs, [amounts.get(kind, 0) for kind in kinds]])
        rows = np.append(rows, state.quotas.charged_row(new.agent_type))
        is_draw = np.append(is_draw, new.reservation_id > 0)
        slots = np.append(slots, NEW_SLOT)
    totals = np.array([min(state.fleet.totals[kind], NO_LIMIT) for kind in kinds])
    return Requests(slots, new, rows, needs, is_draw, totals, has_nominal)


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


def _rank(state: State, requests: Requests, *, needs_room: bool) -> Column:
    judge = (ShortKinds if state.rules.nominal_on_short_kinds else DominantKinds)(state, requests)
    levels = list(_climb(state, requests.rows))
    smallest = _smallest_needs(state, requests, levels)
    ranks = np.full(len(requests.rows), BORROWS, np.int64)
    for indexes, rows in levels:
        nominal, load, required_kind, usage_rank = judge.fit(indexes, rows)
        needs = requests.needs[indexes]
        has_room = load + smallest[rows] * needs_room <= nominal
        is_covered = (needs > 0) & (nominal > 0)
        fits = (~is_covered | (has_room & (needs <= nominal))).all(axis=1)
        fits &= is_covered[np.arange(len(rows)), required_kind]
        fits_below = ranks[indexes] < BORROWS
        # Each level above the quota that a request fits moves it ahead of all that fit only there.
        moved = np.where(fits_below, ranks[indexes], usage_rank) - 2 * FULL
        ranks[indexes] = np.where(fits | fits_below, moved, BORROWS)
    return ranks


def _smallest_needs(
    state: State, requests: Requests, levels: list[tuple[Column, Column]]
) -> Column:
    """Return the least that is requested in each subtree, by quota row and kind with a nominal."""
    work.spend(len(state.quotas.names) // 100)
    smallest = np.full((len(state.quotas.names), len(state.kinds)), NO_LIMIT, np.int64)
    for kind in np.flatnonzero(requests.has_nominal).tolist():
        needs = np.where(requests.needs[:, kind] > 0, requests.needs[:, kind], NO_LIMIT)
        for indexes, rows in levels:
            np.minimum.at(smallest[:, kind], rows, needs[indexes])
    return smallest


def _climb(state: State, rows: Column) -> Iterator[tuple[Column, Column]]:
    """Yield `(request indexes, quota rows)` for each step from the requests' quotas to the top level."""
    parents = np.array(state.quotas.parents)
    competes = np.ones(len(parents), np.bool_)
    competes[list(top_rows(state))] = False
    if state.rules.nominal_above_default and not competes[DEFAULT_ROW]:
        # Step over `default`, which may have been moved below a quota with a nominal.
        parents[parents == DEFAULT_ROW] = parents[DEFAULT_ROW]
        rows = np.where(rows == DEFAULT_ROW, parents[DEFAULT_ROW], rows)
    requests = np.arange(len(rows))
    while (is_left := competes[rows]).any():
        requests, rows = requests[is_left], rows[is_left]
        yield requests, rows
        rows = parents[rows]

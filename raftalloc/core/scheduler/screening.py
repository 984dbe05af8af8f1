"""Find the queue buckets for which some node may have room, with a few array operations for all of them.

Screening never changes a decision: it rejects only buckets in which no request could place a member.

A node that is being emptied for a plan or reservation has room for most of a deep queue, but not for long
enough. So besides the free capacity, screening checks each node's *ceilings*: the most that a request
can take if it is still running at some time. A reservation's ceiling binds every request, and a plan's
only those that rank behind its owner. They are a subset of the checks in `placement.lookahead`.

For example, a node has 6 cores free, and all its 8 are planned for 10:00. Its ceiling at 10:00 is 0.
At 9:50, a bucket behind the owner passes only if it has a request for at most 10 minutes.

Devices, constraints, providers and quotas are left to the attempt itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import NO_PREEMPTION, NO_RECLAIM
from raftalloc.core.placement import timeline
from raftalloc.core.scheduler.backfill.precedence import short_run_ms
from raftalloc.core.scheduler.order import ranking
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State

NODES_PER_STEP = 64
"""Nodes that are compared with the buckets at once."""
COMMITTED_NODES_MAX = 64
"""Once the ceilings of this many nodes have been checked, the rest are judged by their free capacity."""
POINTS_MAX = 8
"""Plans, and reservations, that give ceilings on one node."""
_FIRST_TIER = -(1 << 62)
"""Ranks ahead of every request."""


class _Ceiling(NamedTuple):
    """The most that a request can take of a node, by kind column, if it runs for longer than `after_ms`.

    It binds the requests that rank behind `tier` and `owner_id`, which is 0 for a reservation.
    """

    amounts: Column
    after_ms: int
    tier: int
    owner_id: int


def select_placeable(state: State, slots: Column, rows: Column) -> Mask:
    """Return whether each of `slots` may have room for its primary demand on one of the nodes in `rows`."""
    buckets = state.queue.buckets
    kinds = buckets.node_kinds()
    if not kinds:
        return np.ones(len(slots), np.bool_)
    work.spend(30 + (len(slots) + len(rows)) // 50)
    free = state.fleet.matrix.free
    placeable: Mask = np.zeros(len(slots), np.bool_)
    if not 0 < len(rows) <= NODES_PER_STEP:
        needs = buckets.node_needs_by_kind(slots)
        placeable |= ~needs.any(axis=0)  # These need no node, so they pass even if none is left.
        for kind, least in zip(kinds, needs.min(axis=1).tolist(), strict=True):
            rows = rows[free[:, kind].take(rows) >= least] if least else rows
    committed_left = COMMITTED_NODES_MAX
    for first in range(0, len(rows), NODES_PER_STEP):
        fits, useful = buckets.fit_on_nodes(slots, rows[first : first + NODES_PER_STEP], free)
        committed = []
        for index in useful:
            if committed_left and _is_committed(state, rows.item(first + index)):
                committed.append(index)
                committed_left -= 1
            else:
                placeable |= fits[index]
        if committed:
            fits = fits[committed]
            (left,) = (fits.any(axis=0) & ~placeable).nonzero()
            if len(left):
                lasts = _stays_below_ceilings(state, slots[left], rows[first:][committed].tolist())
                placeable[left] = (fits[:, left] & lasts).any(axis=0)
        if np.count_nonzero(placeable) == len(slots):
            break
    return placeable


def _fits(needs: Column, amounts: Column) -> Mask:
    """Compare `(kinds, slots)` with `(kinds, rows)`. The result has the shape `(rows, slots)`."""
    work.spend(10 + needs.size * amounts.shape[1] // 1_000)
    fits: Mask = needs[0] <= amounts[0, :, None]
    for kind in range(1, len(needs)):
        fits &= needs[kind] <= amounts[kind, :, None]
    return fits


def _is_committed(state: State, row: int) -> bool:
    """Return whether a node has a plan or an upcoming reservation."""
    node_id = state.fleet.ids[row]
    return node_id in state.planned_starts.suppliers() or state.reservations.any_upcoming_on(
        node_id
    )


def _stays_below_ceilings(state: State, slots: Column, rows: list[int]) -> Mask:
    """Return a `(rows, slots)` mask of the buckets whose shortest request exceeds no ceiling of a node."""
    buckets = state.queue.buckets
    requests = state.queue.requests
    plans_by_row = [_respected_plans(state, row) for row in rows]
    owner_ids = [plan.event.request_id for plans in plans_by_row for plan in plans]
    owner_slots = np.array([requests[owner_id].slot for owner_id in owner_ids], np.int64)
    ranked_ids = np.concatenate([buckets.head[slots], np.array(owner_ids, np.int64)])
    tiers = ranking.request_tiers(state, np.concatenate([slots, owner_slots]), ranked_ids)
    owner_tiers = dict(zip(owner_ids, tiers[len(slots) :].tolist(), strict=True))
    tiers = tiers[: len(slots)]

    ceilings: list[_Ceiling] = []
    firsts = []
    for row, plans in zip(rows, plans_by_row, strict=True):
        firsts.append(len(ceilings))
        ceilings += _plan_ceilings(state, row, plans, owner_tiers)
        ceilings += _reservation_ceilings(state, row)
        if len(ceilings) == firsts[-1]:  # `reduceat` needs one for each node.
            ceilings.append(_Ceiling(state.fleet.matrix.free[row], 0, _FIRST_TIER, 0))
    amounts = np.array([ceiling.amounts for ceiling in ceilings]).T[buckets.node_kinds()]
    # Each of these has the shape (ceilings, 1).
    after_ms, tier, owner_id = np.array([ceiling[1:] for ceiling in ceilings]).T[:, :, None]

    is_exceeded = ~_fits(buckets.node_needs_by_kind(slots), np.maximum(amounts, 0))
    is_exceeded &= buckets.shortest_ms[slots] > after_ms
    is_exceeded &= tiers + (buckets.head[slots] > owner_id) > tier
    # A request without a duration may get an end that makes way for a reservation.
    is_exceeded &= (owner_id > 0) | (buckets.has_open_ended[slots] == 0)
    lasts: Mask = ~np.logical_or.reduceat(is_exceeded, firsts)
    for preemptor_id in state.planned_starts.claims:  # It yields to no plan, and may use its claim.
        lasts[:, slots == requests[preemptor_id].slot] = True
    return lasts


def _respected_plans(state: State, row: int) -> list[PlannedStart]:
    """Return plans on a node that bind by rank and duration alone; see `backfill.protected_starts`."""
    settings = state.queue.settings
    may_evict = settings.preemption != NO_PREEMPTION or settings.reclaim != NO_RECLAIM
    return [
        plan
        for plan in state.planned_starts.on_supplier(state.fleet.ids[row])[:POINTS_MAX]
        if not (may_evict and plan.kind.yields_to_evictors)
        and not state.queue.requests[plan.event.request_id].queued.behind
    ]


def _plan_ceilings(
    state: State, row: int, plans: list[PlannedStart], tiers: dict[int, int]
) -> Iterator[_Ceiling]:
    """Yield what the plans leave at each of their starts. Lower ranks respect more of them."""
    node_id = state.fleet.ids[row]
    # Some checks count victims as ended. Doing so for all can only raise a ceiling.
    victims = bool(state.allocations.victims or state.waits.holds or state.planned_starts.claims)

    def rank(plan: PlannedStart) -> tuple[int, int]:
        request_id = plan.event.request_id
        return tiers[request_id] if plan.kind.yields_to_rank else _FIRST_TIER, request_id

    plans = sorted(plans, key=rank)
    for starting in plans:
        start_ms = starting.event.start_ms
        left, _ = timeline.project_row_cached(state, row, start_ms, victims=victims)
        after_ms = start_ms - state.now_ms if starting.kind.yields_before_start else 0
        for plan in work.counted(plans, 5):
            if not plan.is_active(start_ms):
                continue
            left = left.copy()
            for kind, amount in plan.amounts[node_id].items():
                left[state.kinds.column(kind)] -= amount
            if plan.kind.yields_to_short_work:
                after_ms = max(after_ms, short_run_ms(state))
            if rank(plan) >= rank(starting):
                yield _Ceiling(left, after_ms, *rank(plan))


def _reservation_ceilings(state: State, row: int) -> Iterator[_Ceiling]:
    """Yield a node's spare capacity at its next reservations, unless victims may add to that."""
    node_id = state.fleet.ids[row]
    if not state.reservations.any_upcoming_on(node_id) or state.waits.holds:
        return
    if any(plan.kind.is_claim for plan in state.planned_starts.on_supplier(node_id)):
        return
    times, free, _ = timeline.booked_profile(state, row)
    for at_ms, amounts in zip(times[:POINTS_MAX].tolist(), free, strict=False):
        yield _Ceiling(amounts, at_ms - state.now_ms, _FIRST_TIER, 0)

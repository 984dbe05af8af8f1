"""Find the waiting work that needs the nodes of a request, but cannot fill them after a suggested change.

Only work that gets its other resources and its quota can take a node. A thousand requests that wait for
a full database take no cores from a request that waits for an API.
"""

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model import records
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU, PROVIDER
from raftalloc.core.placement.timeline import allocations_on
from raftalloc.core.query.explanation.contest import BucketMask, Contest
from raftalloc.core.query.holders import offering_providers
from raftalloc.core.scheduler.backfill.unplannable import is_outranked
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.scheduler.order.classes import slot_classes
from raftalloc.core.scheduler.order.overdue import has_ranked_holds
from raftalloc.core.state.fleet.matrix import exact_sum
from raftalloc.core.state.queue.pending import OVERDUE, PendingRequest
from raftalloc.core.state.root import State


def harmless_buckets(contest: Contest, nodes: Mask, among: BucketMask) -> BucketMask:
    """Select the buckets that may stay in the queue, if the request has room on `nodes` now."""
    with_provider = among & contest.needs_any(contest.kinds_of(PROVIDER)) & ~contest.is_opaque
    bounds = list(_startable_by_family(contest, among if nodes.any() else with_provider))
    # If the whole queue is too much, those that need only nodes are rivals, and leave.
    for others in (among, with_provider):
        excess = sum(
            contest.waiting[family].sum() - most for family, most in bounds if others[family].all()
        )
        if _has_room(contest, nodes, others, contest.waiting[others].sum() - excess):
            return others
    # However short the nodes are, a family that cannot start takes nothing.
    found = np.zeros_like(among)
    for family, most in bounds:
        if not most:
            found |= family
    return found


def _has_room(contest: Contest, nodes: Mask, others: BucketMask, members: int) -> bool:
    """Return whether the request fits one of `nodes`, wherever `members` of `others` are placed."""
    state, demand = contest.state, contest.demand
    if contest.members > 1:
        return False
    free = contest.unbooked
    is_countable = not (demand.gpu or contest.is_opaque[others].any())
    is_ample = nodes & is_countable
    # The members that it takes to leave a node too little for the request.
    to_fill = nodes * (members + 1 if is_countable else 1)
    for column, amount in demand.node_parts:
        spare = free[:, column] - amount
        needs = contest.needs[column][others]
        is_ample &= spare >= (contest.waiting[others] * needs).sum()
        to_fill[spare < 0] = 0
        if needs.any():
            to_fill = np.minimum(to_fill, spare.clip(0) // needs.max() + 1)
    if demand.gpu:  # Totals do not show which cards are booked.
        column = state.kinds.column(GPU)
        to_fill[free[:, column] < state.fleet.matrix.free[:, column]] = 0
    return bool(is_ample.any() or to_fill.sum() > members)


def _startable_by_family(contest: Contest, among: BucketMask) -> Iterator[tuple[BucketMask, int]]:
    """Yield each family of buckets, and the most members that the fleet and its quotas may admit."""
    state = contest.state
    requests, buckets = state.queue.requests, state.queue.buckets
    planned = [requests[each].slot for each in state.planned_starts.by_id if each in requests]
    is_old = slot_classes(state) == OVERDUE
    if ageing_ms := state.queue.settings.ageing_ms:
        is_old |= buckets.queued_ms <= state.now_ms - ageing_ms
    for head, is_family in contest.families(among):
        slots = contest.slots[is_family]
        most = waiting = int(contest.waiting[is_family].sum())
        may_hold = bool(is_old[slots].any())
        for column, amount in _obtainable_amounts(contest, head, slots, may_hold=may_hold):
            if least := int(buckets.needs(slots, [column]).min()):
                most = min(most, amount // least)
        # A plan keeps capacity for a request that cannot start yet.
        most += sum(buckets.members.item(slot) for slot in planned if slot in slots)
        yield is_family, min(most, waiting)


def _obtainable_amounts(
    contest: Contest, queued: Queued, slots: Column, *, may_hold: bool
) -> Iterator[tuple[int, int]]:
    """Yield upper bounds, as `(column, amount)`, on what such requests get from the fleet and quotas.

    `slots` are their buckets. With `may_hold`, they can get an overdue hold, which keeps nodes while
    it awaits any holder.
    """
    state, changes = contest.state, contest.changes
    demand = compile_pending(state, queued)
    grown = [each.kind for each in changes if each.what in (records.ADD, records.GROW)]
    freed = [state.fleet.row(each.subject) for each in changes if each.what == records.FREE]
    waiters = _ranked_holders(state, slots)
    for column, _ in demand.node_parts:
        if column not in contest.needs:
            yield column, state.fleet.totals[column]
    for column, _ in demand.provider_parts:
        if state.kinds.names[column] not in grown:
            rows = offering_providers(state, demand, column).tolist()
            if may_hold:
                yield column, exact_sum(state.fleet.matrix.capacity[rows, column])
            else:
                yield (
                    column,
                    sum(_obtainable_from(state, row, column, freed, waiters) for row in rows),
                )
    quotas = state.quotas
    raised = [each.subject for each in changes if each.what == records.RAISE_QUOTA]
    for row in quotas.chain(quotas.charged_row(queued.agent_type)):
        if not (row in quotas.soft or row in quotas.burstable or quotas.names[row] in raised):
            yield from ((column, quotas.limit.item(row, column)) for column, _ in demand.parts)


def _ranked_holders(state: State, slots: Column) -> list[PendingRequest]:
    """Return the bucket heads whose holds may await the most work: the most urgent, and the oldest."""
    if not has_ranked_holds(state):
        return []
    buckets = state.queue.buckets
    heads = buckets.head[slots]
    chosen = heads.item(buckets.priority[slots].argmax()), int(heads.min())
    return [state.queue.requests[each] for each in chosen]


def _obtainable_from(
    state: State, row: int, column: int, freed: list[int], waiters: list[PendingRequest]
) -> int:
    """Return a provider's capacity, less that of the holders that stay.

    They have no end, are not on `freed`, and cannot be awaited by a hold of one of `waiters`.
    """
    columns = state.allocations.table.columns
    holders = allocations_on(state, row)
    work.spend(50 + len(holders))
    suppliers = columns["suppliers"][holders]
    amounts: Column = columns["amounts"][holders]
    ends = columns["ends_ms"][holders] | columns["preempt_ms"][holders]
    stays = (ends == 0) & ~(np.isin(suppliers, freed) & (amounts > 0)).any(axis=1)
    for pending in waiters:
        stays &= ~is_outranked(state, pending, holders)
    is_kept = stays[:, None] & (columns["kinds"][holders] == column) & (suppliers == row)
    return max(state.fleet.matrix.capacity.item(row, column) - exact_sum(amounts[is_kept]), 0)

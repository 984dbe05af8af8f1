"""Bound how many pending members could start after a suggested change, whatever the nodes have free.

A thousand requests that wait for a full database take no cores from a request that waits for an API.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model import records
from raftalloc.core.model.events import Queued
from raftalloc.core.placement.timeline import allocations_on
from raftalloc.core.query.holders import offering_providers
from raftalloc.core.scheduler.backfill.unplannable import is_outranked
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.scheduler.order.overdue import has_ranked_holds
from raftalloc.core.state.fleet.matrix import exact_sum
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.root import State


def obtainable_amounts(
    state: State,
    queued: Queued,
    slots: Column,
    changes: Sequence[records.Change],
    *,
    may_hold: bool,
) -> Iterator[tuple[int, int]]:
    """Yield upper bounds, as `(column, amount)`, on what such requests get from providers and quotas.

    `slots` are their buckets. With `may_hold`, they can get an overdue hold, which keeps nodes while
    it awaits any holder.
    """
    demand = compile_pending(state, queued)
    grown = [each.kind for each in changes if each.what in (records.ADD, records.GROW)]
    freed = [state.fleet.row(each.subject) for each in changes if each.what == records.FREE]
    waiters = _ranked_holders(state, slots)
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

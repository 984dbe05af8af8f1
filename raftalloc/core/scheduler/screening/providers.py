"""Find the queue buckets that no provider can serve.

The checks are a subset of those in `placement.pipeline.choose_provider`.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import NODE
from raftalloc.core.scheduler.backfill.spare_access import binding_part_for_queue
from raftalloc.core.scheduler.bucket_groups import Selectors
from raftalloc.core.scheduler.screening import ceilings
from raftalloc.core.scheduler.screening.options import Options
from raftalloc.core.state.root import State


def select_unsupplied(state: State, slots: Column, *, looks_ahead: bool) -> Mask:
    """Select the buckets whose every option lacks a provider's kind. Ceilings count if it `looks_ahead`."""
    options = Options(state, slots)
    selectors = Selectors(state, options.slots)
    is_short = np.zeros(len(options.slots), np.bool_)
    for column in np.flatnonzero(options.amounts.any(axis=1)).tolist():
        if state.kinds.scope(state.kinds.names[column]) == NODE:
            continue
        users_by_row = selectors.providers(column)
        # A gang's members can use different providers, and a claim binds only one member at a time.
        is_undivided = len(users_by_row) == 1 and not state.planned_starts.claims
        needs = options.charged(column) if is_undivided else options.amounts[column]
        lacks_kind = (needs > 0) & ~is_short
        for row, may_use in work.counted(users_by_row.items(), 10 + len(needs) // 100):
            fits = needs <= state.fleet.matrix.free.item(row, column)
            (served,) = (lacks_kind & may_use & fits).nonzero()
            if len(served) and looks_ahead:
                exceeded = _exceed_ceilings(
                    state, options.slots[served], row, column, needs[served]
                )
                served = served[~exceeded]
            lacks_kind[served] = False
        is_short |= lacks_kind
    return options.all_by_bucket(is_short)


def _exceed_ceilings(state: State, slots: Column, row: int, column: int, needs: Column) -> Mask:
    provider_id = state.fleet.ids[row]
    exceeded: Mask = np.zeros(len(slots), np.bool_)
    plans = state.planned_starts.on_supplier(provider_id)[: ceilings.PLANS_MAX]
    if plans := ceilings.plans_with_own_rank(state, plans):
        binding = [binding_part_for_queue(state, plan) for plan in plans]
        by_plans = ceilings.PlanCeilings(state, slots, binding)
        exceeded |= by_plans.exceeded_on(row, range(len(plans)), [column], needs[None])
    if state.reservations.any_upcoming_on(provider_id):
        exceeded |= ceilings.exceed_reservations(state, slots, row, [column], needs[None])
    return exceeded

"""Check that a whole gang fits by counting capacity, without trial placement.

Members are identical, so the number that fit on a node does not depend on placement order. If the
total suffices, the kernel can start them one by one and never stops partway.
"""

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fastpath import quota_guard
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.fastpath.plan_guard import ranks_behind_planned
from raftalloc.core.fastpath.queue_guard import (
    contended_providers,
    unplanned_nodes,
)
from raftalloc.core.fastpath.wakeup_guard import contested_nodes
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, NODE
from raftalloc.core.placement.timeline import full_spare_table
from raftalloc.core.scheduler.backfill import planning
from raftalloc.core.state.fleet.node_search import CLOSED
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State

DemandParts = list[tuple[int, int]]
"""(kind, amount) pairs."""


def gang_fits(state: State, run: Run) -> bool:
    """Return whether all members can start now. They share one demand with distinct kinds."""
    inputs = run.inputs
    members = len(run.is_release)
    if (
        state.quotas.lending.active
        or state.quotas.allocations_max
        or quota_guard.has_agent_limits_or_budgets(state)
        or state.waits.holds
        or contested_nodes(state).any()
    ):
        return False  # These could stop the kernel and are not modelled here.
    if inputs.duration_ms[0] and state.queue.requests and planning.lacks_end_times(state):
        return False  # The first allocation with an end time enables backfill planning.
    parts = slice(inputs.starts.item(0), inputs.starts.item(1))
    demand = list(zip(inputs.kinds[parts].tolist(), inputs.amounts[parts].tolist(), strict=True))
    return (
        _fits_quota(state, inputs.quotas.item(0), demand, members)
        and _fits_capacity(state, run, demand, members)
        and (not state.planned_starts.by_id or _can_avoid_planned_starts(state, run, demand))
    )


def _can_avoid_planned_starts(state: State, run: Run, demand: DemandParts) -> bool:
    """Return whether the kernel can skip nodes with planned starts instead of stopping."""
    on_nodes = [state.kinds.scope(state.kinds.names[kind]) == NODE for kind, _ in demand]
    return all(on_nodes) and bool(ranks_behind_planned(state, run).all())


def _fits_quota(state: State, quota: int, demand: DemandParts, members: int) -> bool:
    quotas = state.quotas
    booked = quota_guard.build_quota_arrays(state).booked
    return all(
        quotas.limit.item(row, kind) == NO_LIMIT
        or quotas.free(row, kind) - (booked.item(row, kind) if len(booked) else 0)
        >= members * amount
        for row in quotas.chain(quota)
        for kind, amount in demand
    )


def _fits_capacity(state: State, run: Run, demand: DemandParts, members: int) -> bool:
    """Check whole members against unplanned nodes, and each other kind against providers."""
    fleet = state.fleet
    free = state.fleet.matrix.free
    number = run.inputs.filters.item(0)
    is_open = fleet.filters.tiers[number] != CLOSED
    excluded = fleet.filters.excluded[number]
    members_per_node = np.where(unplanned_nodes(state) & is_open, members, 0)
    needs_node = False
    contended = np.flatnonzero(contended_providers(state))
    duration_ms = run.inputs.duration_ms.item(0)
    end_ms = state.now_ms + duration_ms if duration_ms else FOREVER_MS
    for kind, amount in demand:
        if state.kinds.scope(state.kinds.names[kind]) == NODE:
            needs_node = True
            fitting = np.maximum(_free_until(state, kind, end_ms), 0) // amount
            np.minimum(members_per_node, fitting, out=members_per_node)
            if state.kinds.names[kind] == GPU:
                fitting = _members_on_devices(state, amount, excluded, end_ms)
                np.minimum(members_per_node, fitting, out=members_per_node)
            continue
        usable = (row for row in fleet.providers() if not excluded.item(row) >> kind & 1)
        if (
            fleet.matrix.capacity[contended, kind].any()
            or sum(max(free.item(row, kind), 0) // amount for row in usable) < members
        ):
            return False
    return not needs_node or int(members_per_node.sum()) >= members


def _members_on_devices(state: State, gpu: int, excluded: Column, end_ms: int) -> Column:
    """Return the members that each node's GPUs can hold until `end_ms`."""
    free = state.fleet.device_free.copy()
    if state.reservations.any_upcoming():
        spare = full_spare_table(state).arrays
        points = np.flatnonzero(spare.times < end_ms)
        np.minimum.at(free, spare.rows[points], spare.device_free[points])
    free[(excluded[:, None] >> np.arange(free.shape[1]) & 1 == 1) | (free < 0)] = 0
    units = min(gpu, DEVICE_UNITS)
    members: Column = (free // units).sum(axis=1) // -(-gpu // units)
    return members


def _free_until(state: State, kind: int, end_ms: int) -> Column:
    """Return each row's least free amount, now and at the reservation starts before `end_ms`."""
    free: Column = state.fleet.matrix.free[:, kind].copy()
    if state.reservations.any_upcoming():
        spare = full_spare_table(state).arrays
        points = np.flatnonzero(spare.times < end_ms)
        np.minimum.at(free, spare.rows[points], spare.free[kind, points])
    return free

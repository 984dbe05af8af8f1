"""Check that a whole gang fits by counting capacity, without trial placement.

Members are identical, so the number that fit on a node does not depend on placement order. If the
total suffices, the kernel can start them one by one and never stops partway.
"""

from __future__ import annotations

import numpy as np

from raftalloc.core.fastpath import quota_guard
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.fastpath.queue_guard import behind, standing
from raftalloc.core.model.quantities import NODE, scope_of
from raftalloc.core.scheduler import backfill
from raftalloc.core.state.lending import NO_LIMIT
from raftalloc.core.state.root import State

Demand = list[tuple[int, int]]
"""(kind, amount) pairs."""


def all_fit(state: State, run: Run) -> bool:
    """Return whether all members can start now. They share one demand with distinct kinds."""
    asked, members = run.asked, len(run.releases)
    if (
        state.quotas.lending.active
        or state.quotas.allocations_max
        or quota_guard.is_on(state)
        or state.reservations.any_booked()
    ):
        return False  # These could stop the kernel and are not modelled here.
    if asked.duration_ms[0] and state.queue.requests and backfill.has_nothing_to_go_by(state):
        return False  # The first allocation with an end time enables backfill planning.
    parts = slice(asked.starts.item(0), asked.starts.item(1))
    demand = list(zip(asked.kinds[parts].tolist(), asked.amounts[parts].tolist(), strict=True))
    return (
        _may_be_charged(state, asked.quotas.item(0), demand, members)
        and _is_there(state, demand, members)
        and (not state.promises.by_id or _is_beside_promises(state, run, demand))
    )


def _is_beside_promises(state: State, run: Run, demand: Demand) -> bool:
    """Return whether the kernel can skip nodes with planned starts instead of stopping."""
    on_nodes = [scope_of(state.kinds.names[kind]) == NODE for kind, _ in demand]
    return all(on_nodes) and bool(behind(state, run).all())


def _may_be_charged(state: State, quota: int, demand: Demand, members: int) -> bool:
    quotas = state.quotas
    return all(
        quotas.limit.item(row, kind) == NO_LIMIT or quotas.free(row, kind) >= members * amount
        for row in quotas.chain(quota)
        for kind, amount in demand
    )


def _is_there(state: State, demand: Demand, members: int) -> bool:
    """Check whole members against unreserved nodes, and each other kind against providers."""
    fleet, free = state.fleet, state.fleet.matrix.free
    on_nodes = np.where(standing(state), members, 0)
    is_on_nodes = False
    ready = [row for row in fleet.providers() if fleet.is_ready[row]]
    for kind, amount in demand:
        if scope_of(state.kinds.names[kind]) == NODE:
            is_on_nodes = True
            np.minimum(on_nodes, np.maximum(free[:, kind], 0) // amount, out=on_nodes)
        elif sum(max(free.item(row, kind), 0) // amount for row in ready) < members:
            return False
    return not is_on_nodes or int(on_nodes.sum()) >= members

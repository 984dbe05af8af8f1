"""Find the nodes and providers on which a release could help a reservation or a migration.

A reservation at risk and a capacity wait are both retried when a suitable row frees something. The
fast path (`core.fastpath`) cannot do that, so it leaves releases on `watched_rows` to the ordinary
handlers. The masks may therefore include too many rows, but never too few.

That is why they compare with a row's total capacity and not with what is free: they must stay valid
while allocations come and go.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Mask
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE
from raftalloc.core.model.quantities import NODE
from raftalloc.core.state.root import State


def awaited_rows(state: State) -> Mask:
    """Return a cached `(rows,)` mask of the rows on which a release may retry a reservation at risk.

    It must include every row for which `evolve.reservations` would consider one. Do not modify it.
    """
    bookings = state.reservations.bookings
    if bookings.awaited_rows is not None:
        version, mask = bookings.awaited_rows
        if version == state.fleet.version:
            return mask
    mask = find_awaited_rows(state)
    bookings.awaited_rows = state.fleet.version, mask
    return mask


def find_awaited_rows(state: State) -> Mask:
    """Compute `awaited_rows`: ready rows large enough to stand in for a missing supplier."""
    fleet = state.fleet
    capacity = state.fleet.matrix.capacity
    awaited = np.zeros(len(capacity), np.bool_)
    for reservation_id in work.counted(state.reservations.at_risk, 15 + len(capacity) // 200):
        event = state.reservations.by_id[reservation_id].event
        # One node must be large enough for all missing node kinds, but a provider only for one kind.
        node_masks = []
        for (kind, amount), supplier in zip(event.demand, event.suppliers, strict=True):
            if supplier:  # An empty ID marks a resource without a supplier.
                continue
            is_enough = capacity[:, state.kinds.column(kind)] >= amount
            if state.kinds.scope(kind) == NODE:
                node_masks.append(is_enough)
            else:
                awaited |= is_enough & ~fleet.is_node
        if node_masks:
            in_pool = (Constraint(POOL_ATTRIBUTE, IN, (event.pool,)),) if event.pool else ()
            matches = fleet.constraint_mask(event.constraints + in_pool)
            awaited |= np.all([fleet.is_node, matches, *node_masks], axis=0)
    return awaited & fleet.is_ready


def watched_rows(state: State) -> Mask:
    """Return a new mask of `awaited_rows` and of the rows on which a release can affect a wait."""
    fleet = state.fleet
    waits = state.waits
    watched = awaited_rows(state).copy()
    # Waits with the same requirements watch the same rows, so compute each combination once.
    shapes = dict.fromkeys((wait.demand, wait.constraints) for wait in waits.by_id.values())
    for demand, constraints in work.counted(shapes, 15 + len(watched) // 200):
        capacity = fleet.matrix.capacity
        node_parts, provider_parts = state.split_demand(demand)
        # A node must be large enough for all node kinds, but a provider only for one kind.
        node_masks = [capacity[:, column] >= amount for column, amount in node_parts.items()]
        if node_masks:
            watched |= np.all([fleet.constraint_mask(constraints), *node_masks], axis=0)
        for column, amount in provider_parts.items():
            watched |= capacity[:, column] >= amount
    # Add the suppliers on which waits hold capacity, and the nodes that migrations are leaving.
    node_ids = list(waits.by_supplier)
    node_ids += [wait.node_id for wait in waits.by_id.values()]
    watched[[row for row in map(fleet.row, node_ids) if row >= 0]] = True
    return watched

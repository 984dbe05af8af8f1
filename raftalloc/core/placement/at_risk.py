"""Find the nodes and providers that could serve a reservation at risk, or another wait."""

from __future__ import annotations

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.pools import POOL_ATTRIBUTE
from raftalloc.core.model.quantities import NODE, kind_scope
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.root import State


def awaited_rows(state: State) -> Mask:
    """Return a cached `(rows,)` mask of the rows on which a release may retry such a reservation.

    It must include every row for which `evolve.reservations` would consider one. Do not modify it.
    """
    bookings = state.reservations.bookings
    if bookings.awaited_rows is None or bookings.awaited_rows[0] != state.fleet.version:
        bookings.awaited_rows = state.fleet.version, find_awaited_rows(state)
    return bookings.awaited_rows[1]


def find_awaited_rows(state: State) -> Mask:
    """Compute `awaited_rows`: ready rows large enough to stand in for a missing supplier."""
    fleet = state.fleet
    capacity = state.fleet.matrix.capacity
    awaited = np.zeros(len(capacity), np.bool_)
    for reservation_id in work.counted(state.reservations.at_risk, 15 + len(capacity) // 200):
        event = state.reservations.by_id[reservation_id].event
        on_node = []
        for (kind, amount), supplier in zip(event.demand, event.suppliers, strict=True):
            if supplier:
                continue
            is_enough = capacity[:, state.kinds.column(kind)] >= amount
            if kind_scope(kind) == NODE:
                on_node.append(is_enough)
            else:
                awaited |= is_enough & ~fleet.is_node
        if on_node:
            in_pool = (Constraint(POOL_ATTRIBUTE, IN, (event.pool,)),) if event.pool else ()
            matches = fleet.constraint_mask(event.constraints + in_pool)
            awaited |= np.all([fleet.is_node, matches, *on_node], axis=0)
    return awaited & fleet.is_ready


def watched_rows(state: State) -> Mask:
    """Return a new mask of `awaited_rows` and of the rows on which a release can affect a wait."""
    fleet = state.fleet
    waits = state.waits
    watched = awaited_rows(state).copy()
    shapes = {(each.demand, each.constraints): None for each in waits.by_id.values()}
    for demand, constraints in work.counted(shapes, 15 + len(watched) // 200):
        on_node, on_providers = (
            [fleet.matrix.capacity[:, column] >= amount for column, amount in parts.items()]
            for parts in state.split_demand(demand)
        )
        if on_node:
            watched |= np.all([fleet.constraint_mask(constraints), *on_node], axis=0)
        for is_enough in on_providers:
            watched |= is_enough
    node_ids = *waits.by_supplier, *(each.node_id for each in waits.by_id.values())
    watched[[row for row in map(fleet.row, node_ids) if row >= 0]] = True
    return watched

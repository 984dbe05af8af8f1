"""Node feasibility filters, cheapest first, and the capacity of an empty fleet.

A filter is a name and a mask over fleet rows. A node is feasible if it passes all of them. Future
reservations are checked separately, in `lookahead`.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.devices import fits_devices
from raftalloc.core.placement.free_capacity import Room
from raftalloc.core.placement.topology import standing, topology_filters
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.root import CACHE_MAX, State


def filters(state: State, room: Room, ask: Ask) -> Iterator[tuple[str, Mask]]:
    """Lazily yield each filter's name and `(rows,)` mask of passing nodes."""
    yield from _standing_filters(state, ask)
    yield from _room_filters(state, room, ask)


def feasible(state: State, room: Room, ask: Ask) -> Mask:
    """Return a `(rows,)` mask of nodes that can fit one member now."""
    mask = standing(state, ask).copy()
    for _, passes in _room_filters(state, room, ask):
        mask &= passes
    return mask


def _standing_filters(state: State, ask: Ask) -> Iterator[tuple[str, Mask]]:
    """Yield the usage-independent filters, whose conjunction is `eligible_nodes`."""
    fleet = state.fleet
    yield "state", fleet.is_ready
    if ask.terms.pool:
        yield "pool", fleet.constraint_mask((Constraint("pool", IN, (ask.terms.pool,)),))
    yield "constraint", fleet.constraint_mask(ask.constraints)
    minded = fleet.taints_minded(ask.terms.tolerations)
    if minded.any():
        yield "taint", minded == 0


def _room_filters(state: State, room: Room, ask: Ask) -> Iterator[tuple[str, Mask]]:
    """Yield the capacity, device and topology filters."""
    for column, amount in ask.node_parts:
        yield f"capacity.{state.kinds.names[column]}", room.free[:, column] >= amount
    if ask.gpu:
        models = state.fleet.model_mask(ask.models)
        yield "device", fits_devices(room.device_free, models, ask.gpu)
    if ask.terms.follows_others:
        yield from topology_filters(state, room, ask, standing(state, ask))


def possible_members(state: State, ask: Ask) -> int:
    """Count the members that an empty fleet could hold, including cordoned and lost nodes.

    The count is exact because members are identical.
    """
    key = (ask.demand, ask.models, ask.constraints, ask.terms)
    known = state.possible.get(key)
    if known is not None:
        assert isinstance(known, int), "the member count cache contains an unexpected type"
        return known
    fleet = state.fleet
    counts = [
        sum(int(fleet.matrix.capacity[row, column]) // amount for row in fleet.providers())
        for column, amount in ask.provider_parts
    ]
    if ask.node_parts:
        counts.append(_possible_on_nodes(state, ask))
    if len(state.possible) >= CACHE_MAX:
        state.possible.clear()
    state.possible[key] = min(counts)
    return min(counts)


def _possible_on_nodes(state: State, ask: Ask) -> int:
    fleet = state.fleet
    mask = fleet.is_node & fleet.constraint_mask(ask.constraints_and_pool)
    mask &= fleet.taints_minded(ask.terms.tolerations) == 0
    rows = np.flatnonzero(mask)
    members = np.full(len(rows), 1 << 40, np.int64)
    for column, amount in ask.node_parts:
        members = np.minimum(members, fleet.matrix.capacity[rows, column] // amount)
    if ask.gpu:
        devices = fleet.model_mask(ask.models)[rows].sum(axis=1)
        if ask.gpu < DEVICE_UNITS:
            members = np.minimum(members, devices * (DEVICE_UNITS // ask.gpu))
        else:
            members = np.minimum(members, devices // (ask.gpu // DEVICE_UNITS))
    return sum(members.tolist())

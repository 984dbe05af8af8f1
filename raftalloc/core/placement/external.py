"""The nodes and capacity that are left to a workflow whose work an external scheduler places."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.bindings import UNPLACED
from raftalloc.core.model.events import (
    CORDONED,
    Event,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
)
from raftalloc.core.placement.timeline import capacity_profile
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.root import State


def ensure_unplaced_node(state: State) -> Iterator[Event]:
    if state.fleet.row(UNPLACED) < 0:
        yield NodeRegistered(UNPLACED, False, (), (), (), True, taints=((UNPLACED, ""),))
        yield NodeStateChanged(UNPLACED, CORDONED)


def remove_unplaced_node(state: State) -> Iterator[Event]:
    """Remove the node once it is empty. A real node of that name would have capacity."""
    node = state.fleet.find(UNPLACED)
    if node and not node.capacity and not state.fleet.allocations[state.fleet.row(UNPLACED)]:
        yield NodeRemoved(UNPLACED)


def in_workflow(state: State, rows: Column, principal: int, workflow: int) -> Mask:
    """Select the allocations of an interned principal and workflow, except for draws."""
    columns = state.allocations.table.columns
    mask: Mask = (columns["principal"][rows] == principal) & (columns["workflow"][rows] == workflow)
    mask &= columns["reservation_id"][rows] == 0
    return mask


def free_without(
    state: State, node: int, rows: Iterable[int], end_ms: int
) -> tuple[Column, Column]:
    """Return a node's least free capacity until `end_ms`, by kind and GPU, if allocations left it."""
    fleet = state.fleet
    allocations = state.allocations
    points = [(0, fleet.matrix.free[node], fleet.device_free[node])]
    if state.reservations.any_upcoming_on(fleet.ids[node]):
        points += [each for each in capacity_profile(state, node) if not 0 < end_ms <= each[0]]
    times, free, device_free = map(np.array, zip(*points, strict=True))
    for row in work.counted(rows, 10):
        ends_ms = allocations.get(row, "ends_ms")
        is_live = times < ends_ms if ends_ms else slice(None)
        for kind, amount, supplier in allocations.parts(row):
            free[is_live, kind] += amount * (supplier == node)
        for device in allocations.devices(row):
            device_free[is_live, device] += allocations.get(row, "device_amount")
    return free.min(axis=0), device_free.min(axis=0)

"""Support allocations whose node an external scheduler, such as kube-scheduler, chooses.

Until that scheduler reports a node, an allocation holds quota and lives on `UNPLACED`: a cordoned
placeholder node without capacity. When it does report one, other allocations of the same workflow
may have to leave that node. `in_workflow` and `free_without` tell what that would free.
"""

from collections.abc import Iterable, Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import (
    CORDONED,
    Event,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
)
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.placement.timeline import capacity_profile
from raftalloc.core.state.root import State


def ensure_unplaced_node(state: State) -> Iterator[Event]:
    """Yield the events that register the placeholder node, if it does not exist."""
    if state.fleet.row(UNPLACED) < 0:
        yield NodeRegistered(
            UNPLACED,
            provider=False,
            capacity=(),
            devices=(),
            attributes=(),
            static=True,  # It sends no heartbeats.
            taints=((UNPLACED, ""),),
        )
        yield NodeStateChanged(UNPLACED, CORDONED)


def remove_unplaced_node(state: State) -> Iterator[Event]:
    """Yield the placeholder's removal once it is empty. A real node of that name would have capacity."""
    node = state.fleet.find(UNPLACED)
    if node and not node.capacity and not state.fleet.allocations[state.fleet.row(UNPLACED)]:
        yield NodeRemoved(UNPLACED)


def in_workflow(state: State, rows: Column, principal: int, workflow: int) -> Mask:
    """Select the allocation `rows` of a principal and workflow, both given as IDs in `state.strings`.

    Allocations from a reservation are left out, because their capacity would return to the reservation.
    """
    columns = state.allocations.table.columns
    mask: Mask = (columns["principal"][rows] == principal) & (columns["workflow"][rows] == workflow)
    mask &= columns["reservation_id"][rows] == 0
    return mask


def free_without(
    state: State, node: int, rows: Iterable[int], end_ms: int
) -> tuple[Column, Column]:
    """Return a node's minimum free capacity until `end_ms` (0 for no end) without the allocation `rows`.

    `node` is a fleet row. The arrays have shapes `(kinds,)` and `(devices,)`.
    """
    fleet = state.fleet
    allocations = state.allocations
    # Free capacity is lowest either now (time 0) or at the start of a reservation.
    points = [(0, fleet.matrix.free[node], fleet.device_free[node])]
    if state.reservations.any_upcoming_on(fleet.ids[node]):
        for start_ms, free_then, devices_then in capacity_profile(state, node):
            has_ended = 0 < end_ms <= start_ms
            if not has_ended:
                points.append((start_ms, free_then, devices_then))
    # Stack the points into new arrays, with one entry per point, that are safe to modify.
    times, free, device_free = map(np.array, zip(*points, strict=True))
    for row in work.counted(rows, 10):
        own_end_ms = allocations.get(row, "ends_ms")
        # Points after the allocation's own end already count its capacity as free. Without an end,
        # it is live at all points.
        is_live = times < own_end_ms if own_end_ms else slice(None)
        for kind, amount, supplier in allocations.parts(row):
            if supplier == node:
                free[is_live, kind] += amount
        for device in allocations.devices(row):
            device_free[is_live, device] += allocations.get(row, "device_amount")
    return free.min(axis=0), device_free.min(axis=0)

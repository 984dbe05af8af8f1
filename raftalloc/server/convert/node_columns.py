"""Render a page of nodes as columns, without creating a message for each."""

from collections import defaultdict
from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.api.v1 import fleet_pb2
from raftalloc.core import work
from raftalloc.core.model.events import READY
from raftalloc.server.convert.responses import NODE_STATES

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.core.state.root import State

PAGE_MAX: Final = 10_000


def build_page(state: State, rows: list[int], limit: int) -> fleet_pb2.ListNodesResponse:
    """Describe the nodes and providers in the first `limit` of these rows of `state.fleet`."""
    fleet = state.fleet
    page = rows[:limit]
    selection = np.array(page, np.intp)
    response = fleet_pb2.ListNodesResponse(
        next_page_after=fleet.ids[page[-1]] if len(rows) > limit else "", index=state.index
    )
    columns = response.columns
    work.spend(len(page))
    columns.node_id.extend([fleet.ids[row] for row in page])
    columns.provider.extend((~fleet.is_node[selection]).tolist())
    columns.state.extend([NODE_STATES[fleet.states[row]] for row in page])
    columns.pool.extend([fleet.pool(row) for row in page])
    columns.allocations_count.extend([fleet.allocations[row] for row in page])
    matrix = fleet.matrix
    for column, kind in enumerate(state.kinds.names):
        capacity = matrix.capacity[selection, column]
        used = matrix.used[selection, column]
        if capacity.any() or used.any():
            work.spend(len(page) // 4)
            reserved, closed, _ = fleet.unallocated_amounts(selection, column)
            columns.kinds.add(
                kind=kind,
                capacity=capacity.tolist(),
                used=used.tolist(),
                reserved=reserved.tolist(),
                out_of_service=closed.tolist() if closed.any() else (),
            )
    if fleet.card_watches or fleet.card_cordons:
        counts = [len(fleet.closed_devices(row)) for row in work.counted(page, 1)]
        columns.out_of_service_count.extend(counts if any(counts) else ())
    columns.gpus.extend(_count_gpus(state, page))
    return response


def _count_gpus(state: State, rows: list[int]) -> Iterable[fleet_pb2.GpuTotal]:
    """Count the GPUs of these nodes by pool, model and status."""
    fleet = state.fleet
    # Nodes with the same pool, device list and readiness can be counted as one array.
    rows_by_group: dict[tuple[str, tuple[str, ...], bool], list[int]] = defaultdict(list)
    work.spend(len(rows))
    for row in rows:
        node = fleet.registered[row]
        if node and node.devices:
            is_ready = fleet.states[row] == READY
            rows_by_group[fleet.pool(row), node.devices, is_ready].append(row)
    totals: dict[tuple[str, str], fleet_pb2.GpuTotal] = {}
    for (pool, models, is_ready), group_rows in work.counted(rows_by_group.items(), 50):
        # Shape (nodes, devices). A GPU that is partly used counts as allocated, not as reserved.
        is_used = fleet.device_used[group_rows] > 0
        is_closed = np.zeros_like(is_used)
        for position, row in enumerate(group_rows):
            if row in fleet.card_cordons or fleet.withheld_cards(row):
                is_closed[position, fleet.closed_devices(row)] = True
        is_used &= ~is_closed
        is_reserved = ~(is_used | is_closed) & (fleet.device_held[group_rows] > 0)
        closed = is_closed.sum(axis=0).tolist()
        allocated = is_used.sum(axis=0).tolist()
        reserved = is_reserved.sum(axis=0).tolist()
        for device, model in enumerate(models):
            total = totals.setdefault((pool, model), fleet_pb2.GpuTotal(pool=pool, model=model))
            total.allocated += allocated[device]
            total.reserved += reserved[device]
            total.out_of_service += closed[device]
            idle = len(group_rows) - allocated[device] - reserved[device] - closed[device]
            if is_ready:
                total.free += idle
            else:
                total.out_of_service += idle
    return totals.values()

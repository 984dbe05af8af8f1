"""The `best_fit` rules for nodes and GPUs, which the slow path and the kernel both call.

A node's *horizon* for a demand is the first reservation start that leaves too little for it:
`FOREVER_MS` if there is none, and 0 if the demand does not fit now. A grant may use the node if it
ends by then. For example, a node has 8 free cores, of which standing reservations take 4 from 10:00
and 3 more from 12:00. Its horizon is 10:00 for 6 cores, 12:00 for 2 cores, and forever for 1 core.

The best node is the one on which the request can run longest. Ties go to the lowest tier (see
`node_filters`), then the least free capacity (`score`), then the earliest registration (`serial`).

A set of GPUs is a signed 64-bit mask, as in the allocation table. `excluded` is such a mask.

The code must stay within numba's subset of Python, and call no other module (see `columnar.jit`).
"""

from typing import Final, NamedTuple

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.columnar.hash_index import IntBuffer
from raftalloc.core.columnar.jit import JitLoop, Octets, OutputColumn
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.spare_capacity import SpareArrays

CLOSED: Final = 255
"""The tier of a node that a filter rules out."""

Table = Column
ColumnMajorTable = Column
TierTable = Octets


class NodeDemand(NamedTuple):
    """A request's kind columns and amounts, its GPU amount, and its row in `NodeFilters`."""

    kinds: Column
    amounts: Column
    gpu: int
    filter: int


class NodeArrays(NamedTuple):
    """The arrays of the fleet and of `NodeFilters` that a search reads.

    Attributes:
        schedulable: A mask of the rows to consider.
        on_node: For each kind column, whether to check it.
    """

    schedulable: Mask
    on_node: Mask
    tiers: Octets
    excluded: Column
    free: Column
    device_free: Column
    score: Column
    serial: Column


def find_best_node(
    demand: NodeDemand, min_end_ms: int, end_ms: int, nodes: NodeArrays, spare: SpareArrays
) -> tuple[int, int]:
    """Return the node on which a demand can run longest, up to `end_ms`, and until when.

    Ties go to the best fit. The node is -1 if none lasts until `min_end_ms`.
    """
    tiers = nodes.tiers[demand.filter]
    best = -1
    best_ms = min_end_ms - 1
    for row in range(len(nodes.schedulable)):
        if tiers[row] == CLOSED or not nodes.schedulable[row]:
            continue
        wins_tie = best >= 0 and ranks_before(row, best, tiers, nodes)
        can_last_longer = best_ms < end_ms
        if (wins_tie or can_last_longer) and fits_now(row, demand, nodes):
            until_ms = node_horizon(row, demand, end_ms, nodes, spare)
            if until_ms > best_ms or (until_ms == best_ms and wins_tie):
                best = row
                best_ms = until_ms
    return best, best_ms


def ranks_before(row: int, other: int, tiers: Octets, nodes: NodeArrays) -> bool:
    """Order nodes by soft taints, then by free capacity, then by registration."""
    if tiers[row] != tiers[other]:
        return bool(tiers[row] < tiers[other])
    if nodes.score[row] != nodes.score[other]:
        return bool(nodes.score[row] < nodes.score[other])
    return bool(nodes.serial[row] < nodes.serial[other])


def fits_now(row: int, demand: NodeDemand, nodes: NodeArrays) -> bool:
    """Return whether a node has the capacity and the GPUs for a demand."""
    return has_capacity(row, demand, nodes.on_node, nodes.free) and (
        demand.gpu == 0
        or has_devices(nodes.device_free[row], nodes.excluded[demand.filter, row], demand.gpu)
    )


def node_horizon(
    row: int, demand: NodeDemand, until_ms: int, nodes: NodeArrays, spare: SpareArrays
) -> int:
    """Return the horizon of a node that fits now, or `until_ms` if that is earlier."""
    if len(spare.counts) == 0:
        return until_ms
    for part in range(len(demand.kinds)):
        if nodes.on_node[demand.kinds[part]]:
            until_ms = first_shortage(
                row, demand.kinds[part], demand.amounts[part], until_ms, spare
            )
    if demand.gpu == 0:
        return until_ms
    excluded = nodes.excluded[demand.filter, row]
    return min(until_ms, device_horizon(row, demand.gpu, excluded, nodes.device_free, spare))


def first_shortage(row: int, kind: int, amount: int, until_ms: int, spare: SpareArrays) -> int:
    """Return the first start at which a row has less than `amount`, or `until_ms` if earlier."""
    for point in range(spare.first[row], spare.first[row] + spare.counts[row]):
        if spare.times[point] >= until_ms:
            break
        if spare.free[kind, point] < amount:
            return int(spare.times[point])
    return until_ms


def device_horizon(row: int, gpu: int, excluded: int, free: Column, spare: SpareArrays) -> int:
    """Return the first reservation start at which too few of a node's usable GPUs are left.

    A grant cannot change GPUs, so one that is short at any start stays excluded afterwards.
    """
    for point in range(spare.first[row], spare.first[row] + spare.counts[row]):
        for device in range(free.shape[1]):
            if spare.device_free[point, device] < min(gpu, DEVICE_UNITS):
                excluded |= bit(device)
        if not has_devices(free[row], excluded, gpu):
            return int(spare.times[point])
    return FOREVER_MS


def has_capacity(row: int, demand: NodeDemand, on_node: Mask, free: Column) -> bool:
    """Return whether `free[row]` has enough of every node-scoped kind."""
    for part in range(len(demand.kinds)):
        kind = demand.kinds[part]
        if on_node[kind] and free[row, kind] < demand.amounts[part]:
            return False
    return True


def has_devices(free: IntBuffer, excluded: int, gpu: int) -> bool:
    """Return whether a node's GPUs can supply a fraction of one, or enough whole ones."""
    units = min(gpu, DEVICE_UNITS)
    available = 0
    for device in range(len(free)):
        if free[device] >= units and not excluded >> device & 1:
            available += units
    return available >= gpu


def pick_devices(free: IntBuffer, excluded: int, gpu: int) -> int:
    """Return the fullest GPU that fits a fraction, or the first whole ones; 0 if there are none."""
    units = min(gpu, DEVICE_UNITS)
    picked = 0
    missing = gpu // units
    least_free = DEVICE_UNITS + 1
    for device in range(len(free)):
        if free[device] < units or excluded >> device & 1:
            continue
        if missing > 0:
            picked |= bit(device)
            missing -= 1
            least_free = free[device]
        elif free[device] < least_free:  # Only for a fraction, since whole GPUs are equally free.
            picked = bit(device)
            least_free = free[device]
    return 0 if missing > 0 else picked


def add_to_devices(amounts: IntBuffer, devices: int, units: int) -> None:
    """Add signed `units` to each GPU in the mask `devices`."""
    for device in range(len(amounts)):
        if devices >> device & 1:
            amounts[device] += units


def bit(position: int) -> int:
    """Return a signed 64-bit mask with one bit set."""
    return 1 << position if position < 63 else -1 << 63


COMPILED: Final = (
    find_best_node, ranks_before, fits_now, node_horizon, first_shortage, device_horizon,
    has_capacity, has_devices, pick_devices, add_to_devices, bit,
)  # fmt: skip
"""Functions compiled into the fast-path kernel."""

_EMPTY: Final = np.zeros(0, np.int64)
_NO_ROWS: Final = np.zeros(0, np.bool_)
_MATRIX: Final = np.zeros((2, 2), np.int64)
NO_NODES: Final = NodeArrays(
    _NO_ROWS, _NO_ROWS, _MATRIX.astype(np.uint8), _MATRIX, _MATRIX.T, _MATRIX, _EMPTY, _EMPTY
)
"""An empty fleet with the array types of a real one."""


def find_best_node_in_arrays(
    kinds: OutputColumn, amounts: OutputColumn, gpu: int, node_filter: int, end_ms: int,
    schedulable: Mask, on_node: Mask, tiers: TierTable, excluded: Table,
    free: ColumnMajorTable, device_free: Table, score: OutputColumn, serial: OutputColumn,
    first: OutputColumn, counts: OutputColumn, rows: OutputColumn, times: OutputColumn,
    spare_free: Table, spare_device_free: Table,
) -> int:  # fmt: skip
    """Take the fields of `NodeDemand`, `NodeArrays` and `SpareArrays`, and return the best node until `end_ms`.

    numba checks the types of plain arrays several times faster than those of named tuples.
    """
    demand = NodeDemand(kinds, amounts, gpu, node_filter)
    nodes = NodeArrays(schedulable, on_node, tiers, excluded, free, device_free, score, serial)
    spare = SpareArrays(first, counts, rows, times, spare_free, spare_device_free)
    node, _ = find_best_node(demand, end_ms, end_ms, nodes, spare)
    return node


best_node: Final = JitLoop(
    find_best_node_in_arrays,
    samples={"TierTable": NO_NODES.tiers, "Table": _MATRIX, "ColumnMajorTable": NO_NODES.free},
)
"""`find_best_node` for the slow path."""

"""Select GPU devices within a node, restricted to the requested models.

GPU amounts are in units of a thousandth of a device. An amount below 1000 is a fraction of one
device and uses best fit, unless its policy spreads. Larger amounts take the lowest-numbered devices
that are entirely free.

For example, four devices have 1000, 600, 400 and 1000 units free. A request for 500 takes device 1,
and one for 2000 takes devices 0 and 3. A request for 3000 does not fit, although 3000 are free.

`device_free` is the free units by node and device, shape `(rows, devices)`. `models` is a mask of the
same shape, true where a device exists and has an acceptable model.
"""

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.placement.demand import Demand, spreads_share
from raftalloc.core.state.allocations.table import unpack_devices
from raftalloc.core.state.fleet.node_search import pick_devices
from raftalloc.core.state.root import State

INFEASIBLE = 1 << 40
"""A shortfall larger than any node's GPU capacity."""
Devices = tuple[tuple[int, int], ...]
"""`(device number, units)` for each selected device."""


def split_gpu(gpu: int) -> tuple[int, int]:
    """Split a GPU amount into the units per device and the number of devices."""
    if gpu < DEVICE_UNITS:
        return gpu, 1
    return DEVICE_UNITS, gpu // DEVICE_UNITS


def fits_devices(device_free: Column, models: Mask, gpu: int) -> Mask:
    """Return a `(rows,)` mask of nodes whose matching devices can satisfy `gpu`."""
    fits: Mask
    if gpu < DEVICE_UNITS:
        fits = _count_per_row((device_free >= gpu) & models) > 0
    else:
        whole = _count_per_row((device_free == DEVICE_UNITS) & models)
        fits = whole * DEVICE_UNITS >= gpu
    return fits


def _count_per_row(mask: Mask) -> Column:
    """Count the true cells of each row, eight at a time: NumPy is slow to reduce short rows."""
    cells: NDArray[np.generic] = mask
    # A boolean is one byte with at most one bit set, so the bit count of a 64-bit word counts eight cells.
    if mask.shape[1] % 8 == 0 and mask.flags.c_contiguous:
        cells = np.bitwise_count(mask.view(np.uint64))
    counts = np.zeros(len(mask), np.int64)
    for column in cells.T:
        counts += column
    return counts


def device_shortfall(device_free: Column, models: Mask, gpu: int) -> Column:
    """Return the fewest GPU units that each node must free, shape `(rows,)`.

    Nodes with too few matching devices get `INFEASIBLE`.
    """
    # A member needs `count` devices, so the cheapest are the `count` that lack the fewest units.
    per_device, count = split_gpu(gpu)
    if count > device_free.shape[1]:
        return np.full(len(device_free), INFEASIBLE, np.int64)
    missing = np.maximum(per_device - device_free, 0)
    smallest_first = np.sort(np.where(models, missing, INFEASIBLE), axis=1)
    total: Column = smallest_first[:, :count].sum(axis=1)
    return np.minimum(total, INFEASIBLE)


def choose_by_policy(state: State, demand: Demand, free: Column, models: Mask) -> Devices | None:
    """Select a member's devices as `choose_devices` does, but the emptiest for a share that spreads."""
    if spreads_share(state, demand):
        models = models & (free == free[models].max(initial=0))
    return choose_devices(free, models, demand.gpu)


def choose_devices(free: NDArray[np.int64], models: Mask, gpu: int) -> Devices | None:
    """Select devices on one node, or return None. Both arrays have shape `(devices,)`."""
    usable = [
        units if is_model else 0
        for units, is_model in zip(free.tolist(), models.tolist(), strict=True)
    ]
    no_exclusions = 0  # Devices of other models already appear to have nothing free.
    picked = unpack_devices(pick_devices(usable, no_exclusions, gpu))
    if not picked:
        return None
    per_device = min(gpu, DEVICE_UNITS)
    return tuple([(device, per_device) for device in picked])

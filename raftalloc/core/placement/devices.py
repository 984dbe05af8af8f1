"""Select GPU devices within a node, restricted to the requested models.

An amount below 1000 is a fraction of one device and uses best fit. Larger amounts take the
lowest-numbered devices that are entirely free.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.state.allocations.table import unpack_devices
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.fleet.node_search import pick_devices

INFEASIBLE = 1 << 40
"""A shortfall larger than any node's GPU capacity."""
Devices = tuple[tuple[int, int], ...]
"""`(device number, units)` for each selected device."""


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
    per_device, count = (gpu, 1) if gpu < DEVICE_UNITS else (DEVICE_UNITS, gpu // DEVICE_UNITS)
    if count > device_free.shape[1]:
        return np.full(len(device_free), INFEASIBLE, np.int64)
    shortfall = np.sort(
        np.where(models, np.maximum(per_device - device_free, 0), INFEASIBLE), axis=1
    )
    total: Column = shortfall[:, :count].sum(axis=1)
    return np.minimum(total, INFEASIBLE)


def choose_devices(free: NDArray[np.int64], models: Mask, gpu: int) -> Devices | None:
    """Select devices on one node, or return None. Both arrays have shape `(devices,)`."""
    usable = [
        units * is_model for units, is_model in zip(free.tolist(), models.tolist(), strict=True)
    ]
    picked = unpack_devices(pick_devices(usable, 0, gpu))
    return tuple([(device, min(gpu, DEVICE_UNITS)) for device in picked]) or None

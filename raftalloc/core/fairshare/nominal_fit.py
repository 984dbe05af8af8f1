"""The columns in which requests are compared with nominal quotas."""

from typing import NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.state.root import State

FULL = 1 << 20
"""The scale of fractions of a nominal quota or of the fleet."""


class Requests(NamedTuple):
    """The heads of the buckets in `slots`, where -1 stands for the request `new`.

    Attributes:
        rows: Their quotas.
        needs: The least that they start with, of shape (requests, kinds).
        totals: The fleet's capacity by kind.
        has_nominal: Whether any quota has a nominal, by kind.
    """

    slots: Column
    new: Queued | None
    rows: Column
    needs: Column
    is_draw: Mask
    totals: Column
    has_nominal: Mask

    def by_gpu_models(self, state: State) -> dict[tuple[str, ...], list[int]]:
        """Group the indexes of the requests that accept only some GPU models."""
        queue = state.queue
        groups: dict[tuple[str, ...], list[int]] = {}
        for index in work.counted(np.flatnonzero(self.needs[:, GPU_COLUMN]).tolist(), 1):
            slot = self.slots.item(index)
            queued = self.new if slot < 0 else queue.requests[queue.buckets.head.item(slot)].queued
            if queued and queued.gpu_models:
                groups.setdefault(queued.gpu_models, []).append(index)
        return groups


class Fit(NamedTuple):
    """One quota's nominal and load, as they apply to each request.

    Attributes:
        nominal: Its nominal, of shape (requests, kinds). Likewise its `load`.
        deciding: The kind of which it must have a nominal.
        used: Orders the requests that fit, lowest first. It is below `2 * FULL`.
    """

    nominal: Column
    load: Column
    deciding: Column
    used: Column


def nominal_amounts(state: State, rows: Column) -> Column:
    """Return the (rows, kinds) nominal quotas. Those of GPU models stand in for a missing one of `gpu`."""
    amounts: Column = state.quotas.lending.quota[rows, : len(state.kinds)]
    if models := list(state.kinds.models):
        gpus = amounts[:, GPU_COLUMN]
        amounts[:, GPU_COLUMN] = np.where(gpus > 0, gpus, amounts[:, models].sum(axis=1))
        amounts[:, models] = 0
    return amounts


def fractions(amounts: Column, wholes: Column) -> Column:
    """Return `amounts / wholes` on the scale `FULL`, capped at 1, and 0 where a whole is 0."""
    divisor = wholes // (1 << 40) + 1  # Keeps the product within 64 bits.
    scaled = np.minimum(amounts, wholes) // divisor * FULL
    fractions: Column = scaled // np.maximum(wholes // divisor, 1)
    return fractions

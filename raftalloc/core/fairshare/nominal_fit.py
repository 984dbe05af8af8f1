"""The arrays with which `nominal` tests whether pending requests fit in nominal (guaranteed) quotas."""

from typing import NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.state.root import State

FULL = 1 << 20
"""Stands for 100%. Fractions are integers, so that all replicas compute the same values."""
NEW_SLOT = -1
"""The bucket slot of a request that is not queued yet. As an index, it selects that request, which comes last."""


class Requests(NamedTuple):
    """The requests to rank: the first of each queue bucket, and perhaps a new one."""

    slots: Column  # Each request's bucket slot, or `NEW_SLOT`.
    new: Queued | None  # The request in `NEW_SLOT`.
    rows: Column  # The row of the quota that each request is charged to.
    needs: Column  # The smallest amounts with which each request can start: (requests, kinds).
    is_draw: Mask  # Whether each request draws from a reservation that it names.
    totals: Column  # The fleet's capacity of each kind.
    has_nominal: Mask  # For each kind, whether any quota guarantees some of it.

    def by_gpu_models(self, state: State) -> dict[tuple[str, ...], list[int]]:
        """Group the indexes of the requests that accept only some GPU models."""
        queue = state.queue
        groups: dict[tuple[str, ...], list[int]] = {}
        for index in work.counted(np.flatnonzero(self.needs[:, GPU_COLUMN]).tolist(), 1):
            slot = self.slots.item(index)
            is_new = slot == NEW_SLOT
            queued = self.new if is_new else queue.requests[queue.buckets.head.item(slot)].queued
            if queued and queued.gpu_models:
                groups.setdefault(queued.gpu_models, []).append(index)
        return groups


class Fit(NamedTuple):
    """Pairs each request with one quota: its own, or an ancestor of that.

    A request fits only if the quota guarantees some of its `required_kind`. For example, a
    guarantee of cores gives no precedence to a request that waits for a GPU.
    """

    nominal: Column  # The amounts that the quota guarantees: (requests, kinds).
    load: Column  # The usage that counts against those amounts: (requests, kinds).
    required_kind: Column  # A kind column for each request.
    usage_rank: Column  # Rises with `load / nominal`, and is below `2 * FULL`. Lowest goes first.


def nominal_amounts(state: State, rows: Column) -> Column:
    """Return the (rows, kinds) nominal quotas. A quota without one for `gpu` gets the sum of its GPU models."""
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
    result: Column = scaled // np.maximum(wholes // divisor, 1)
    return result

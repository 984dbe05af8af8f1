"""Measure what allocations hold of one kind on certain providers or GPUs."""

from typing import NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import GPU_COLUMN, PROVIDER
from raftalloc.core.state.root import State


def has_own_share(state: State, kind: int) -> bool:
    """Return whether a kind is a provider's or the GPU. The other kinds on nodes are shared together."""
    return kind == GPU_COLUMN or state.kinds.scopes[kind] == PROVIDER


class Units(NamedTuple):
    """The units of a kind in some places. Valid until a node or provider is registered or removed.

    Attributes:
        places: A `(rows,)` mask of providers, a `(rows, devices)` mask of GPUs, or None for all.
    """

    kind: int
    places: Mask | None

    def held_by(self, state: State, row: int) -> int:
        """Return the amount that one allocation holds."""
        allocations = state.allocations
        for kind, amount, supplier in allocations.parts(row):
            if kind != self.kind:
                continue
            if self.places is None:
                return amount
            if kind != GPU_COLUMN:
                return amount if self.places[supplier] else 0
            cards = sum(self.places.item(supplier, device) for device in allocations.devices(row))
            return cards * allocations.get(row, "device_amount")
        return 0

    def held_by_each(self, state: State, rows: Column) -> Column:
        """Return `held_by` for many allocations."""
        work.spend(30 + len(rows) // 30)
        columns = state.allocations.table.columns
        held = np.zeros(len(rows), np.int64)
        for position in range(columns["kind_count"][rows].max(initial=0)):
            (indexes,) = (columns["kinds"][:, position][rows] == self.kind).nonzero()
            if len(indexes):
                held[indexes] += self._held_at(state, rows[indexes], position)
        return held

    def _held_at(self, state: State, rows: Column, position: int) -> Column:
        columns = state.allocations.table.columns
        amounts: Column = columns["amounts"][rows, position]
        if self.places is None:
            return amounts
        is_selected = self.places[columns["suppliers"][rows, position]]
        if self.kind == GPU_COLUMN:
            is_held = columns["devices"][rows, None] >> np.arange(self.places.shape[1]) & 1
            amounts = (is_held & is_selected).sum(axis=1) * columns["device_amount"][rows]
        else:
            amounts *= is_selected
        return amounts

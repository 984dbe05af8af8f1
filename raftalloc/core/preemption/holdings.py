"""Summarize some allocations by node. A victim search does this once for all of its candidates."""

from __future__ import annotations

from functools import cached_property

import numpy as np

from raftalloc.core import work
from raftalloc.core.placement.demand import Demand
from raftalloc.core.preemption.eligibility import column
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.root import State


class Holdings:
    """Amounts of a demand's node kinds held by the allocations in `rows`, by fleet row.

    Attributes:
        hosts: Each allocation's node, or -1.
        totals: The sum of each kind.
    """

    def __init__(self, state: State, demand: Demand, rows: Column) -> None:
        work.spend(50 + len(rows) // 20)
        self._state = state
        self.rows = rows
        self.hosts = column(state, "node").take(rows).astype(np.int64)
        self._amounts = {kind: np.zeros(len(rows), np.int64) for kind, _ in demand.node_parts}
        kinds = column(state, "kinds")
        amounts = column(state, "amounts")
        for position in range(column(state, "kind_count").take(rows).max(initial=0)):
            held_kinds = kinds[:, position].take(rows)
            held = amounts[:, position].take(rows)
            for kind, found in self._amounts.items():
                # Unused positions hold an amount of 0.
                if (is_kind := held_kinds == kind).any():
                    found += held * is_kind
        self.totals = {kind: self.by_node(np.add, found) for kind, found in self._amounts.items()}

    def by_node(self, reduce: np.ufunc, values: Column, initial: int = 0) -> Column:
        """Reduce one value per allocation to one per node."""
        work.spend(len(values) // 100)
        # The extra last element collects the allocations without a node.
        reduced = np.full(len(self._state.fleet.is_node) + 1, initial, np.int64)
        reduce.at(reduced, self.hosts, values)
        return reduced[:-1]

    def largest(self, kind: int) -> Column:
        """Return the largest single amount of a kind, and at least 1."""
        return self.by_node(np.maximum, self._amounts[kind], 1)

    @cached_property
    def device_units(self) -> Column:
        """The units held of each GPU, shape `(fleet rows, devices)`."""
        state = self._state
        units = np.zeros_like(self._state.fleet.device_free)
        rows = self.rows[column(state, "devices").take(self.rows) != 0]
        nodes, masks, each = (column(state, c)[rows] for c in ("node", "devices", "device_amount"))
        for device in range(units.shape[1] if len(rows) else 0):
            np.add.at(units[:, device], nodes, (masks >> device & 1) * each)
        return units

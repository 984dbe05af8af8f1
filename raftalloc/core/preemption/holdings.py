"""Total what a set of allocations holds on each node, which is what preempting them all would free.

A victim search does this once for all of its candidates, and again for each lower tier of `ranking`.
"""

from functools import cached_property

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.placement.demand import Demand
from raftalloc.core.preemption.eligibility import column
from raftalloc.core.state.root import State


class Holdings:
    """Amounts of a demand's node kinds held by the allocations in `rows`, by fleet row.

    Attributes:
        rows: The rows of the allocation table.
        hosts: The fleet row of each one's node, or -1 if it uses only providers.
        totals: For each kind, its sum on every node.
    """

    def __init__(self, state: State, demand: Demand, rows: Column) -> None:
        work.spend(50 + len(rows) // 20)
        self._state = state
        self.rows = rows
        self.hosts = column(state, "node").take(rows).astype(np.int64)
        # For each kind, the amount that each of `rows` holds.
        self._amounts = {kind: np.zeros(len(rows), np.int64) for kind, _ in demand.node_parts}
        kinds = column(state, "kinds")
        amounts = column(state, "amounts")
        # `kinds` and `amounts` are parallel `(allocations, positions)` arrays, and a kind can be at any
        # position. So read one position of all allocations at a time.
        positions = column(state, "kind_count").take(rows).max(initial=0)
        for position in range(positions):
            held_kinds = kinds[:, position].take(rows)
            held = amounts[:, position].take(rows)
            for kind, by_allocation in self._amounts.items():
                is_kind = held_kinds == kind
                if is_kind.any():
                    by_allocation += held * is_kind  # Unused positions hold an amount of 0.
        self.totals = {
            kind: self.by_node(np.add, by_allocation)
            for kind, by_allocation in self._amounts.items()
        }

    def by_node(self, reduce: np.ufunc, values: Column, initial: int = 0) -> Column:
        """Reduce one value per allocation to one per node."""
        work.spend(len(values) // 100)
        # A host of -1 indexes the extra last element, which is then dropped.
        reduced = np.full(len(self._state.fleet.is_node) + 1, initial, np.int64)
        reduce.at(reduced, self.hosts, values)
        return reduced[:-1]

    def largest(self, kind: int) -> Column:
        """Return each node's largest single amount of a kind, and at least 1 so that it can be a divisor."""
        return self.by_node(np.maximum, self._amounts[kind], initial=1)

    @cached_property
    def device_units(self) -> Column:
        """The units held of each GPU, shape `(fleet rows, devices)`."""
        units = np.zeros_like(self._state.fleet.device_free)
        add_device_units(self._state, self.rows, units)
        return units


def add_device_units(state: State, rows: Column, totals: Column) -> None:
    """Add the GPU units that the allocation `rows` hold to a `(fleet rows, devices)` array."""
    # The `devices` column is a bit mask of GPU numbers. An allocation holds the same units of each.
    rows = rows[column(state, "devices").take(rows) != 0]
    if not len(rows):
        return
    nodes = column(state, "node")[rows]
    device_bits = column(state, "devices")[rows]
    units_per_device = column(state, "device_amount")[rows]
    for device in range(totals.shape[1]):
        uses_device = (device_bits >> device) & 1
        np.add.at(totals[:, device], nodes, uses_device * units_per_device)

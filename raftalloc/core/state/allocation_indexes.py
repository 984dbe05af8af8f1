"""Derived indexes over the allocation table, by supplier and by label.

The supplier index keeps an array-backed doubly linked list per node or provider. Each element is
one part (resource kind) of an allocation, encoded as `1 + PARTS_MAX * row + position`. Zero is the
null link, so zeroed arrays are empty. If a supplier provides several parts of an allocation, only
the first is linked.

The fast-path kernel calls `link_part` and `unlink_part`, so they must compile with Numba.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, cast

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.table import grown
from raftalloc.core.model.nested import nested_of_text
from raftalloc.core.model.placement_spec import Label
from raftalloc.core.model.quantities import KINDS_PER_REQUEST_MAX

PLACES: Final = KINDS_PER_REQUEST_MAX
_ROWS_MIN: Final = 64


class Served:
    """Allocation rows by supplier. `heads` is (suppliers,); the links are (rows, PARTS_MAX)."""

    __slots__ = ("_cells", "after", "before", "first")

    def __init__(self) -> None:
        self.first: Column = np.zeros(_ROWS_MIN, np.int32)
        self.after: Column = np.zeros((0, PLACES), np.int32, order="F")
        self.before: Column = self.after.copy(order="F")
        self._look_at_cells()

    def make_room(self, rows: int, suppliers: int) -> None:
        """Grow the arrays to fit `rows` allocations and `suppliers` fleet rows."""
        if len(self.after) < rows:
            self.after, self.before = grown(self.after, rows), grown(self.before, rows)
        while len(self.first) < suppliers:
            self.first = grown(self.first, 2 * len(self.first))
        if len(self._cells[0]) < len(self.first) or self._cells[1].shape != self.after.shape:
            self._look_at_cells()

    def rows(self, supplier: int) -> list[int]:
        """Return a supplier's allocation rows, in unspecified order."""
        first, after, _ = self._cells
        part = first[supplier] if 0 <= supplier < len(first) else 0
        found = []
        while part:
            row, place = divmod(part - 1, PLACES)
            found.append(row)
            part = after[row, place]
        return found

    def put(self, row: int, suppliers: Sequence[int]) -> None:
        """Index an allocation, given the supplier of each part."""
        for place, supplier in _first_places(suppliers):
            self.make_room(0, supplier + 1)
            hang(row, place, supplier, *self._cells)

    def take(self, row: int, suppliers: Sequence[int]) -> None:
        """Undo `add`."""
        for place, supplier in _first_places(suppliers):
            unhang(row, place, supplier, *self._cells)

    def fill(self, rows: Column, places: Column, suppliers: Column) -> None:
        """Rebuild the lists from parallel arrays with one part per allocation and supplier."""
        self.first = np.zeros(len(self.first), np.int32)
        self.after = np.zeros((len(self.after), PLACES), np.int32, order="F")
        self.before = np.zeros((len(self.after), PLACES), np.int32, order="F")
        self._look_at_cells()
        if not len(rows):
            return
        self.make_room(0, int(suppliers.max()) + 1)
        order = suppliers.argsort(kind="stable")
        rows, places, suppliers = rows[order], places[order], suppliers[order]
        parts, same = 1 + PLACES * rows + places, suppliers[1:] == suppliers[:-1]
        self.after[rows[:-1][same], places[:-1][same]] = parts[1:][same]
        self.before[rows[1:][same], places[1:][same]] = parts[:-1][same]
        begins = np.append(True, ~same)
        self.first[suppliers[begins]] = parts[begins]

    def _look_at_cells(self) -> None:
        self._cells = self.first.data, self.after.data, self.before.data


def _first_places(suppliers: Sequence[int]) -> list[tuple[int, int]]:
    """Return (position, supplier) for the first occurrence of each supplier."""
    return [
        (place, supplier)
        for place, supplier in enumerate(suppliers)
        if not place or supplier not in suppliers[:place]
    ]


def hang(row: int, place: int, supplier: int, first: Any, after: Any, before: Any) -> None:
    """Insert a part at the head of a supplier's list."""
    part, other = 1 + PLACES * row + place, first[supplier]
    if other > 0:
        after[row, place] = other
        before[(other - 1) // PLACES, (other - 1) % PLACES] = part
    first[supplier] = part


def unhang(row: int, place: int, supplier: int, first: Any, after: Any, before: Any) -> None:
    """Remove a part from a supplier's list."""
    later, earlier = after[row, place], before[row, place]
    if later > 0:
        before[(later - 1) // PLACES, (later - 1) % PLACES] = earlier
        after[row, place] = 0
    if earlier > 0:
        after[(earlier - 1) // PLACES, (earlier - 1) % PLACES] = later
        before[row, place] = 0
    else:
        first[supplier] = later


class Labelled:
    """Allocation rows by label."""

    def __init__(self) -> None:
        self._rows: dict[Label, dict[int, None]] = {}

    def add(self, row: int, labels: tuple[Label, ...]) -> None:
        for label in labels:
            self._rows.setdefault(label, {})[row] = None

    def remove(self, row: int, labels: tuple[Label, ...]) -> None:
        for label in labels:
            rows = self._rows[label]
            del rows[row]
            if not rows:
                del self._rows[label]

    def rows(self, label: Label) -> list[int]:
        """Return the rows that carry a label, in unspecified order."""
        return list(self._rows.get(label, ()))


def labels_of_text(text: str) -> tuple[Label, ...]:
    """Decode an allocation's labels from their interned string."""
    return cast("tuple[Label, ...]", nested_of_text(tuple[Label, ...], text))

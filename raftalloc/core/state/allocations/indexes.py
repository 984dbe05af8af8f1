"""Derived indexes over the allocation table, by supplier and by label.

The supplier index keeps an array-backed doubly linked list per node or provider. Each element is
one part (resource kind) of an allocation, encoded as `1 + PARTS_MAX * row + position`. Zero is the
null link, so zeroed arrays are empty. If a supplier provides several parts of an allocation, only
the first is linked. `row` is the allocation's row in the table, `position` is the part's index within
the allocation, and a supplier is identified by its fleet row.

For example, the allocations in rows 0 and then 2 take their first part from supplier 5. New parts go
to the front, so `heads[5]` is `1 + 2 * PARTS_MAX`, `next_links[2, 0]` is 1, and `next_links[0, 0]` is 0.

The fast-path kernel calls `link_part` and `unlink_part`, so they must compile with Numba. They
are plain functions for that reason, and accept either arrays or memoryviews.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, cast

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.table import grow_column
from raftalloc.core.model.nested import decode_nested
from raftalloc.core.model.quantities import KINDS_PER_REQUEST_MAX
from raftalloc.core.model.scheduling.placement_spec import Label

PARTS_MAX: Final = KINDS_PER_REQUEST_MAX
_ROWS_MIN: Final = 64


class SupplierIndex:
    """Allocation rows by supplier. `heads` is (suppliers,); the links are (rows, PARTS_MAX)."""

    __slots__ = ("_views", "heads", "next_links", "prev_links")

    def __init__(self) -> None:
        self.heads: Column = np.zeros(_ROWS_MIN, np.int32)
        self.next_links: Column = np.zeros((0, PARTS_MAX), np.int32, order="F")
        self.prev_links: Column = self.next_links.copy(order="F")
        self._rebind_views()

    def ensure_size(self, rows: int, suppliers: int) -> None:
        """Grow the arrays to fit `rows` allocations and `suppliers` fleet rows. They never shrink."""
        if len(self.next_links) < rows:
            self.next_links = grow_column(self.next_links, rows)
            self.prev_links = grow_column(self.prev_links, rows)
        while len(self.heads) < suppliers:
            self.heads = grow_column(self.heads, 2 * len(self.heads))
        # Growing replaces an array, which leaves its view on the old one.
        heads_view, links_view, _ = self._views
        if len(heads_view) < len(self.heads) or links_view.shape != self.next_links.shape:
            self._rebind_views()

    def rows(self, supplier: int) -> list[int]:
        """Return a supplier's allocation rows, in unspecified order."""
        heads, next_links, _ = self._views
        part = heads[supplier] if 0 <= supplier < len(heads) else 0
        allocation_rows = []
        while part:
            row, position = divmod(part - 1, PARTS_MAX)
            allocation_rows.append(row)
            part = next_links[row, position]
        return allocation_rows

    def add(self, row: int, suppliers: Sequence[int]) -> None:
        """Index an allocation, given the supplier of each part."""
        for supplier in dict.fromkeys(suppliers):
            if supplier >= len(self.heads):
                self.ensure_size(rows=0, suppliers=supplier + 1)
            link_part(row, suppliers.index(supplier), supplier, *self._views)

    def remove(self, row: int, suppliers: Sequence[int]) -> None:
        """Undo `add`."""
        for supplier in dict.fromkeys(suppliers):
            unlink_part(row, suppliers.index(supplier), supplier, *self._views)

    def rebuild(self, rows: Column, positions: Column, suppliers: Column) -> None:
        """Rebuild the lists from parallel arrays with one part per allocation and supplier."""
        self.heads = np.zeros(len(self.heads), np.int32)
        self.next_links = np.zeros((len(self.next_links), PARTS_MAX), np.int32, order="F")
        self.prev_links = np.zeros((len(self.next_links), PARTS_MAX), np.int32, order="F")
        self._rebind_views()
        if not len(rows):
            return
        self.ensure_size(rows=0, suppliers=int(suppliers.max()) + 1)
        order = suppliers.argsort(kind="stable")
        rows = rows[order]
        positions = positions[order]
        suppliers = suppliers[order]
        parts = 1 + PARTS_MAX * rows + positions
        # After sorting, link each part to the next one if they have the same supplier.
        # `[:-1]` selects the earlier part of each adjacent pair, and `[1:]` the later.
        same = suppliers[1:] == suppliers[:-1]
        self.next_links[rows[:-1][same], positions[:-1][same]] = parts[1:][same]
        self.prev_links[rows[1:][same], positions[1:][same]] = parts[:-1][same]
        is_head = np.append(True, ~same)
        self.heads[suppliers[is_head]] = parts[is_head]

    def _rebind_views(self) -> None:
        # Single values are faster to reach through a memoryview than through an array.
        self._views = self.heads.data, self.next_links.data, self.prev_links.data


def link_part(
    row: int, position: int, supplier: int, heads: Any, next_links: Any, prev_links: Any
) -> None:
    """Insert a part at the head of a supplier's list. Its links must be zero, as `unlink_part` leaves them."""
    part = 1 + PARTS_MAX * row + position
    old_head = heads[supplier]
    if old_head > 0:
        next_links[row, position] = old_head
        prev_links[(old_head - 1) // PARTS_MAX, (old_head - 1) % PARTS_MAX] = part
    heads[supplier] = part


def unlink_part(
    row: int, position: int, supplier: int, heads: Any, next_links: Any, prev_links: Any
) -> None:
    """Remove a part from a supplier's list."""
    next_part = next_links[row, position]
    prev_part = prev_links[row, position]
    if next_part > 0:
        prev_links[(next_part - 1) // PARTS_MAX, (next_part - 1) % PARTS_MAX] = prev_part
        next_links[row, position] = 0
    if prev_part > 0:
        next_links[(prev_part - 1) // PARTS_MAX, (prev_part - 1) % PARTS_MAX] = next_part
        prev_links[row, position] = 0
    else:
        heads[supplier] = next_part


class NodeCounts(NamedTuple):
    """The cached counts for one label. Each array is indexed by fleet row.

    Attributes:
        matching: Allocations with the label.
        total: All allocations.
        versions: `Matrix.row_versions` when the row was counted, to detect stale counts.
    """

    matching: Column
    total: Column
    versions: Column


class LabelIndex:
    """Allocation rows by label."""

    def __init__(self) -> None:
        # The inner dictionaries serve as sets with a deterministic order.
        self._rows: dict[Label, dict[int, None]] = {}
        # Derived: the cache of `placement.label_counts`, by label and tenant.
        self.node_counts: dict[tuple[Label, str], NodeCounts] = {}

    def add(self, row: int, labels: tuple[Label, ...]) -> None:
        for label in labels:
            self._rows.setdefault(label, {})[row] = None

    def remove(self, row: int, labels: tuple[Label, ...]) -> None:
        for label in labels:
            rows = self._rows[label]
            del rows[row]
            if not rows:
                del self._rows[label]

    def count_among(self, label: Label, rows: Sequence[int]) -> int:
        """Return how many of `rows` carry a label."""
        return sum(map(self._rows.get(label, {}).__contains__, rows))

    def rows(self, label: Label) -> list[int]:
        """Return the rows that carry a label, in unspecified order."""
        return list(self._rows.get(label, ()))


def decode_labels(text: str) -> tuple[Label, ...]:
    """Decode an allocation's labels from the text that its `labels` column refers to."""
    return cast("tuple[Label, ...]", decode_nested(tuple[Label, ...], text))

"""The table of active allocations: a struct of arrays with a free list.

An allocation has up to `KINDS_PER_REQUEST_MAX` parts, each a kind, an amount and a supplier (node
or provider). Its GPUs are a 64-bit mask, with `device_amount` units on each.

Its deadline is the earliest nonzero value of `ends_ms` (duration), `expires_ms` (lease),
`preempt_ms` and `migrate_ms`.

Snapshots store the column names, so some terse ones remain:

- `agent`, `workflow`, `agent_type`, `principal` and `labels` are numbers in the `StringPool`. So are
  two encoded records: `wish`, the parts of the request that are needed to place the allocation again,
  and `again`, how to requeue it after a preemption. Each is 0 if there is none.
- `protected` marks a non-preemptible allocation. `preemptor` is set on a victim, to the ID of
  whatever preempts it at `preempt_ms`. It is negative for a quota.
- `quota` and `node` are rows. `node` is -1 for an allocation that uses only providers.
- `token` is the fencing token, and `index` the log index of the grant.
- During a migration, `replacement` is set on the original and `replaces` on the replacement. Each
  holds the ID of the other. `migrate_ms` is the original's deadline, or the replacement's once the
  migration is called off. `moves_for_drain` marks an original that follows a drain's deadline.
- `end_imposed` and `shared_draw` are the flags of `Granted`. The first is cleared with the end, and the
  second with `reservation_id`.
- `exceeds_quota` is the flag of `Resized`. It stays set, and passes to a migration's replacement.
- `devices_changed_ms` is the time of the last resize that changed its GPUs, or 0.
- `kind_count` is the number of parts. `kinds`, `amounts` and `suppliers` have one position per part.

`table.columns` holds the numpy arrays, for work on many rows. `table.cells` holds memoryviews of the same
memory, which are faster for single values. A write to a live row must follow `table.before_write`, as in
`set`, so that a snapshot in progress still sees the old values.
"""

from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Literal, get_args

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.columnar.deadline_index import DeadlineIndex
from raftalloc.core.columnar.hash_index import HashIndex
from raftalloc.core.columnar.table import Table
from raftalloc.core.model.quantities import KINDS_PER_REQUEST_MAX
from raftalloc.core.state.allocations.indexes import SupplierIndex
from raftalloc.core.state.tombstones import Tombstones

Part = tuple[int, int, int]
"""One resource of an allocation: (kind column, amount, supplier row)."""

ColumnName = Literal[
    "id",
    "request_id",
    "agent",
    "workflow",
    "agent_type",
    "principal",
    "quota",
    "priority",
    "node",
    "kind_count",
    "kinds",
    "amounts",
    "suppliers",
    "devices",
    "device_amount",
    "token",
    "granted_ms",
    "expires_ms",
    "ends_ms",
    "lease_ttl_ms",
    "reservation_id",
    "index",
    "protected",
    "preempt_ms",
    "preemptor",
    "labels",
    "again",
    "wish",
    "replacement",
    "migrate_ms",
    "replaces",
    "end_imposed",
    "shared_draw",
    "exceeds_quota",
    "moves_for_drain",
    "devices_changed_ms",
]
"""The table's columns. Snapshots store their names and order, so only append."""

_PART_COLUMNS = ("kinds", "amounts", "suppliers")
_WIDTHS = {
    name: KINDS_PER_REQUEST_MAX if name in _PART_COLUMNS else 1 for name in get_args(ColumnName)
}
_APPENDED = (
    "labels",
    "again",
    "wish",
    "replacement",
    "migrate_ms",
    "replaces",
    "end_imposed",
    "shared_draw",
    "exceeds_quota",
    "moves_for_drain",
    "devices_changed_ms",
)
"""Optional columns, omitted from snapshots when all zero."""
# These pick several columns at once from `table.columns` or `table.cells`.
_DEADLINES = itemgetter("expires_ms", "ends_ms", "preempt_ms", "migrate_ms")
_PARTS = itemgetter("kind_count", "kinds", "amounts", "suppliers")
_NARROW = (
    "agent",
    "workflow",
    "agent_type",
    "principal",
    "quota",
    "priority",
    "node",
    "kind_count",
    "kinds",
    "suppliers",
    "protected",
)
"""Commonly populated columns whose small values fit a narrower integer type."""


class AllocationTable:
    """Active allocations, indexed by ID, supplier, deadline, reservation and preemptor.

    A grant calls `add`, fills the row, and then calls `link` and `update_deadline`. `remove` undoes all
    of that. The compiled fast-path kernel writes the arrays directly, between `reserve` and
    `sync_counts`.

    Attributes:
        by_reservation: The rows allocated from each reservation, as an ordered set. Derived by
            `rebuild_indexes`.
        victims: The rows that each preemptor has given notice. Derived.
        imposed: The rows with `end_imposed`. Derived.
        exceeding_quota: The rows with `exceeds_quota`. Derived.
        tombstones: Why recent allocations ended.
    """

    def __init__(self) -> None:
        self.table = Table(_WIDTHS, optional=_APPENDED, narrow=_NARROW)
        self.id_index = HashIndex(self.table.columns["id"])
        self.supplier_index = SupplierIndex()
        self.deadline_index = DeadlineIndex()
        self.by_reservation: dict[int, dict[int, None]] = {}
        self.victims: dict[int, dict[int, None]] = {}
        self.imposed: dict[int, None] = {}
        self.exceeding_quota: dict[int, None] = {}
        self.tombstones = Tombstones()
        # Derived: number of allocations with a fixed duration.
        self.timed_count = 0
        # IDs of migrating allocations whose replacement ended. `settle` cancels these migrations.
        self.orphaned_migrations: dict[int, None] = {}

        self._rebind_indexes()

    @property
    def rows(self) -> dict[int, int]:
        """A new mapping from allocation ID to row. Costs O(active allocations)."""
        rows = self.live_rows()
        return dict(zip(self.table.columns["id"][rows].tolist(), rows.tolist(), strict=True))

    def row(self, allocation_id: int) -> int:
        """Return an active allocation's row, or -1."""
        return self.id_index.row(allocation_id)

    def find_rows(self, allocation_ids: Column) -> Column:
        """Return the row of each ID, or -1 where it is not active."""
        return self.id_index.rows(allocation_ids)

    def get(self, row: int, column: ColumnName) -> int:
        value: int = self.table.cells[column][row]
        return value

    def set(self, row: int, column: ColumnName, value: int) -> None:
        """Write one cell, preserving the old row for any snapshot in progress."""
        self.table.before_write(row)
        self.table.columns[column][row] = value

    def parts(self, row: int) -> list[Part]:
        """Return (kind column, amount, supplier row) for each resource of an allocation."""
        counts, kinds, amounts, suppliers = _PARTS(self.table.cells)
        return [
            (kinds[row, position], amounts[row, position], suppliers[row, position])
            for position in range(counts[row])
        ]

    def devices(self, row: int) -> list[int]:
        """Return an allocation's GPU numbers."""
        return unpack_devices(self.get(row, "devices"))

    def deadline_ms(self, row: int) -> int:
        """Return the earliest lease, duration, preemption or migration deadline, or 0."""
        deadlines: list[int] = [cells[row] for cells in _DEADLINES(self.table.cells) if cells[row]]
        return min(deadlines, default=0)

    def known_end_ms(self, row: int) -> int:
        """Return the earlier of the duration and preemption deadlines, or 0.

        A lease expiry is left out, because it can be renewed.
        """
        return earlier_deadline(self.get(row, "ends_ms"), self.get(row, "preempt_ms"))

    def renew_batch(self, rows: Column, expires_ms: Column) -> None:
        """Set lease expiry times, which must not be earlier than the current ones."""
        self.table.before_write(rows)
        self.table.columns["expires_ms"][rows] = expires_ms
        self.deadline_index.postpone(rows)

    def set_end(self, row: int, ends_ms: int) -> None:
        """Change an allocation's end time. 0 lifts an imposed end."""
        self.timed_count += (ends_ms > 0) - (self.get(row, "ends_ms") > 0)
        self.set(row, "ends_ms", ends_ms)
        if not ends_ms and row in self.imposed:
            self.set_imposed(row, is_imposed=False)

    def set_imposed(self, row: int, *, is_imposed: bool) -> None:
        """Change whether a live allocation's end is imposed."""
        self.set(row, "end_imposed", is_imposed)
        if is_imposed:
            self.imposed[row] = None
        else:
            del self.imposed[row]

    def mark_imposed(self, rows: Column, *, is_imposed: bool) -> None:
        """Set `end_imposed` on rows that the kernel has filled, or clear it on those that it has freed."""
        self.table.columns["end_imposed"][rows] = is_imposed
        if is_imposed:
            self.imposed.update(dict.fromkeys(rows.tolist()))
        else:
            for row in rows.tolist():
                del self.imposed[row]

    def mark_exceeding_quota(self, row: int) -> None:
        self.set(row, "exceeds_quota", 1)
        self.exceeding_quota[row] = None

    def detach(self, row: int) -> None:
        """Make a draw an ordinary allocation."""
        self._unlink_draw(row)
        self.set(row, "reservation_id", 0)
        self.set(row, "shared_draw", 0)

    def _unlink_draw(self, row: int) -> None:
        reservation_id = self.get(row, "reservation_id")
        del self.by_reservation[reservation_id][row]
        if not self.by_reservation[reservation_id]:
            del self.by_reservation[reservation_id]

    def update_deadline(self, row: int) -> None:
        """Update the deadline index for a new or changed allocation."""
        self.deadline_index.set_deadline(row, self.deadline_ms(row))

    def live_rows(self) -> Column:
        """Return the occupied rows in ascending order."""
        live = np.ones(self.table.high_water, np.bool_)
        live[self.table.free] = False
        return np.flatnonzero(live)

    def all_parts(self, rows: Column) -> tuple[Column, Column, Column, Column, Mask]:
        """Flatten allocations into (row, kind, amount, supplier, is_first) arrays.

        Each has shape (parts,). `is_first` marks an allocation's first part from each supplier.
        """
        by_position = list(self._parts_by_position(rows))

        def gather(name: ColumnName) -> Column:
            column = self.table.columns[name]
            return np.concatenate(
                [column[occupied, position] for position, occupied, _ in by_position]
            )

        part_rows = np.concatenate([occupied for _, occupied, _ in by_position])
        is_first = np.concatenate([is_first for _, _, is_first in by_position])
        return part_rows, gather("kinds"), gather("amounts"), gather("suppliers"), is_first

    def _parts_by_position(self, rows: Column) -> Iterator[tuple[int, Column, Mask]]:
        """Yield (position, rows with a part there, whether it is their first from its supplier)."""
        columns = self.table.columns
        counts = columns["kind_count"][rows]
        suppliers = columns["suppliers"]
        # Yield at least once, because the callers cannot concatenate an empty list.
        for position in range(max(1, int(counts.max(initial=0)))):
            occupied = rows[counts > position]
            current = suppliers[occupied, position]
            is_first = np.ones(len(occupied), np.bool_)
            for earlier_position in range(position):
                is_first &= suppliers[occupied, earlier_position] != current
            yield position, occupied, is_first

    def add(self, allocation_id: int) -> int:
        """Add a row. The caller must fill its columns and then call `link`."""
        assert self.id_index.row(allocation_id) < 0, "duplicate allocation ID"
        row = self.table.add()
        self._rebind_indexes()
        self.table.cells["id"][row] = allocation_id
        self.id_index.insert(row)
        return row

    def reserve(self, extra: int, suppliers: int) -> Column:
        """Grow to fit `extra` more allocations and `suppliers` fleet rows.

        If the ID index grew, it is now empty. Return its old slots, which the caller must rehash into it
        before any lookup. Otherwise, return an empty array.
        """
        self.table.reserve(extra)
        self._rebind_indexes()
        self.supplier_index.ensure_size(rows=0, suppliers=suppliers)
        return self.id_index.reserve_without_rehash(extra)

    def preserve_batch(self, allocation_ids: Column) -> None:
        """Preserve rows that a batch may release, if a snapshot is in progress."""
        if self.table.has_snapshots:
            rows = self.find_rows(allocation_ids)
            self.table.before_write(rows[rows >= 0])

    def sync_counts(self, free_count: int, high: int) -> None:
        """Update the row counts after the fast-path kernel has written to the arrays.

        `free_count` is the length of the free list, and `high` the first row that was never used.
        """
        self.table.free_count = free_count
        self.table.high_water = high
        self.id_index.count = self.table.count()

    def _rebind_indexes(self) -> None:
        """Point the indexes at the current arrays, which are replaced when the table grows."""
        has_grown = self.id_index.ids is not self.table.columns["id"]
        # The supplier index has no rows only on the first call, from `__init__`.
        if has_grown or not len(self.supplier_index.next_links):
            self.id_index.rebind(self.table.columns["id"])
            self.deadline_index.rebind(self.table.columns["id"], _DEADLINES(self.table.columns))
            self.supplier_index.ensure_size(rows=self.table.rows_allocated(), suppliers=0)

    def link(self, row: int, parts: Sequence[Part]) -> None:
        """Index a filled row by supplier, reservation and preemptor, and count it in `timed_count`."""
        cells = self.table.cells
        self.supplier_index.add(row, [supplier for _, _, supplier in parts])
        if reservation_id := cells["reservation_id"][row]:
            self.by_reservation.setdefault(reservation_id, {})[row] = None
        if preemptor := cells["preemptor"][row]:
            self.victims.setdefault(preemptor, {})[row] = None
        if cells["end_imposed"][row]:
            self.imposed[row] = None
        self.timed_count += cells["ends_ms"][row] > 0

    def unlink(self, row: int) -> None:
        """Remove a row from the supplier index and from `timed_count`.

        This undoes only part of `link`. A resize calls it, rewrites the parts and links the row again, while
        the reservation and preemptor stay the same. `remove` clears those two indexes itself.
        """
        cells = self.table.cells
        suppliers = cells["suppliers"]
        count = cells["kind_count"][row]
        self.supplier_index.remove(row, [suppliers[row, position] for position in range(count)])
        self.timed_count -= cells["ends_ms"][row] > 0

    def clear_parts(self, row: int) -> None:
        """Zero an allocation's resources before a resize writes the new ones."""
        part_columns = ("kinds", "amounts", "suppliers", "kind_count", "devices", "device_amount")
        self.table.clear(row, part_columns, self.get(row, "kind_count"))

    def remove(self, row: int, reason: str, at_ms: int) -> None:
        """Remove an allocation and leave a tombstone."""
        cells = self.table.cells
        self.tombstones.add_ended(cells["id"][row], reason, at_ms, cells["replacement"][row])
        self.unlink(row)
        if cells["reservation_id"][row]:
            self._unlink_draw(row)
        self.imposed.pop(row, None)
        self.exceeding_quota.pop(row, None)
        if cells["preemptor"][row]:
            self.set_victim(row, preemptor=0, preempt_ms=0)
        if cells["replacement"][row]:  # The original is ending, which completes its migration.
            self.set_migration(row, replacement=0, migrate_ms=0)
        if original_id := cells["replaces"][row]:  # A replacement is ending before its original.
            self.orphaned_migrations[original_id] = None
        self.id_index.remove(row)
        self.deadline_index.remove(row)
        self.table.remove(row, cells["kind_count"][row])

    def set_victim(self, row: int, preemptor: int, preempt_ms: int) -> None:
        """Schedule an allocation's preemption, or cancel it with (0, 0)."""
        previous = self.get(row, "preemptor")
        if previous:
            rows = self.victims[previous]
            del rows[row]
            if not rows:
                del self.victims[previous]
        if preemptor:
            self.victims.setdefault(preemptor, {})[row] = None
        self.set(row, "preemptor", preemptor)
        self.set(row, "preempt_ms", preempt_ms)

    def set_migration(
        self,
        row: int,
        replacement: int,
        migrate_ms: int,
        *,
        for_drain: bool = False,
        undo_ms: int = 0,
    ) -> None:
        """Start a migration, or end it with (0, 0). A `migrate_ms` of 0 sets no deadline."""
        replacement_row = self.row(self.get(row, "replacement"))
        # When a migration ends, its replacement becomes an ordinary allocation.
        if replacement_row >= 0 and not replacement:
            self.set(replacement_row, "replaces", 0)
        if replacement_row >= 0 and self.get(replacement_row, "migrate_ms") != undo_ms:
            self.set(replacement_row, "migrate_ms", undo_ms)
            self.update_deadline(replacement_row)
        if replacement and row in self.exceeding_quota:
            self.mark_exceeding_quota(self.row(replacement))
        self.set(row, "replacement", replacement)
        self.set(row, "migrate_ms", migrate_ms)
        self.set(row, "moves_for_drain", for_drain)
        self.orphaned_migrations.pop(self.get(row, "id"), None)

    def victim_ids(self, preemptor: int) -> list[int]:
        """Return the sorted IDs of a preemptor's victims."""
        return sorted(self.get(row, "id") for row in self.victims.get(preemptor, ()))

    def ids_on_supplier(self, supplier: int) -> list[int]:
        """Return the sorted IDs of the allocations on a node or provider."""
        return sorted(self.get(row, "id") for row in self.supplier_index.rows(supplier))

    def ids_in_reservation(self, reservation_id: int) -> list[int]:
        """Return the sorted IDs of the allocations made from a reservation."""
        return sorted(self.get(row, "id") for row in self.by_reservation.get(reservation_id, ()))

    def rebuild_indexes(self) -> None:
        """Rebuild the derived indexes after a restore."""
        rows = self.live_rows()
        columns = self.table.columns
        self._rebind_indexes()
        self.id_index.rebuild(rows)
        self.by_reservation = {}
        self.victims = {}
        self._rebuild_supplier_index(rows)
        for row in rows[columns["reservation_id"][rows] != 0].tolist():
            self.by_reservation.setdefault(self.get(row, "reservation_id"), {})[row] = None
        for row in rows[columns["preemptor"][rows] != 0].tolist():
            self.victims.setdefault(self.get(row, "preemptor"), {})[row] = None
        self.imposed = dict.fromkeys(rows[columns["end_imposed"][rows] != 0].tolist())
        self.exceeding_quota = dict.fromkeys(rows[columns["exceeds_quota"][rows] != 0].tolist())
        self.timed_count = int((columns["ends_ms"][rows] > 0).sum())

    def _rebuild_supplier_index(self, rows: Column) -> None:
        """Index the first part that each allocation has from each of its suppliers."""
        first_parts = [
            (occupied[is_first], position)
            for position, occupied, is_first in self._parts_by_position(rows)
        ]
        # Flatten them into parallel arrays, with one element per part.
        part_rows = np.concatenate([subset for subset, _ in first_parts])
        positions = np.repeat(
            [position for _, position in first_parts], [len(subset) for subset, _ in first_parts]
        )
        suppliers = self.table.columns["suppliers"][part_rows, positions]
        self.supplier_index.rebuild(part_rows, positions, suppliers)


def pack_devices(devices: Iterable[int]) -> int:
    """Pack device numbers 0..63 into a signed 64-bit mask."""
    bits = 0
    for device in devices:
        bits |= 1 << device
    # The column is int64, so device 63 is the sign bit.
    return bits - (1 << 64) if bits >> 63 else bits


def unpack_devices(bits: int) -> list[int]:
    """Return the device numbers in a mask."""
    if not bits:
        return []
    count = 64 if bits < 0 else bits.bit_length()
    return [device for device in range(count) if bits >> device & 1]


def earlier_deadline(a_ms: int, b_ms: int) -> int:
    """Return the earlier of two deadlines, where 0 means never."""
    return min(a_ms, b_ms) if a_ms and b_ms else a_ms or b_ms

"""The table of active allocations: a struct of arrays with a free list.

An allocation has up to `KINDS_PER_REQUEST_MAX` parts, each a kind, an amount and a supplier (node
or provider). Its GPUs are a 64-bit mask, with `device_amount` units on each.

Its deadline is the earliest nonzero value of `ends_ms` (duration), `expires_ms` (lease),
`preempt_ms` and `migrate_ms`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.deadline_index import Due
from raftalloc.core.columnar.hash_index import Lookup
from raftalloc.core.columnar.table import Table
from raftalloc.core.model.quantities import KINDS_PER_REQUEST_MAX
from raftalloc.core.model.records import EndedRecord
from raftalloc.core.state.allocation_indexes import Served
from raftalloc.core.state.tombstones import Endings

Mask = NDArray[np.bool_]
Part = tuple[int, int, int]
"""One resource of an allocation: (kind column, amount, supplier row)."""

_WIDTHS = {
    "id": 1,
    "request_id": 1,
    "agent": 1,
    "workflow": 1,
    "agent_type": 1,
    "principal": 1,
    "quota": 1,
    "priority": 1,
    "node": 1,
    "kind_count": 1,
    "kinds": KINDS_PER_REQUEST_MAX,
    "amounts": KINDS_PER_REQUEST_MAX,
    "suppliers": KINDS_PER_REQUEST_MAX,
    "devices": 1,
    "device_amount": 1,
    "token": 1,
    "granted_ms": 1,
    "expires_ms": 1,
    "ends_ms": 1,
    "lease_ttl_ms": 1,
    "reservation_id": 1,
    "index": 1,
    "protected": 1,
    "preempt_ms": 1,
    "preemptor": 1,
    "labels": 1,
    "again": 1,
    "wish": 1,
    "replacement": 1,
    "migrate_ms": 1,
    "replaces": 1,
}
_APPENDED = ("labels", "again", "wish", "replacement", "migrate_ms", "replaces")
"""Optional columns, omitted from snapshots when all zero."""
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


class Leases:
    """Active allocations, indexed by ID, supplier, deadline, reservation and preemptor."""

    def __init__(self) -> None:
        self.table = Table(_WIDTHS, appended=_APPENDED, narrow=_NARROW)
        self.lookup = Lookup(self.table.columns["id"])
        self.served = Served()
        self.due = Due(self.deadlines_ms)
        self.by_reservation: dict[int, dict[int, None]] = {}
        self.victims: dict[int, dict[int, None]] = {}
        self.ended = Endings()
        # Derived: number of allocations with a fixed duration.
        self.ending = 0
        # IDs of migrating allocations whose replacement ended. `settle` cancels these migrations.
        self.bereft: dict[int, None] = {}

        self._look_at_columns()

    @property
    def rows(self) -> dict[int, int]:
        """A new mapping from allocation ID to row. Costs O(active allocations)."""
        rows = self.live_rows()
        return dict(zip(self.table.columns["id"][rows].tolist(), rows.tolist(), strict=True))

    def row(self, allocation_id: int) -> int:
        """Return an active allocation's row, or -1."""
        return self.lookup.row(allocation_id)

    def rows_of(self, allocation_ids: Column) -> Column:
        """Return the row of each ID, or -1 where it is not active."""
        return self.lookup.rows(allocation_ids)

    def get(self, row: int, column: str) -> int:
        return self.table.columns[column].item(row)

    def set(self, row: int, column: str, value: int) -> None:
        """Write one cell, preserving the old row for any snapshot in progress."""
        self.table.keep(row)
        self.table.columns[column][row] = value

    def parts(self, row: int) -> list[Part]:
        """Return (kind column, amount, supplier row) for each resource of an allocation."""
        columns = self.table.columns
        count = columns["kind_count"].item(row)
        return list(
            zip(
                columns["kinds"][row, :count].tolist(),
                columns["amounts"][row, :count].tolist(),
                columns["suppliers"][row, :count].tolist(),
                strict=True,
            )
        )

    def devices(self, row: int) -> list[int]:
        """Return an allocation's GPU numbers."""
        return devices_of(self.get(row, "devices"))

    def deadline_ms(self, row: int) -> int:
        """Return the earliest lease, duration, preemption or migration deadline, or 0."""
        by_itself = earlier(self.get(row, "expires_ms"), self.known_end_ms(row))
        return earlier(by_itself, self.get(row, "migrate_ms"))

    def known_end_ms(self, row: int) -> int:
        """Return the earlier of the duration and preemption deadlines, or 0."""
        return earlier(self.get(row, "ends_ms"), self.get(row, "preempt_ms"))

    def known_ends(self) -> Column:
        """Return `known_end_ms` for every row, with shape (rows,)."""
        ends, preempt = (
            self.table.columns[name][: self.table.high] for name in ("ends_ms", "preempt_ms")
        )
        return _earlier_of(ends, preempt)

    def deadlines_ms(self, rows: Column) -> Column:
        """Return `deadline_ms` for each of `rows`."""
        expires, ends, preempt, migrate = (
            self.table.columns[name][rows]
            for name in ("expires_ms", "ends_ms", "preempt_ms", "migrate_ms")
        )
        return _earlier_of(_earlier_of(expires, ends), _earlier_of(preempt, migrate))

    def renew_run(self, rows: Column, expires_ms: Column) -> None:
        """Set lease expiry times, which must not be earlier than the current ones."""
        self.table.keep(rows)
        self.table.columns["expires_ms"][rows] = expires_ms
        self.due.put_off(rows)

    def watch(self, row: int) -> None:
        """Update the deadline index for a new or changed allocation."""
        self.due.note(row, self.deadline_ms(row))

    def live_rows(self) -> Column:
        """Return the occupied rows in ascending order."""
        live = np.ones(self.table.high, np.bool_)
        live[self.table.free] = False
        return np.flatnonzero(live)

    def all_parts(self, rows: Column) -> tuple[Column, Column, Column, Column, Mask]:
        """Flatten allocations into (row, kind, amount, supplier, is_first) arrays.

        Each has shape (parts,). `is_first` marks an allocation's first part from each supplier.
        """
        found = list(self._by_place(rows))
        of_row, anew = (np.concatenate([one[at] for one in found]) for at in (1, 2))
        kinds, amounts, suppliers = (
            np.concatenate([self.table.columns[name][held, place] for place, held, _ in found])
            for name in ("kinds", "amounts", "suppliers")
        )
        return of_row, kinds, amounts, suppliers, anew

    def _by_place(self, rows: Column) -> Iterator[tuple[int, Column, Mask]]:
        """Yield (position, rows with a part there, whether it is their first from its supplier)."""
        columns = self.table.columns
        counts, suppliers = columns["kind_count"][rows], columns["suppliers"]
        for place in range(max(1, int(counts.max(initial=0)))):
            held = rows[counts > place]
            here, anew = suppliers[held, place], np.ones(len(held), np.bool_)
            for earlier_place in range(place):
                anew &= suppliers[held, earlier_place] != here
            yield place, held, anew

    def add(self, allocation_id: int) -> int:
        """Add a row. The caller must fill its columns and then call `link`."""
        assert self.row(allocation_id) < 0, "duplicate allocation ID"
        row = self.table.add()
        self._look_at_columns()
        self.table.columns["id"][row] = allocation_id
        self.lookup.put(row)
        return row

    def make_room(self, more: int, suppliers: int) -> Column:
        """Grow to fit `extra` more allocations and `suppliers` fleet rows.

        Return the result of `HashIndex.reserve_without_rehash`.
        """
        self.table.make_room(more)
        self._look_at_columns()
        self.served.make_room(0, suppliers)
        return self.lookup.renew(more)

    def keep_run(self, allocation_ids: Column) -> None:
        """Preserve rows that a batch may release, if a snapshot is in progress."""
        if self.table.is_read:
            rows = self.rows_of(allocation_ids)
            self.table.keep(rows[rows >= 0])

    def carried_on(self, free_count: int, high: int) -> None:
        """Update the row counts after the fast-path kernel has written to the arrays."""
        self.table.free_count, self.table.high = free_count, high
        self.lookup.count = self.table.count()

    def _look_at_columns(self) -> None:
        """Point the indexes at the current arrays, which are replaced when the table grows."""
        if self.lookup.ids is not self.table.columns["id"] or not len(self.served.after):
            self.lookup.look_at(self.table.columns["id"])
            self.due.look_at(self.table.columns["id"])
            self.served.make_room(self.table.rows_allocated(), 0)

    def link(self, row: int, parts: Sequence[Part]) -> None:
        """Index a filled row by supplier, reservation and preemptor."""
        self.served.put(row, [supplier for _, _, supplier in parts])
        reservation_id = self.get(row, "reservation_id")
        if reservation_id:
            self.by_reservation.setdefault(reservation_id, {})[row] = None
        preemptor = self.get(row, "preemptor")
        if preemptor:
            self.victims.setdefault(preemptor, {})[row] = None
        self.ending += self.get(row, "ends_ms") > 0

    def unlink(self, row: int) -> None:
        """Remove a row from the supplier index and from `timed_count`."""
        self.served.take(row, [supplier for _, _, supplier in self.parts(row)])
        self.ending -= self.get(row, "ends_ms") > 0

    def clear_parts(self, row: int) -> None:
        """Zero an allocation's resources before a resize writes the new ones."""
        its_parts = ("kinds", "amounts", "suppliers", "kind_count", "devices", "device_amount")
        self.table.clear(row, its_parts, self.get(row, "kind_count"))

    def remove(self, row: int, reason: str, at_ms: int) -> None:
        """Remove an allocation and leave a tombstone."""
        allocation_id, replacement = self.get(row, "id"), self.get(row, "replacement")
        self.unlink(row)
        reservation_id = self.get(row, "reservation_id")
        if reservation_id:
            drawn = self.by_reservation[reservation_id]
            del drawn[row]
            if not drawn:
                del self.by_reservation[reservation_id]
        if self.get(row, "preemptor"):
            self.set_victim(row, 0, 0)
        self._part(row)
        self.lookup.take(row)
        self.due.forget(row)
        self.table.remove(row, self.get(row, "kind_count"))
        self.ended.add(EndedRecord(allocation_id, reason, at_ms, replacement))

    def set_victim(self, row: int, preemptor: int, preempt_ms: int) -> None:
        """Schedule an allocation's preemption, or cancel it with (0, 0)."""
        before = self.get(row, "preemptor")
        if before:
            rows = self.victims[before]
            del rows[row]
            if not rows:
                del self.victims[before]
        if preemptor:
            self.victims.setdefault(preemptor, {})[row] = None
        self.set(row, "preemptor", preemptor)
        self.set(row, "preempt_ms", preempt_ms)

    def set_migration(self, row: int, replacement: int, migrate_ms: int) -> None:
        """Start a migration, or cancel it with (0, 0). A `migrate_ms` of 0 sets no deadline."""
        other = self.row(self.get(row, "replacement"))
        if other >= 0 and not replacement:
            self.set(other, "replaces", 0)
        self.set(row, "replacement", replacement)
        self.set(row, "migrate_ms", migrate_ms)
        self.bereft.pop(self.get(row, "id"), None)

    def _part(self, row: int) -> None:
        """Complete a migration if the original is ending, or orphan it if the replacement is."""
        if self.get(row, "replacement"):
            self.set_migration(row, 0, 0)
        replaces = self.get(row, "replaces")
        if replaces:
            self.bereft[replaces] = None

    def victims_of(self, preemptor: int) -> list[int]:
        """Return the sorted IDs of a preemptor's victims."""
        return sorted(self.get(row, "id") for row in self.victims.get(preemptor, ()))

    def on(self, supplier: int) -> list[int]:
        """Return the sorted IDs of the allocations on a node or provider."""
        return sorted(self.get(row, "id") for row in self.served.rows(supplier))

    def drawn_from(self, reservation_id: int) -> list[int]:
        """Return the sorted IDs of the allocations made from a reservation."""
        return sorted(self.get(row, "id") for row in self.by_reservation.get(reservation_id, ()))

    def relink(self) -> None:
        """Rebuild the derived indexes after a restore."""
        rows, columns = self.live_rows(), self.table.columns
        self._look_at_columns()
        self.lookup.fill(rows)
        self.by_reservation, self.victims = {}, {}
        of_places = [(held[anew], place) for place, held, anew in self._by_place(rows)]
        held = np.concatenate([some for some, _ in of_places])
        places = np.repeat([place for _, place in of_places], [len(some) for some, _ in of_places])
        self.served.fill(held, places, columns["suppliers"][held, places])
        for name, found in (("reservation_id", self.by_reservation), ("preemptor", self.victims)):
            for row in rows[columns[name][rows] != 0].tolist():
                found.setdefault(self.get(row, name), {})[row] = None
        self.ending = int((columns["ends_ms"][rows] > 0).sum())


def _earlier_of(one_ms: Column, other_ms: Column) -> Column:
    """Apply `earlier_deadline` elementwise."""
    both: Column = np.minimum(one_ms, other_ms)
    return np.where(both > 0, both, np.maximum(one_ms, other_ms))


def device_set(devices: Iterable[int]) -> int:
    """Pack device numbers 0..63 into a signed 64-bit mask."""
    bits = 0
    for device in devices:
        bits |= 1 << device
    return bits - (1 << 64) if bits >> 63 else bits


def devices_of(bits: int) -> list[int]:
    """Return the device numbers in a mask."""
    return [device for device in range(64) if bits >> device & 1] if bits else []


def earlier(one_ms: int, other_ms: int) -> int:
    """Return the earlier of two deadlines, where 0 means never."""
    return min(one_ms, other_ms) if one_ms and other_ms else one_ms or other_ms

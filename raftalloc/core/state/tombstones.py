"""Tombstones of recently ended allocations, requests and reservations.

They let a late renewal report why its allocation ended. There is no index by ID: each batch can add
thousands, lookups are rare, and a vectorized scan takes microseconds. Each ID appears at most once.
"""

from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.encoding.blocks import RecordColumns
from raftalloc.core.encoding.fields import StringTableBuilder
from raftalloc.core.encoding.layout import Layout
from raftalloc.core.model.records import EndedRecord

TOMBSTONES_MAX: Final = 16_384
_LAYOUT: Final = Layout(EndedRecord)
_ID, _REASON, _AT_MS, _REPLACEMENT = range(4)
"""The rows of the ring, in the order of the fields of `EndedRecord`. Each tombstone is one column.

A reason is stored as its ID in `_reasons`. A replacement is the allocation that took over, or 0.
"""


class Tombstones:
    """A columnar ring buffer of `EndedRecord` values that overwrites the oldest when full."""

    __slots__ = ("_count", "_reasons", "_replaced_until", "_ring", "intern_reason")

    def __init__(self) -> None:
        self._ring = np.empty((len(_LAYOUT.fields), TOMBSTONES_MAX), np.int64)
        self._count = 0  # All tombstones ever added. The next goes at `_count % TOMBSTONES_MAX`.
        self._replaced_until = (
            0  # The count at which the last tombstone with a replacement is overwritten.
        )
        self._reasons = StringTableBuilder()
        self.intern_reason = self._reasons.intern
        """Converts an end reason to the ID that `add_batch` takes."""

    def __len__(self) -> int:
        return min(self._count, TOMBSTONES_MAX)

    def add(self, record: EndedRecord) -> None:
        """Add one tombstone."""
        self.add_ended(*_LAYOUT.row(record))

    def add_ended(self, ended_id: int, reason: str, at_ms: int, replacement: int) -> None:
        """Add one tombstone from its fields, without the cost of building a record."""
        self._ring[:, self._count % TOMBSTONES_MAX] = (
            ended_id,
            self.intern_reason(reason),
            at_ms,
            replacement,
        )
        self._count += 1
        if replacement:
            self._replaced_until = self._count + TOMBSTONES_MAX

    def add_batch(self, ids: Column, reasons: Column, at_ms: int) -> None:
        """Add IDs that ended at the same time without replacements, with one reason ID each."""
        while len(ids):  # Each segment ends at the end of the ring, at the latest.
            first = self._count % TOMBSTONES_MAX
            segment = self._ring[:, first : first + len(ids)]
            count = segment.shape[1]
            segment[_ID] = ids[:count]
            segment[_REASON] = reasons[:count]
            segment[_AT_MS] = at_ms
            segment[_REPLACEMENT] = 0
            ids = ids[count:]
            reasons = reasons[count:]
            self._count += count

    def get(self, ended_id: int) -> EndedRecord | None:
        """Return an ID's tombstone, or None if it has none."""
        work.spend(5 + min(self._count, self._ring.shape[1]) // 2_000)
        # Unwritten columns hold garbage. Once the ring is full, the slice covers all of it.
        (positions,) = (self._ring[_ID, : self._count] == ended_id).nonzero()
        if not len(positions):
            return None
        _, reason, at_ms, replacement = self._ring[:, positions.item(0)].tolist()
        return EndedRecord(ended_id, self._reasons.table[reason], at_ms, replacement)

    def replacement_of(self, ended_id: int) -> int:
        """Return the allocation that took over from an ID, or 0. Every release asks, and few have one."""
        record = self.get(ended_id) if self._count < self._replaced_until else None
        return record.replacement if record else 0

    def reasons_at(self, at_ms: int) -> list[str]:
        """Return the reasons of the tombstones with this end time, oldest first."""
        # Rotate the oldest to the front. Until the ring is full, this is a whole turn and changes nothing.
        _, reasons, times, _ = np.roll(self._ring[:, : len(self)], -self._count, axis=1)
        return [self._reasons.table[reason] for reason in reasons[times == at_ms].tolist()]

    def columns(self) -> RecordColumns:
        """Return a copy of all tombstones as `EndedRecord` columns, oldest first."""
        # Until the ring is full, this is its length, and the first slice below is empty.
        oldest = self._count % TOMBSTONES_MAX
        ordered = np.concatenate(
            [self._ring[:, oldest : len(self)], self._ring[:, :oldest]], axis=1
        )
        # `RecordColumns` takes a tuple of arrays per field. These fields need only one each.
        streams = {
            field.name: (column,) for field, column in zip(_LAYOUT.fields, ordered, strict=True)
        }
        return RecordColumns(_LAYOUT, len(self), self._reasons.table, streams)

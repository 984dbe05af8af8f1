"""Tombstones of recently ended allocations, requests and reservations.

They let a late renewal report why its allocation ended. There is no index by ID: each batch can add
thousands, lookups are rare, and a vectorized scan takes microseconds. Each ID appears at most once.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.encoding.blocks import Columns
from raftalloc.core.encoding.fields import Strings
from raftalloc.core.encoding.layout import Layout
from raftalloc.core.model.records import EndedRecord

ENDED_MAX: Final = 16_384
_LAYOUT: Final = Layout(EndedRecord)


class Endings:
    """A columnar ring buffer of `EndedRecord` values that overwrites the oldest when full."""

    __slots__ = ("_count", "_reasons", "_ring", "reason")

    def __init__(self) -> None:
        self._ring = np.empty((len(_LAYOUT.fields), ENDED_MAX), np.int64)
        self._count = 0
        self._reasons = Strings()
        self.reason = self._reasons.number
        """Converts an end reason to the ID that `add_batch` takes."""

    def __len__(self) -> int:
        return min(self._count, ENDED_MAX)

    def add(self, record: EndedRecord) -> None:
        ident, reason, at_ms, replacement = _LAYOUT.row(record)
        self._ring[:, self._count % ENDED_MAX] = ident, self.reason(reason), at_ms, replacement
        self._count += 1

    def add_run(self, ids: Column, reasons: Column, at_ms: int) -> None:
        """Add IDs that ended at the same time without replacements, with one reason ID each."""
        while len(ids):
            first = self._count % ENDED_MAX
            room = self._ring[:, first : first + len(ids)]
            count = room.shape[1]
            room[0], room[1], room[2], room[3] = ids[:count], reasons[:count], at_ms, 0
            ids, reasons = ids[count:], reasons[count:]
            self._count += count

    def get(self, ident: int) -> EndedRecord | None:
        """Return an ID's tombstone, or None if it has none."""
        (places,) = (self._ring[0, : self._count] == ident).nonzero()
        if not len(places):
            return None
        _, reason, at_ms, replacement = self._ring[:, places.item(0)].tolist()
        return EndedRecord(ident, self._reasons.texts[reason], at_ms, replacement)

    def columns(self) -> Columns:
        """Return a copy of all tombstones as `EndedRecord` columns, oldest first."""
        oldest = self._count % ENDED_MAX
        found = np.concatenate([self._ring[:, oldest : len(self)], self._ring[:, :oldest]], axis=1)
        streams = {field.name: (each,) for field, each in zip(_LAYOUT.fields, found, strict=True)}
        return Columns(_LAYOUT, len(self), self._reasons.texts, streams)

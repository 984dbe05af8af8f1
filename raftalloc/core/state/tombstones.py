"""The latest allocations, requests and reservations that ended: a late renewal is told why, not only that, it is late.

A ring of columns. Nothing leads to an id: thousands come with each batch, few are ever asked for, and to look through
all of them takes some microseconds. No id ends twice.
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
"""So many are remembered."""
_LAYOUT: Final = Layout(EndedRecord)


class Endings:
    """The oldest goes when the ring is full."""

    __slots__ = ("_count", "_reasons", "_ring", "reason")

    def __init__(self) -> None:
        """Nothing has ended."""
        self._ring = np.empty((len(_LAYOUT.fields), ENDED_MAX), np.int64)
        self._count = 0
        self._reasons = Strings()
        self.reason = self._reasons.number
        """The number of a reason, for `add_run`."""

    def __len__(self) -> int:
        return min(self._count, ENDED_MAX)

    def add(self, record: EndedRecord) -> None:
        """The latest."""
        ident, reason, at_ms, replacement = _LAYOUT.row(record)
        self._ring[:, self._count % ENDED_MAX] = ident, self.reason(reason), at_ms, replacement
        self._count += 1

    def add_run(self, ids: Column, reasons: Column, at_ms: int) -> None:
        """Many that ended at once, and that nothing replaces; (ids,) each."""
        while len(ids):
            first = self._count % ENDED_MAX
            room = self._ring[:, first : first + len(ids)]
            count = room.shape[1]
            room[0], room[1], room[2], room[3] = ids[:count], reasons[:count], at_ms, 0
            ids, reasons = ids[count:], reasons[count:]
            self._count += count

    def get(self, ident: int) -> EndedRecord | None:
        """Why an id ended, if it is remembered."""
        (places,) = (self._ring[0, : self._count] == ident).nonzero()
        if not len(places):
            return None
        _, reason, at_ms, replacement = self._ring[:, places.item(0)].tolist()
        return EndedRecord(ident, self._reasons.texts[reason], at_ms, replacement)

    def columns(self) -> Columns:
        """A copy of all, as `EndedRecord`s, the oldest first."""
        oldest = self._count % ENDED_MAX
        found = np.concatenate([self._ring[:, oldest : len(self)], self._ring[:, :oldest]], axis=1)
        streams = {field.name: (each,) for field, each in zip(_LAYOUT.fields, found, strict=True)}
        return Columns(_LAYOUT, len(self), self._reasons.texts, streams)

"""Read the frequent events of many blocks as columns, without an object for each event.

A block can hold one event or thousands. Its packed columns are only set aside, and each field is
decoded for all blocks at once.
"""

from collections.abc import Sequence
from dataclasses import MISSING
from itertools import chain
from typing import Any, Final

import numpy as np

from raftalloc.analytics.rollups.frames import Array, Names, factorize
from raftalloc.core.columnar.columns import unpack_column, unpack_numbers
from raftalloc.core.encoding.results import EVENTS
from raftalloc.core.model.events import Event

_SHORT_COLUMN: Final = 16
"""Mean length up to which lists decode faster than arrays."""


class EventBatch:
    """The events of one type from consecutive blocks."""

    def __init__(self, event_type: type[Event]) -> None:
        self.type_id = EVENTS.type_ids[event_type]
        self._layout = EVENTS.layouts[self.type_id]
        self._tables: list[Sequence[Any]] = []
        self._blocks: list[tuple[int, int, int, int]] = []
        self._strings: list[str] = []
        self.count = 0

    def add(self, index: int, at_ms: int, table: Sequence[Any], strings: Sequence[str]) -> None:
        """Add a block's packed table of this type: the count, and then each field."""
        self._tables.append(table)
        self._blocks.append((table[0], index, at_ms, len(self._strings)))
        self._strings += strings
        self.count += table[0]

    def decoder(self, names: Names) -> BatchDecoder:
        positions = {field.name: at for at, field in enumerate(self._layout.fields, 1)}
        defaults = [None, *self._layout.defaults]
        blocks = np.array(self._blocks, np.int64).reshape(-1, 4).T
        return BatchDecoder(self._tables, blocks, self._strings, positions, defaults, names)


class BatchDecoder:
    """Decodes the fields of an `EventBatch`. Strings and lists become codes of `names`."""

    def __init__(
        self,
        tables: Sequence[Sequence[Any]],
        blocks: Array,
        strings: Sequence[str],
        positions: dict[str, int],
        defaults: Sequence[Any],
        names: Names,
    ) -> None:
        self._tables = tables
        self._counts, indices, times, self._string_offsets = blocks
        self._strings = strings
        self._positions = positions
        self._defaults = defaults
        self._names = names
        self.indices: Array = np.repeat(indices, self._counts)
        self.times: Array = np.repeat(times, self._counts)

    def numbers(self, field: str) -> Array:
        return _join(self._packed(field), self._counts)

    def strings(self, field: str) -> Array:
        if self._defaults[self._positions[field]] == "":  # A block may omit an optional field.
            return self.nested(field)
        return self._encode(self.numbers(field), self._counts)

    def nested(self, field: str) -> Array:
        """Return the serialized form of a nested record, which is empty for the default."""
        at = self._positions[field]
        packed = [table[at] if at < len(table) else -1 for table in self._tables]
        positions = _join(packed, self._counts)
        codes = self._encode(np.maximum(positions, 0), self._counts)
        return np.where(positions < 0, self._names[""], codes)

    def string_lists(self, field: str) -> Array:
        """Decode a field of type `tuple[str, ...]`."""
        lengths, counts, (items,) = self._list_streams(field)
        codes = self._encode(items, counts)
        decoded = self._names.decoded
        groups, rows = _distinct_lists(lengths, (codes,))
        values = [tuple([decoded[code] for code in row]) for (row,) in rows]
        encoded: Array = self._names.encode(values)[groups]
        return encoded

    def vectors(self, field: str) -> Array:
        """Decode a field of type `Vector`."""
        lengths, counts, (kinds, amounts) = self._list_streams(field)
        groups, rows = _distinct_lists(lengths, (self._encode(kinds, counts), amounts))
        decode = self._names.decoded.__getitem__
        values = [tuple(zip(map(decode, codes), sizes, strict=True)) for codes, sizes in rows]
        encoded: Array = self._names.encode(values)[groups]
        return encoded

    def _packed(self, field: str) -> list[Any]:
        at = self._positions[field]
        default = self._defaults[at]
        if default is MISSING:
            return [table[at] for table in self._tables]
        assert isinstance(default, int), (
            "only numbers can be filled in for blocks that omit a field"
        )
        return [table[at] if at < len(table) else int(default) for table in self._tables]

    def _list_streams(self, field: str) -> tuple[Array, Array, list[Array]]:
        """Return each event's list length, each block's number of items, and the item streams."""
        packed_lengths, *streams = zip(*self._packed(field), strict=True)
        lengths = _join(packed_lengths, self._counts)
        counts = np.add.reduceat(lengths, self._counts.cumsum() - self._counts)
        return lengths, counts, [_join(stream, counts) for stream in streams]

    def _encode(self, positions: Array, counts: Array) -> Array:
        """Convert positions in each block's string table to codes."""
        positions = positions + np.repeat(self._string_offsets, counts)
        samples, groups = factorize((positions,), len(positions))
        used = map(self._strings.__getitem__, positions[samples].tolist())
        codes: Array = self._names.encode(used)[groups]
        return codes


def _join(packed: Sequence[Any], counts: Array) -> Array:
    """Decode and concatenate packed columns of the given lengths."""
    if list(map(type, packed)).count(int) == len(packed):
        return np.repeat(np.array(packed, np.int64), counts)
    total = int(counts.sum())
    if total <= _SHORT_COLUMN * len(packed):
        lists = map(unpack_numbers, packed, counts.tolist())
        return np.fromiter(chain.from_iterable(lists), np.int64, total)
    return np.concatenate(list(map(unpack_column, packed, counts.tolist())))


def _distinct_lists(
    lengths: Array, streams: Sequence[Array]
) -> tuple[Array, list[tuple[list[int], ...]]]:
    """Group equal lists. Return each list's group, and each group's items in every stream."""
    starts = lengths.cumsum() - lengths
    width = int(lengths.max())
    last = starts + np.maximum(lengths - 1, 0)
    # A short list repeats its last item, and its length tells it from a longer one.
    items = [np.minimum(starts + position, last) for position in range(width)]
    matrices = [[stream.take(rows, mode="clip") for rows in items] for stream in streams]
    samples, groups = factorize((lengths, *chain.from_iterable(matrices)), len(lengths))
    sizes = lengths[samples].tolist()
    by_stream = []
    for matrix in matrices:
        padded = np.array([column[samples] for column in matrix]).reshape(width, len(samples))
        by_stream.append([row[:size] for row, size in zip(padded.T.tolist(), sizes, strict=True)])
    return groups, list(zip(*by_stream, strict=True))

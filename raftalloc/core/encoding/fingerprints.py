"""64-bit command fingerprints, identical for objects and for columns.

Uses multilinear hashing (Lemire and Kaser, "Strongly universal string hashing is fast", section 3):
the sum, modulo 2^64, of each value times a per-field key, with strings hashed first. Default values
add nothing, so appending a field preserves existing fingerprints. The hash detects mistakes; it
does not resist attackers.

Keys derive from class and field names, so renaming either changes replicated data.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from hashlib import blake2b
from itertools import compress
from operator import ne
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import says_one
from raftalloc.core.encoding.blocks import Columns
from raftalloc.core.encoding.fields import Strings
from raftalloc.core.encoding.layout import Field, Layout

Prints = NDArray[np.uint64]
_TEXTS_MAX = 1 << 16
_BITS = (1 << 64) - 1


class _Hashes(dict[str, int]):
    """Bounded cache of 64-bit string hashes; "" hashes to 0. Hits run no Python code."""

    __slots__ = ()

    def __missing__(self, text: str) -> int:
        if len(self) >= _TEXTS_MAX:
            self.clear()
        data = text.encode("utf-8", "surrogatepass")
        found = int.from_bytes(blake2b(data, digest_size=8).digest(), "little") if text else 0
        self[text] = found
        return found


_of_text: Callable[[str], int] = _Hashes().__getitem__


@cache
def _keyed(layout: Layout) -> tuple[tuple[Field, int], ...]:
    """Pair each field with its hash multiplier."""
    name = layout.record_type.__name__
    return tuple((field, _of_text(f"{name}.{field.name}") | 1) for field in layout.fields)


def _usual(field: Field) -> int:
    """Return the baseline subtracted from an integer field: its default, or 0."""
    return int(field.default) if isinstance(field.default, int) else 0


def fingerprint(layout: Layout, record: Any) -> int:
    """Return the fingerprint of one record."""
    total = _of_text(layout.record_type.__name__)
    values = layout.row(record)
    says_more = map(ne, values, layout.defaults)
    for (field, key), value in compress(zip(_keyed(layout), values, strict=True), says_more):
        if isinstance(value, str):
            total += key * _of_text(value)
        elif isinstance(value, int):
            total += key * (value - _usual(field))
        else:
            total += key * _of_streams(field, value)
    return total & _BITS


def _of_streams(field: Field, value: Any) -> int:
    strings = Strings()
    streams = field.type.split([value], strings)
    texts = [_of_text(text) for text in strings.texts]
    if not field.type.widths:
        return texts[streams[0][0]]
    if len(streams) == 3:  # A resource vector: lengths, kinds and amounts.
        return sum(
            texts[text] * (2 * amount + 1)
            for text, amount in zip(streams[1], streams[2], strict=True)
        )
    return sum(texts[text] * (2 * place + 1) for place, text in enumerate(streams[1]))


def hashes_of(texts: Sequence[str]) -> Prints:
    """Hash a string table for use with `fingerprints`."""
    return np.fromiter(map(_of_text, texts), np.uint64, len(texts))


def fingerprints(columns: Columns, hashes: Prints | None = None) -> Prints:
    """Return each record's fingerprint. `hashes` is an optional `hash_strings` result."""
    hashes = hashes_of(columns.texts) if hashes is None else hashes
    alike = _of_text(columns.layout.record_type.__name__)
    total: Prints = np.zeros(columns.count, np.uint64)
    for field, key in _keyed(columns.layout):
        streams = columns.streams.get(field.name)
        if streams is None:
            continue
        if field.type.widths:
            if len(streams[1]):
                total += key * _of_lists(streams, field.type.widths[0], hashes)
            continue
        numbers, is_text = streams[0], field.type.texts[0]
        if says_one(numbers):
            number = numbers.item(0)
            alike += key * (hashes.item(number) if is_text else number - _usual(field))
        elif is_text:
            total += key * hashes[numbers]
        else:
            total += key * numbers.view(np.uint64)
            alike -= key * _usual(field)
    return total + np.uint64(alike & _BITS)


def _of_lists(streams: tuple[NDArray[np.int64], ...], width: int, texts: Prints) -> Prints:
    """Return the sum of the item hashes of each record's list."""
    lengths = streams[0] * width
    ends = lengths.cumsum()
    starts = ends - lengths
    if len(streams) == 3:
        factors = 2 * streams[2] + 1
    else:
        places = np.arange(len(streams[1])) - np.repeat(starts, lengths)
        factors = 2 * places + 1
    sums = np.zeros(len(streams[1]) + 1, np.uint64)
    np.cumsum(texts[streams[1]] * factors.astype(np.uint64), out=sums[1:])
    totals: Prints = sums[ends] - sums[starts]
    return totals

"""64 bits that tell one command from another, of one object or of thousands in columns: the same either way.

Multilinear hashing (Lemire and Kaser, "Strongly universal string hashing is fast", section 3): the sum, modulo 2^64,
of every number of a record times a key of its field; a text counts as a hash of its own. What is at its default adds
nothing, so a field that comes later changes no fingerprint. It finds mistakes, and keeps nobody out who means harm.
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
    """64 bits of each text that was asked for lately; 0 of the empty one. To look one up again runs no Python."""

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
    """The fields, each with its key."""
    name = layout.record_type.__name__
    return tuple((field, _of_text(f"{name}.{field.name}") | 1) for field in layout.fields)


def _usual(field: Field) -> int:
    """What a number is told from: the default, or 0."""
    return int(field.default) if isinstance(field.default, int) else 0


def fingerprint(layout: Layout, record: Any) -> int:
    """Of one record."""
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
    if len(streams) == 3:  # a vector: texts and amounts
        return sum(
            texts[text] * (2 * amount + 1)
            for text, amount in zip(streams[1], streams[2], strict=True)
        )
    return sum(texts[text] * (2 * place + 1) for place, text in enumerate(streams[1]))


def hashes_of(texts: Sequence[str]) -> Prints:
    """(texts,): what `fingerprints` counts each as."""
    return np.fromiter(map(_of_text, texts), np.uint64, len(texts))


def fingerprints(columns: Columns, hashes: Prints | None = None) -> Prints:
    """(count,): of many. hashes: those of the columns' texts, for who has them already."""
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
    """(count,): the sum over the items of each."""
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

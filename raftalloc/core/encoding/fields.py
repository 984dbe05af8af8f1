"""Map each supported field type to one to three integer streams.

The first stream has one value per record. For a list field that value is the length, and the other
streams hold the items of all records, flattened. A string is stored as its index in the block's
string table. Low-cardinality structured values (constraints, nested records) are serialized to a
string first.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from itertools import chain, islice
from operator import itemgetter
from typing import Any

import numpy as np

from raftalloc.core.columnar.columns import Column, Numbers, are_within, repeated, says_one
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.model.adjustments import Reason
from raftalloc.core.model.commands import OPERATOR_NAMES, Constraint
from raftalloc.core.model.nested import nested_of_text, text_of_nested
from raftalloc.core.model.placement_spec import Terms, Typical
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quota_spec import Allowance, QuotaNode
from raftalloc.core.model.saved_request import Again, Wish


class _Numbers(dict[str, int]):
    """Assigns the next index to each new string. Hits run no Python code."""

    __slots__ = ()

    def __missing__(self, text: str) -> int:
        number = self[text] = len(self)
        return number


def picked(texts: Sequence[str], places: Sequence[int]) -> Sequence[str]:
    """Select strings by index without a Python-level loop."""
    return itemgetter(*places)(texts) if len(places) > 1 else [texts[place] for place in places]


class Strings:
    """Interns the strings of a block in order of first use."""

    __slots__ = ("_known", "_numbers", "number")

    def __init__(self) -> None:
        self._known: list[tuple[Sequence[str], Column]] = []
        self._numbers = _Numbers()
        self.number: Callable[[str], int] = self._numbers.__getitem__
        """Return the index of a string, adding it if new."""

    @property
    def texts(self) -> list[str]:
        """All interned strings, in index order."""
        return list(self._numbers)

    def renumbered(self, places: Column, texts: Sequence[str]) -> Column:
        """Translate indices from another table into this one, interning new strings in order.

        The mapping is cached, so `string_table` must not change afterwards.
        """
        if not len(places):
            return places
        if says_one(places):
            return repeated(self.number(texts[places.item(0)]), len(places))
        known = self._of(texts)
        found = known[places]
        if are_within(found, 0):
            return found
        new, _ = distinct(places[found < 0])
        # Intern without a Python-level loop: `map` reads the length just before each insertion.
        following = iter(self._numbers.__len__, -1)
        known[new] = list(map(self._numbers.setdefault, picked(texts, new), following))
        return known[places]

    def _of(self, texts: Sequence[str]) -> Column:
        """Return the cached index mapping for another table, with -1 for unmapped strings."""
        for others, known in self._known:
            if others is texts:
                return known
        self._known.append((texts, np.full(len(texts), -1, np.int64)))
        return self._known[-1][1]


@dataclasses.dataclass(frozen=True, slots=True)
class FieldType:
    """The stream representation of one field type.

    Attributes:
        is_string: For each stream, whether it holds string indices.
        split: Converts values to streams.
        join: Converts streams (as lists) and a string table to values. Raises ValueError or
            IndexError for an invalid string index.
        widths: Integers per list item, for each stream after the first.
        is_parsed: Whether the strings are serialized values, which may fail to parse.
    """

    texts: tuple[bool, ...]
    split: Callable[[Sequence[Any], Strings], list[Numbers]]
    join: Callable[[Sequence[list[int]], Sequence[str]], list[Any]]
    widths: tuple[int, ...] = ()
    is_parsed: bool = False


def _texts_of(numbers: Sequence[int], texts: Sequence[str]) -> list[str]:
    """Look up strings, rejecting the negative indices that Python would wrap around."""
    if numbers and min(numbers) < 0:
        raise ValueError(f"negative string index {min(numbers)}")
    return [texts[number] for number in numbers]


def _split_plain(values: Sequence[int], _strings: Strings) -> list[Numbers]:
    return [values]


def _join_ints(streams: Sequence[list[int]], _texts: Sequence[str]) -> list[int]:
    return streams[0]


def _join_bools(streams: Sequence[list[int]], _texts: Sequence[str]) -> list[bool]:
    return [value != 0 for value in streams[0]]


def _split_texts(values: Sequence[str], strings: Strings) -> list[Numbers]:
    return [list(map(strings.number, values))]


def _join_texts(streams: Sequence[list[int]], texts: Sequence[str]) -> list[str]:
    return _texts_of(streams[0], texts)


def _in_lists(lengths: Sequence[int], items: Sequence[Any]) -> list[tuple[Any, ...]]:
    """Split flattened items into one tuple per record."""
    rest = iter(items)
    return [tuple(islice(rest, length)) for length in lengths]


def _split_vectors(values: Sequence[Vector], strings: Strings) -> list[Numbers]:
    items = list(chain.from_iterable(values))
    texts = [strings.number(text) for text, _ in items]
    return [list(map(len, values)), texts, [amount for _, amount in items]]


def _join_vectors(streams: Sequence[list[int]], texts: Sequence[str]) -> list[tuple[Any, ...]]:
    lengths, kinds, amounts = streams
    return _in_lists(lengths, list(zip(_texts_of(kinds, texts), amounts, strict=True)))


def _split_text_tuples(values: Sequence[tuple[str, ...]], strings: Strings) -> list[Numbers]:
    return [list(map(len, values)), list(map(strings.number, chain.from_iterable(values)))]


def _join_text_tuples(streams: Sequence[list[int]], texts: Sequence[str]) -> list[tuple[Any, ...]]:
    return _in_lists(streams[0], _texts_of(streams[1], texts))


def _split_text_pairs(
    values: Sequence[tuple[tuple[str, str], ...]], strings: Strings
) -> list[Numbers]:
    words = chain.from_iterable(chain.from_iterable(values))
    return [list(map(len, values)), list(map(strings.number, words))]


def _join_text_pairs(streams: Sequence[list[int]], texts: Sequence[str]) -> list[tuple[Any, ...]]:
    words = _texts_of(streams[1], texts)
    return _in_lists(streams[0], list(zip(words[::2], words[1::2], strict=True)))


_OPERATORS = tuple(str(operator) for operator in OPERATOR_NAMES)


def _constraints_text(constraints: tuple[Constraint, ...]) -> str:
    """Serialize key, operator and values with length prefixes, which need no escaping."""
    parts: list[str] = []
    for constraint in constraints:
        words = (constraint.key, str(constraint.operator), *constraint.values)
        parts.append(f"{len(words)}:" + "".join(f"{len(word)}:{word}" for word in words))
    return "".join(parts)


def _constraints_of(text: str) -> tuple[Constraint, ...]:
    constraints: list[Constraint] = []
    position = 0
    while position < len(text):
        count, position = _length_at(text, position)
        words: list[str] = []
        for _ in range(count):
            length, position = _length_at(text, position)
            words.append(text[position : position + length])
            position += length
        if position > len(text) or len(words) < 2 or words[1] not in _OPERATORS:
            raise ValueError(f"malformed or unsupported constraint: {words}")
        constraints.append(Constraint(words[0], int(words[1]), tuple(words[2:])))
    return tuple(constraints)


def _length_at(text: str, position: int) -> tuple[int, int]:
    """Parse a length prefix; return it and the position after it."""
    colon = text.index(":", position)
    digits = text[position:colon]
    if len(digits) > 9 or not digits.isascii() or not digits.isdigit():
        raise ValueError(f"invalid length prefix: {digits[:20]!r}")
    return int(digits), colon + 1


def _as_text(to_text: Callable[[Any], str], of_text: Callable[[str], Any]) -> FieldType:
    """Build a field type that stores each distinct value as one serialized string."""

    def split(values: Sequence[Any], strings: Strings) -> list[Numbers]:
        return _split_texts([to_text(value) for value in values], strings)

    def join(streams: Sequence[list[int]], texts: Sequence[str]) -> list[Any]:
        return [of_text(text) for text in _texts_of(streams[0], texts)]

    return FieldType((True,), split, join, is_parsed=True)


def _nested(hint: Any) -> FieldType:
    return _as_text(text_of_nested, lambda text: nested_of_text(hint, text))


FIELD_TYPES: dict[Any, FieldType] = {
    int: FieldType((False,), _split_plain, _join_ints),
    bool: FieldType((False,), _split_plain, _join_bools),
    str: FieldType((True,), _split_texts, _join_texts),
    Vector: FieldType((False, True, False), _split_vectors, _join_vectors, (1, 1)),
    tuple[str, ...]: FieldType((False, True), _split_text_tuples, _join_text_tuples, (1,)),
    tuple[tuple[str, str], ...]: FieldType(
        (False, True), _split_text_pairs, _join_text_pairs, (2,)
    ),
    tuple[Constraint, ...]: _as_text(_constraints_text, _constraints_of),
    Terms: _nested(Terms),
    Again: _nested(Again),
    tuple[Typical, ...]: _nested(tuple[Typical, ...]),
    Wish: _nested(Wish),
    Allowance: _nested(Allowance),
    tuple[QuotaNode, ...]: _nested(tuple[QuotaNode, ...]),
    tuple[Reason, ...]: _nested(tuple[Reason, ...]),
}
"""Supported field types, keyed by dataclass annotation."""

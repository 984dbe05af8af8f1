"""Map each supported field type to one to three integer streams.

The first stream has one value per record. For a list field that value is the length, and the other
streams hold the items of all records, flattened. A string is stored as its index in the block's
string table. Low-cardinality structured values (constraints, nested records) are serialized to a
string first.
"""

import dataclasses
from collections.abc import Callable, Sequence
from itertools import chain, islice
from operator import itemgetter
from typing import Any

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import (
    Column,
    Numbers,
    all_in_range,
    broadcast,
    is_broadcast,
    pack_short,
)
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.model.accounting.billing import MeterReading
from raftalloc.core.model.accounting.costs import EarlierZone, Price, TokenPrice
from raftalloc.core.model.commands import OPERATOR_NAMES, Constraint
from raftalloc.core.model.fleet.cards import CardFill, CardReading, CardUse, WithheldCard
from raftalloc.core.model.nested import decode_nested, encode_nested
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.adjustments import Reason
from raftalloc.core.model.quotas.quota_spec import EarlierSpending, QuotaNode, QuotaSpec
from raftalloc.core.model.scheduling.former_grants import NamedGrant
from raftalloc.core.model.scheduling.placement_spec import GangRole, PlacementSpec, TypicalDemand
from raftalloc.core.model.scheduling.saved_request import RequeueSpec, SavedRequest
from raftalloc.core.model.throttling.throttle import Caller, Feedback, LimitSpec

Intern = Callable[[str], int]


class _StringIndices(dict[str, int]):
    """Assigns the next index to each new string. Hits run no Python code."""

    __slots__ = ()

    def __missing__(self, text: str) -> int:
        number = self[text] = len(self)
        return number


def select_strings(string_table: Sequence[str], indices: Sequence[int]) -> Sequence[str]:
    """Select strings by index without a Python-level loop."""
    return (
        itemgetter(*indices)(string_table)
        if len(indices) > 1
        else [string_table[index] for index in indices]
    )


class StringTableBuilder:
    """Interns the strings of a block in order of first use."""

    __slots__ = ("_indices", "_mappings", "intern")

    def __init__(self) -> None:
        self._mappings: list[tuple[Sequence[str], Column]] = []
        self._indices = _StringIndices()
        self.intern: Callable[[str], int] = self._indices.__getitem__
        """Return the index of a string, adding it if new."""

    @property
    def table(self) -> list[str]:
        """All interned strings, in index order."""
        return list(self._indices)

    def remap(self, indices: Column, string_table: Sequence[str]) -> Column:
        """Translate indices from another table into this one, interning new strings in order.

        The mapping is cached, so `string_table` must not change afterwards.
        """
        if not len(indices):
            return indices
        if is_broadcast(indices):
            return broadcast(self.intern(string_table[indices.item(0)]), len(indices))
        mapping = self._mapping_for(string_table)
        mapped = mapping[indices]
        if all_in_range(mapped, 0):
            return mapped
        new, _ = distinct(indices[mapped < 0])
        # Intern without a Python-level loop: `map` reads the length just before each insertion.
        next_indices = iter(self._indices.__len__, -1)
        mapping[new] = list(
            map(self._indices.setdefault, select_strings(string_table, new), next_indices)
        )
        return mapping[indices]

    def _mapping_for(self, string_table: Sequence[str]) -> Column:
        """Return the cached index mapping for another table, with -1 for unmapped strings."""
        for source, mapping in self._mappings:
            if source is string_table:
                return mapping
        self._mappings.append((string_table, np.full(len(string_table), -1, np.int64)))
        return self._mappings[-1][1]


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
        pack_one: Returns the packed streams of a single value. Integers and strings need none.
        unpack_one: A shortcut for a single value that is packed as one non-negative integer.
    """

    is_string: tuple[bool, ...]
    split: Callable[[Sequence[Any], StringTableBuilder], list[Numbers]]
    join: Callable[[Sequence[list[int]], Sequence[str]], list[Any]]
    widths: tuple[int, ...] = ()
    is_parsed: bool = False
    pack_one: Callable[[Any, Intern], Any] | None = None
    unpack_one: Callable[[int, Sequence[str]], Any] | None = None


def lookup_strings(numbers: Sequence[int], string_table: Sequence[str]) -> list[str]:
    """Look up strings, rejecting the negative indices that Python would wrap around."""
    if numbers and min(numbers) < 0:
        raise ValueError(f"negative string index {min(numbers)}")
    return [string_table[number] for number in numbers]


def _split_ints(values: Sequence[int], _strings: StringTableBuilder) -> list[Numbers]:
    return [values]


def _join_ints(streams: Sequence[list[int]], _string_table: Sequence[str]) -> list[int]:
    return streams[0]


def _join_bools(streams: Sequence[list[int]], _string_table: Sequence[str]) -> list[bool]:
    return [value != 0 for value in streams[0]]


def _split_strings(values: Sequence[str], strings: StringTableBuilder) -> list[Numbers]:
    return [list(map(strings.intern, values))]


def _join_strings(streams: Sequence[list[int]], string_table: Sequence[str]) -> list[str]:
    return lookup_strings(streams[0], string_table)


def _unflatten(lengths: Sequence[int], items: Sequence[Any]) -> list[tuple[Any, ...]]:
    """Split flattened items into one tuple per record."""
    rest = iter(items)
    return [tuple(islice(rest, length)) for length in lengths]


def _split_vectors(values: Sequence[Vector], strings: StringTableBuilder) -> list[Numbers]:
    items = list(chain.from_iterable(values))
    kinds = [strings.intern(text) for text, _ in items]
    return [list(map(len, values)), kinds, [amount for _, amount in items]]


def _pack_vector(vector: Vector, intern: Intern) -> list[Any]:
    if not vector:
        return [0, b"", b""]
    kinds, amounts = zip(*vector)  # noqa: B905 - all items are pairs
    return [len(vector), pack_short(*map(intern, kinds)), pack_short(*amounts)]


def _join_vectors(
    streams: Sequence[list[int]], string_table: Sequence[str]
) -> list[tuple[Any, ...]]:
    lengths, kinds, amounts = streams
    return _unflatten(lengths, list(zip(lookup_strings(kinds, string_table), amounts, strict=True)))


def _split_string_tuples(
    values: Sequence[tuple[str, ...]], strings: StringTableBuilder
) -> list[Numbers]:
    return [list(map(len, values)), list(map(strings.intern, chain.from_iterable(values)))]


def _pack_strings(texts: tuple[str, ...], intern: Intern) -> list[Any]:
    return [len(texts), pack_short(*map(intern, texts))]


def _join_string_tuples(
    streams: Sequence[list[int]], string_table: Sequence[str]
) -> list[tuple[Any, ...]]:
    return _unflatten(streams[0], lookup_strings(streams[1], string_table))


def _split_string_pairs(
    values: Sequence[tuple[tuple[str, str], ...]], strings: StringTableBuilder
) -> list[Numbers]:
    words = chain.from_iterable(chain.from_iterable(values))
    return [list(map(len, values)), list(map(strings.intern, words))]


def _pack_string_pairs(pairs: tuple[tuple[str, str], ...], intern: Intern) -> list[Any]:
    return [len(pairs), pack_short(*map(intern, chain.from_iterable(pairs)))]


def _join_string_pairs(
    streams: Sequence[list[int]], string_table: Sequence[str]
) -> list[tuple[Any, ...]]:
    words = lookup_strings(streams[1], string_table)
    return _unflatten(streams[0], list(zip(words[::2], words[1::2], strict=True)))


_OPERATORS = tuple(str(operator) for operator in OPERATOR_NAMES)


def _serialize_constraints(constraints: tuple[Constraint, ...]) -> str:
    """Serialize key, operator and values with length prefixes, which need no escaping."""
    parts: list[str] = []
    for constraint in constraints:
        words = (constraint.key, str(constraint.operator), *constraint.values)
        parts.append(f"{len(words)}:" + "".join(f"{len(word)}:{word}" for word in words))
    return "".join(parts)


def _parse_constraints(text: str) -> tuple[Constraint, ...]:
    constraints: list[Constraint] = []
    position = 0
    while position < len(text):
        count, position = _parse_length(text, position)
        words: list[str] = []
        for _ in range(count):
            length, position = _parse_length(text, position)
            words.append(text[position : position + length])
            position += length
        if position > len(text) or len(words) < 2 or words[1] not in _OPERATORS:
            raise ValueError(f"malformed or unsupported constraint: {words}")
        constraints.append(Constraint(words[0], int(words[1]), tuple(words[2:])))
    return tuple(constraints)


def _parse_length(text: str, position: int) -> tuple[int, int]:
    """Parse a length prefix; return it and the position after it."""
    colon = text.index(":", position)
    digits = text[position:colon]
    if len(digits) > 9 or not digits.isascii() or not digits.isdigit():
        raise ValueError(f"invalid length prefix: {digits[:20]!r}")
    return int(digits), colon + 1


_SERIALIZED_PER_STEP = 256
"""Work is counted in steps, because counting costs as much as serializing a default value."""


def _serialized_type(serialize: Callable[[Any], str], parse: Callable[[str], Any]) -> FieldType:
    """Build a field type that stores each distinct value as one serialized string."""

    def split(values: Sequence[Any], strings: StringTableBuilder) -> list[Numbers]:
        texts: list[str] = []
        for first in range(0, len(values), _SERIALIZED_PER_STEP):
            step = values[first : first + _SERIALIZED_PER_STEP]
            work.spend(3 * len(step))
            texts += map(serialize, step)
        return _split_strings(texts, strings)

    def join(streams: Sequence[list[int]], string_table: Sequence[str]) -> list[Any]:
        return list(map(parse, lookup_strings(streams[0], string_table)))

    return FieldType(
        (True,),
        split,
        join,
        is_parsed=True,
        pack_one=lambda value, intern: intern(serialize(value)),
        unpack_one=lambda number, string_table: parse(string_table[number]),
    )


def _nested_type(hint: Any) -> FieldType:
    return _serialized_type(encode_nested, lambda text: decode_nested(hint, text))


FIELD_TYPES: dict[Any, FieldType] = {
    int: FieldType((False,), _split_ints, _join_ints),
    bool: FieldType(
        (False,),
        _split_ints,
        _join_bools,
        pack_one=lambda value, _: int(value),
        unpack_one=lambda number, _: number != 0,
    ),
    str: FieldType(
        (True,), _split_strings, _join_strings, unpack_one=lambda number, table: table[number]
    ),
    Vector: FieldType(
        (False, True, False), _split_vectors, _join_vectors, (1, 1), pack_one=_pack_vector
    ),
    tuple[str, ...]: FieldType(
        (False, True), _split_string_tuples, _join_string_tuples, (1,), pack_one=_pack_strings
    ),
    tuple[tuple[str, str], ...]: FieldType(
        (False, True), _split_string_pairs, _join_string_pairs, (2,), pack_one=_pack_string_pairs
    ),
    tuple[Constraint, ...]: _serialized_type(_serialize_constraints, _parse_constraints),
    PlacementSpec: _nested_type(PlacementSpec),
    RequeueSpec: _nested_type(RequeueSpec),
    tuple[GangRole, ...]: _nested_type(tuple[GangRole, ...]),
    tuple[TypicalDemand, ...]: _nested_type(tuple[TypicalDemand, ...]),
    SavedRequest: _nested_type(SavedRequest),
    QuotaSpec: _nested_type(QuotaSpec),
    tuple[EarlierSpending, ...]: _nested_type(tuple[EarlierSpending, ...]),
    tuple[QuotaNode, ...]: _nested_type(tuple[QuotaNode, ...]),
    tuple[Reason, ...]: _nested_type(tuple[Reason, ...]),
    LimitSpec: _nested_type(LimitSpec),
    Caller: _nested_type(Caller),
    Feedback: _nested_type(Feedback),
    MeterReading: _nested_type(MeterReading),
    tuple[Price, ...]: _nested_type(tuple[Price, ...]),
    tuple[TokenPrice, ...]: _nested_type(tuple[TokenPrice, ...]),
    tuple[EarlierZone, ...]: _nested_type(tuple[EarlierZone, ...]),
    tuple[CardFill, ...]: _nested_type(tuple[CardFill, ...]),
    tuple[CardReading, ...]: _nested_type(tuple[CardReading, ...]),
    tuple[CardUse, ...]: _nested_type(tuple[CardUse, ...]),
    tuple[WithheldCard, ...]: _nested_type(tuple[WithheldCard, ...]),
    tuple[NamedGrant, ...]: _nested_type(tuple[NamedGrant, ...]),
    tuple[int, ...]: _nested_type(tuple[int, ...]),
}
"""Supported field types, keyed by dataclass annotation."""

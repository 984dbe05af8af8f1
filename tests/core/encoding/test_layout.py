"""Column layouts round-trip every field type and reject malformed columns."""

from dataclasses import dataclass

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.columnar import columns
from raftalloc.core.columnar.columns import pack_numbers, unpack_column, unpack_numbers
from raftalloc.core.encoding.fields import StringTableBuilder
from raftalloc.core.encoding.layout import Layout, UnionLayout
from raftalloc.core.model import commands
from raftalloc.core.model.commands import Constraint
from raftalloc.core.model.quantities import Vector

texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=8)
int64 = st.integers(-(1 << 63), (1 << 63) - 1)
vectors = st.lists(st.tuples(texts, int64), max_size=4).map(tuple)
pairs = st.lists(st.tuples(texts, texts), max_size=3).map(tuple)
constraints = st.lists(
    st.builds(
        Constraint,
        texts,
        st.sampled_from(sorted(commands.OPERATOR_NAMES)),
        st.lists(texts, max_size=3).map(tuple),
    ),
    max_size=3,
).map(tuple)


@dataclass(frozen=True, slots=True)
class AllTypes:
    """A record with a field of each supported type."""

    number: int
    flag: bool
    text: str
    vector: Vector
    names: tuple[str, ...]
    pairs: tuple[tuple[str, str], ...]
    constraints: tuple[Constraint, ...] = ()


all_types = st.builds(
    AllTypes,
    int64,
    st.booleans(),
    texts,
    vectors,
    st.lists(texts, max_size=3).map(tuple),
    pairs,
    constraints,
)


@pytest.mark.slow
@given(st.lists(all_types, max_size=6))
def test_records_round_trip(records):
    strings, layout = StringTableBuilder(), Layout(AllTypes)
    packed = layout.pack(records, strings)
    assert layout.unpack(packed, strings.table, len(records)) == records
    assert len(strings.table) == len(set(strings.table)), "each string is stored once"


@given(st.lists(all_types, min_size=1, max_size=3))
def test_few_records_pack_like_their_fields(records):
    layout, strings, expected_strings = Layout(AllTypes), StringTableBuilder(), StringTableBuilder()
    packed = layout.pack(records, strings)
    pairs = zip(layout.fields[: len(packed)], layout.values(records), strict=False)
    assert packed == [field.pack(values, expected_strings) for field, values in pairs]
    assert strings.table == expected_strings.table


@pytest.mark.parametrize("number", [np.int64(1), True])
def test_single_record_stores_a_plain_integer(number):
    record = AllTypes(number, False, "", (), (), ())
    column, *_ = Layout(AllTypes).pack([record], StringTableBuilder())
    assert (type(column), column) == (int, 1)


@pytest.mark.parametrize("number", [1 << 63, -(1 << 63) - 1])
def test_single_record_rejects_an_integer_beyond_int64(number):
    with pytest.raises(OverflowError):
        Layout(AllTypes).pack([AllTypes(number, False, "", (), (), ())], StringTableBuilder())


@given(st.lists(st.sampled_from([commands.Tick(), commands.Cordon("n"), commands.OpenSession()])))
def test_records_of_several_types_keep_their_order(records):
    family = UnionLayout((commands.Cordon, commands.Tick, commands.OpenSession))
    strings = StringTableBuilder()
    packed = family.pack(records, strings)
    assert family.unpack(packed, strings.table) == records


def test_unsupported_field_type_fails_when_the_layout_is_built():
    @dataclass(frozen=True)
    class Unsupported:
        where: complex

    Unsupported.__annotations__["where"] = complex
    with pytest.raises(KeyError):
        Layout(Unsupported)


@pytest.mark.parametrize("numbers", [[], [0, 0], [-1], [7]])
def test_invalid_string_index_is_rejected(numbers):
    column = b"".join(n.to_bytes(8, "little", signed=True) for n in numbers)
    with pytest.raises((ValueError, IndexError)):
        Layout(commands.Cordon).unpack([column], ["n"], 1)


@pytest.mark.parametrize(
    "column",
    [
        5,
        [1, 2],
        [-1, b"", b""],
        [1, [0, 0], 1],
        [1, -1, 1],
        [1, 7, 1],
        [1 << 40, 0, 0],
        [1, b"\0" * 16, 1],
        [1, 0, [0, b"123"]],
    ],
)
def test_list_with_inconsistent_length_is_rejected(column):
    quota = commands.SetQuota("q", "", (("cpu", 1),))
    packed = Layout(commands.SetQuota).pack([quota], StringTableBuilder())
    packed[2] = column
    with pytest.raises((ValueError, IndexError, TypeError)):
        Layout(commands.SetQuota).unpack(packed, ["q", "", "cpu"], 1)


narrow_ranges = st.builds(
    lambda low, above: [low + each for each in above],
    st.integers(-9, 9),
    st.lists(st.integers(0, 1 << 33), max_size=80),
)
progressions = st.builds(
    lambda first, step, count: [first + step * n for n in range(count)],
    int64.filter(lambda n: abs(n) < 1 << 62),
    st.integers(-(1 << 33), 1 << 33),
    st.integers(0, 80),
)
near_progressions = st.builds(
    lambda numbers, at: [n + (i == at) for i, n in enumerate(numbers)],
    progressions,
    st.integers(0, 80),
)


@given(
    st.one_of(
        st.lists(int64, max_size=80),
        narrow_ranges,
        progressions,
        near_progressions,
        st.lists(st.booleans(), max_size=80),
    )
)
def test_lists_and_arrays_pack_identically(numbers):
    """Short and long columns also decode to both lists and arrays."""
    packed = pack_numbers(numbers)
    assert pack_numbers(np.array(numbers, np.int64)) == packed
    if len(numbers) >= 2:
        assert columns._pack_list(numbers) == columns._pack_array(np.array(numbers, np.int64))
    assert unpack_numbers(packed, len(numbers)) == numbers
    assert unpack_column(packed, len(numbers)).tolist() == numbers


def test_regular_columns_pack_compactly():
    assert pack_numbers([7] * 1000) == 7
    assert pack_numbers(range(5, 2005, 2)) == [5, 2]
    assert pack_numbers([1000, 1002, 1001]) == [1000, b"\0\2\1"]
    assert pack_numbers([0, 1 << 31, 5])[1][4:8] == b"\0\0\0\x80"


@pytest.mark.parametrize(
    "text",
    [
        "2",
        "2:",
        "2:4:zone",
        "-1:",
        "1:4:zone",
        "2:4:zone1:9",
        "2:99:zone1:1",
        "9999999999:",
        "2:4:zone2:-1",
        "٢:4:zone1:3",
    ],
)
def test_corrupt_or_unknown_constraint_is_rejected(text):
    layout = Layout(commands.Allocate)
    strings = StringTableBuilder()
    packed = layout.pack(
        [commands.Allocate("a", "a", "", 1, (), constraints=(Constraint("k", 3),))], strings
    )
    damaged = [text if one == "2:1:k1:3" else one for one in strings.table]
    with pytest.raises((ValueError, IndexError)):
        layout.unpack(packed, damaged, 1)

"""Compiled column loops and their uncompiled fallbacks give the same results."""

from collections.abc import Iterator
from importlib import import_module
from pkgutil import walk_packages

import numpy as np
import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from raftalloc import core
from raftalloc.api import unparsed
from raftalloc.api.v1.allocator_pb2 import ApplyRequest
from raftalloc.core.columnar import varints
from raftalloc.core.columnar.columns import bounds, broadcast, pack_numbers, unpack_column
from raftalloc.core.columnar.hash_index import HashIndex
from raftalloc.core.columnar.jit import JitLoop
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.fastpath.kernel import KERNEL, LOOPS

pytestmark = pytest.mark.slow

INT64 = st.integers(-(1 << 63), (1 << 63) - 1)


@pytest.fixture(autouse=True, scope="module", params=["compiled", "uncompiled"])
def _compiled_and_uncompiled(request: pytest.FixtureRequest) -> Iterator[None]:
    assert KERNEL.load()
    with pytest.MonkeyPatch.context() as patched:
        for loop in LOOPS if request.param == "uncompiled" else ():
            patched.setattr(loop, "run", loop.fallback)
        yield


def test_no_loop_is_left_uncompiled() -> None:
    modules = [import_module(each.name) for each in walk_packages(core.__path__, "raftalloc.core.")]
    named = [each for module in modules for each in vars(module).values()]
    assert {each for each in named if type(each) is JitLoop} == set(LOOPS)


@st.composite
def columns(draw: st.DrawFn) -> list[int]:
    """Draw at least two numbers: arbitrary, small, or an arithmetic progression."""
    if draw(st.booleans()):
        return draw(st.lists(INT64 | st.integers(-3, 300), min_size=2, max_size=40))
    first, step, count = draw(INT64), draw(st.integers(-9, 9)), draw(st.integers(2, 40))
    return [min(max(first + step * i, -(1 << 63)), (1 << 63) - 1) for i in range(count)]


@given(columns())
def test_bounds_equal_min_and_max(numbers: list[int]) -> None:
    assert bounds(np.array(numbers, np.int64)) == (min(numbers), max(numbers))
    assert bounds(np.array(numbers[:1], np.int64)) == (numbers[0], numbers[0])


@given(columns())
def test_packing_round_trips_at_the_int64_limits(numbers: list[int]) -> None:
    packed = pack_numbers(np.array(numbers, np.int64))
    assert packed == pack_numbers(numbers)
    assert unpack_column(packed, len(numbers)).tolist() == numbers


@given(st.lists(INT64 | st.integers(-1, 9), max_size=40))
def test_distinct_keeps_first_occurrence_order(numbers: list[int]) -> None:
    found, positions = distinct(np.array(numbers, np.int64))
    assert found == list(dict.fromkeys(numbers))
    assert [found[place] for place in positions] == numbers


@given(
    st.lists(st.integers(1, 300), min_size=1, unique=True), st.lists(INT64 | st.integers(0, 300))
)
def test_batch_lookup_finds_each_id(stored: list[int], queries: list[int]) -> None:
    lookup = HashIndex(np.array(stored))
    lookup.rebuild(np.arange(len(stored)))
    expected = [stored.index(each) if each in stored else -1 for each in queries]
    assert lookup.rows(np.array(queries, np.int64)).tolist() == expected


@given(columns())
def test_varints_match_protobuf(numbers: list[int]) -> None:
    (data,) = unparsed.ApplyRequest.FromString(ApplyRequest(form=numbers).SerializeToString()).form
    assert varints.write(np.array(numbers, np.int64)) == data
    assert varints.read(data).tolist() == numbers


def test_long_column_of_varints_survives_a_round_trip() -> None:
    column = np.arange(-10, 4_500) * 1_001
    assert varints.read(varints.write(column)).tolist() == column.tolist()


@given(st.lists(st.binary(max_size=3) | st.just(b"\xff" * 8), max_size=6).map(b"".join))
def test_arbitrary_bytes_decode_or_fail_as_in_protobuf(data: bytes) -> None:
    try:
        expected = ApplyRequest.FromString(unparsed.ApplyRequest(form=[data]).SerializeToString())
    except DecodeError:
        with pytest.raises(ValueError, match="truncated or overlong"):
            varints.read(data)
    else:
        assert varints.read(data).tolist() == expected.form


@pytest.mark.parametrize(
    "column",
    [
        broadcast(7, 5),
        np.frombuffer(np.arange(5).tobytes(), np.int64),
        np.arange(10).reshape(5, 2)[:, 1],
    ],
    ids=["one number", "read-only", "every other"],
)
def test_any_array_layout_works_without_recompiling(column: np.ndarray) -> None:
    """Compiling another specialization would stall a running replica."""
    assert bounds(column) == (column.min(), column.max())
    assert distinct(column)[0] == list(dict.fromkeys(column.tolist()))
    assert varints.read(varints.write(column)).tolist() == column.tolist()

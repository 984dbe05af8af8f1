"""Columnar tables: row allocation, growth, serialization and restore."""

from typing import Any

import msgpack
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.codec import snapshot_writer
from raftalloc.core.codec.snapshot_writer import write_table
from raftalloc.core.columnar.table import Table

WIDTHS = {"id": 1, "kinds": 3}


def serialize(table: Table) -> Any:
    """Return the table's serialized fields."""
    return msgpack.unpackb(b"".join(write_table(table, table.snapshot())))


@pytest.mark.slow
@given(st.lists(st.integers(-40, 200), max_size=120))
def test_rows_survive_additions_removals_and_restore(steps):
    table = Table(WIDTHS)
    rows: dict[int, int] = {}
    for step in steps:
        if step < 0 and rows:
            row = sorted(rows)[step % len(rows)]
            table.remove(row, 3)
            del rows[row]
        else:
            row = table.add()
            assert row not in rows
            assert table.columns["id"][row] == 0
            assert table.columns["kinds"][row].tolist() == [0, 0, 0]
            table.columns["id"][row] = step
            table.columns["kinds"][row] = [step, 1, 2]
            rows[row] = step
    assert table.count() == len(rows)
    restored = Table(WIDTHS)
    restored.restore(*serialize(table))
    assert serialize(restored) == serialize(table)
    for row, value in rows.items():
        assert restored.columns["kinds"][row].tolist() == [value, 1, 2]


def test_table_grows_beyond_its_initial_size():
    table = Table(WIDTHS)
    for number in range(1000):
        row = table.add()  # Adding a row may replace the column's array.
        table.columns["id"][row] = number
    assert table.columns["id"][:1000].tolist() == list(range(1000))
    assert table.rows_allocated() == 1024


def test_most_recently_freed_row_is_reused_first():
    table = Table(WIDTHS)
    rows = [table.add() for _ in range(3)]
    table.remove(rows[0], 3)
    table.remove(rows[2], 3)
    assert [table.add(), table.add(), table.add()] == [2, 0, 3]


def test_column_missing_from_an_old_snapshot_is_zero():
    table = Table(WIDTHS)
    table.columns["id"][table.add()] = 7
    high, free, columns = serialize(table)
    del columns["kinds"]
    restored = Table(WIDTHS)
    restored.restore(high, free, columns)
    assert restored.columns["kinds"][0].tolist() == [0, 0, 0]
    assert restored.columns["id"][0] == 7


@pytest.mark.parametrize(
    "columns", [{}, {"id": [bytes(8)]}, {"id": [0, 0]}, {"id": [0], "kinds": [0, 0]}]
)
def test_columns_of_the_wrong_length_are_rejected(columns):
    with pytest.raises(ValueError, match=r"rows|invalid size for a column|width"):
        Table(WIDTHS).restore(2, [0, b""], columns)


def test_oversized_table_is_rejected_before_allocating():
    with pytest.raises(ValueError, match="a table of"):
        Table(WIDTHS).restore(1 << 60, [0, b""], {"id": [0]})


def test_large_table_keeps_its_rows_and_reserves_millions():
    table = Table(WIDTHS)
    for number in range(1, 33_000):
        row = table.add()
        table.columns["id"][row] = number
        table.columns["kinds"][row, 2] = -number
    assert table.rows_allocated() >= 1 << 22
    assert table.columns["id"][: table.high_water].tolist() == list(range(1, 33_000))
    assert (
        table.columns["kinds"][: table.high_water, 2] == -table.columns["id"][: table.high_water]
    ).all()
    assert not table.columns["kinds"][: table.high_water, :2].any()


def test_out_of_range_values_are_rejected():
    table = Table(WIDTHS, narrow=("kinds",))
    with pytest.raises(ValueError, match="out of range"):
        table.restore(2, [0, b""], {"id": [1], "kinds": [0, 0, 1 << 31]})
    with pytest.raises(ValueError, match="out of range"):
        Table(WIDTHS).restore(2, [1, 2], {"id": [1]})


def test_sparse_columns_encode_identically_in_steps(monkeypatch):
    table = Table(WIDTHS)
    for number in range(1, 12):
        table.columns["id"][table.add()] = number
    table.columns["kinds"][9, 0] = table.columns["kinds"][1, 2] = 7
    at_once = b"".join(snapshot_writer.write_table(table, table.snapshot()))
    monkeypatch.setattr(snapshot_writer, "ROWS_PER_STEP", 4)
    assert b"".join(snapshot_writer.write_table(table, table.snapshot())) == at_once


@pytest.mark.parametrize("rows", [(1 << 16) - 1, 1 << 16])
def test_long_columns_encode_identically_in_steps(rows: int, monkeypatch: pytest.MonkeyPatch):
    each = np.arange(rows)
    columns = {"zeros": 0 * each, "equal": 0 * each + 7, "even": 9 - 3 * each}
    columns |= {f"{bits} bits": (each % 5 << bits) - 300 for bits in (1, 9, 20, 50)}
    table = Table(dict.fromkeys(columns, 1), optional=list(columns))
    table.reserve(rows)
    table.high_water = rows
    for name, numbers in columns.items():
        table.columns[name][:rows] = numbers
    whole = b"".join(snapshot_writer.write_table(table, table.snapshot()))
    monkeypatch.setattr(snapshot_writer, "ROWS_PER_STEP", 10_000)
    pieces = list(snapshot_writer.write_table(table, table.snapshot()))
    assert b"".join(pieces) == whole
    assert max(map(len, pieces)) == 80_000

"""The index from suppliers to allocations agrees with a dictionary."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.state.allocations.indexes import PARTS_MAX, SupplierIndex

pytestmark = pytest.mark.slow

ROWS = 12
suppliers = st.lists(st.integers(0, 90), min_size=1, max_size=PARTS_MAX)


@given(st.lists(st.tuples(st.integers(0, ROWS - 1), suppliers), max_size=60))
def test_index_lists_each_suppliers_allocations(changes):
    held: dict[int, list[int]] = {}
    index = SupplierIndex()
    index.ensure_size(ROWS, 0)
    for row, row_suppliers in changes:
        if row in held:
            index.remove(row, held.pop(row))
        else:
            held[row] = row_suppliers
            index.add(row, row_suppliers)
    first = [
        (row, position, each)
        for row, parts in held.items()
        for position, each in enumerate(parts)
        if each not in parts[:position]
    ]
    rebuilt = SupplierIndex()
    rebuilt.ensure_size(ROWS, 0)
    rebuilt.rebuild(*np.array(first, np.int64).reshape(-1, 3).T)
    for supplier in range(100):
        expected = sorted(row for row, parts in held.items() if supplier in parts)
        assert sorted(index.rows(supplier)) == expected
        assert sorted(rebuilt.rows(supplier)) == expected
    for row in held:
        index.remove(row, held[row])
    assert not index.next_links.any()
    assert not index.prev_links.any()
    assert not index.heads.any()

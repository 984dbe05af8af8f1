"""What each supplier serves, beside sets that know the same."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.state.allocation_indexes import PARTS_MAX, SupplierIndex

ROWS = 12
suppliers = st.lists(st.integers(0, 90), min_size=1, max_size=PARTS_MAX)


@given(st.lists(st.tuples(st.integers(0, ROWS - 1), suppliers), max_size=60))
def test_each_supplier_has_those_that_it_gives_something_to(changes):
    held: dict[int, list[int]] = {}
    served = SupplierIndex()
    served.ensure_size(ROWS, 0)
    for row, its_suppliers in changes:
        if row in held:
            served.remove(row, held.pop(row))
        else:
            held[row] = its_suppliers
            served.add(row, its_suppliers)
    first = [
        (row, place, each)
        for row, parts in held.items()
        for place, each in enumerate(parts)
        if each not in parts[:place]
    ]
    again = SupplierIndex()
    again.ensure_size(ROWS, 0)
    again.rebuild(*np.array(first, np.int64).reshape(-1, 3).T)
    for supplier in range(100):
        expected = sorted(row for row, parts in held.items() if supplier in parts)
        assert sorted(served.rows(supplier)) == expected
        assert sorted(again.rows(supplier)) == expected
    for row in held:
        served.remove(row, held[row])
    assert not served.next_links.any()
    assert not served.prev_links.any()
    assert not served.heads.any()

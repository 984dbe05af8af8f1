"""Ids and the rows that they stand in, beside a dictionary that knows the same."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.columnar.hash_index import HashIndex, rehash

ROWS = 400
# Few that want the same slots, and such as an old group has.
idents = st.one_of(st.integers(1, 300), st.integers(1, (1 << 62) - 1))


@given(st.lists(idents, max_size=ROWS), st.randoms(use_true_random=False))
def test_every_id_is_found_where_it_stands_and_no_other(coming, dice):
    column = np.zeros(ROWS, np.int64)
    rows: dict[int, int] = {}
    lookup = HashIndex(column)
    free = list(range(ROWS))
    for ident in coming:
        if ident in rows:
            row = rows.pop(ident)
            lookup.remove(row)
            column[row] = 0
            free.append(row)
        else:
            row = rows[ident] = free.pop(dice.randrange(len(free)))
            column[row] = ident
            lookup.insert(row)
    asked = [*coming, *range(1, 50)]
    expected = [rows.get(ident, -1) for ident in asked]
    assert [lookup.row(ident) for ident in asked] == expected
    assert lookup.rows(np.array(asked, np.int64)).tolist() == expected
    again = HashIndex(column)
    again.rebuild(np.flatnonzero(column))
    assert [again.row(ident) for ident in asked] == expected
    assert again.count == lookup.count == len(rows)
    assert not len(again.reserve_without_rehash(len(again.slots) // 2 - again.count))
    rehash(again.reserve_without_rehash(ROWS), column, again.slots)
    assert [again.row(ident) for ident in asked] == expected


def test_ids_that_follow_each_other_do_not_stand_in_each_others_way():
    """Whoever looks for one that is not there looks at a few slots, not at a long run of neighbours."""
    column = np.arange(1, 10_001)
    lookup = HashIndex(column)
    lookup.rebuild(np.arange(10_000))
    there = np.append(lookup.slots, 0) > 0
    begins = np.flatnonzero(there[1:] & ~there[:-1])
    ends = np.flatnonzero(there[:-1] & ~there[1:])
    assert (ends - begins).max() < 10

"""The hash index from ids to rows agrees with a dictionary."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.columnar.hash_index import HashIndex, rehash

ROWS = 400
# Small ids that repeat and collide, and large ones as in a long-running cluster.
idents = st.one_of(st.integers(1, 300), st.integers(1, (1 << 62) - 1))


@pytest.mark.slow
@given(st.lists(idents, max_size=ROWS), st.randoms(use_true_random=False))
def test_lookups_match_after_inserts_removals_and_rehash(toggled_ids, rng):
    column = np.zeros(ROWS, np.int64)
    rows: dict[int, int] = {}
    lookup = HashIndex(column)
    free = list(range(ROWS))
    for ident in toggled_ids:
        if ident in rows:
            row = rows.pop(ident)
            lookup.remove(row)
            column[row] = 0
            free.append(row)
        else:
            row = rows[ident] = free.pop(rng.randrange(len(free)))
            column[row] = ident
            lookup.insert(row)
    queries = [*toggled_ids, *range(1, 50)]
    expected = [rows.get(ident, -1) for ident in queries]
    assert [lookup.row(ident) for ident in queries] == expected
    assert lookup.rows(np.array(queries, np.int64)).tolist() == expected
    rebuilt = HashIndex(column)
    rebuilt.rebuild(np.flatnonzero(column))
    assert [rebuilt.row(ident) for ident in queries] == expected
    assert rebuilt.count == lookup.count == len(rows)
    assert not len(rebuilt.reserve_without_rehash(len(rebuilt.slots) // 2 - rebuilt.count))
    rehash(rebuilt.reserve_without_rehash(ROWS), column, rebuilt.slots)
    assert [rebuilt.row(ident) for ident in queries] == expected


def test_consecutive_ids_do_not_form_long_probe_runs():
    """A failed lookup then probes only a few slots."""
    column = np.arange(1, 10_001)
    lookup = HashIndex(column)
    lookup.rebuild(np.arange(10_000))
    occupied = np.append(lookup.slots, 0) > 0
    begins = np.flatnonzero(occupied[1:] & ~occupied[:-1])
    ends = np.flatnonzero(occupied[:-1] & ~occupied[1:])
    assert (ends - begins).max() < 10

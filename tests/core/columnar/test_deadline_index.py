"""The deadline index agrees with a linear scan."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.columnar import deadline_index as module
from raftalloc.core.columnar.deadline_index import BLOCK_ROWS, DeadlineIndex
from raftalloc.core.fastpath.kernel import KERNEL

pytestmark = pytest.mark.slow

rows = st.integers(0, 3).flatmap(
    lambda block: st.integers(block * BLOCK_ROWS, block * BLOCK_ROWS + 2)
)


@pytest.fixture(autouse=True, scope="module", params=["compiled", "uncompiled"])
def _compiled_and_uncompiled(request):
    assert KERNEL.load()
    with pytest.MonkeyPatch.context() as patched:
        for loop in (module.find_earliest, module.count_due) * (request.param == "uncompiled"):
            patched.setattr(loop, "run", loop.fallback)
        yield


def pad_columns(deadlines):
    """Put the deadlines among columns that have none."""
    unused = np.zeros_like(deadlines)
    return unused, deadlines, unused, unused


@given(st.lists(st.tuples(rows, st.integers(0, 9), st.booleans()), max_size=60), st.integers(0, 9))
def test_earliest_deadline_wins_and_ties_go_to_the_lowest_id(changes, now_ms):
    """Deadlines are set, moved and cleared, and rows removed, with queries at random points."""
    ids, deadlines = np.zeros((2, 4 * BLOCK_ROWS), np.int64)
    index = DeadlineIndex()
    index.rebind(ids, pad_columns(deadlines))
    for number, (row, at_ms, should_query) in enumerate(changes):
        if not ids[row]:
            ids[row] = 1000 - number
        deadlines[row] = at_ms
        index.set_deadline(row, at_ms)
        if at_ms == 9:  # This value stands for removing the row.
            index.remove(row)
            ids[row] = deadlines[row] = 0
        remaining = [
            (deadlines.item(row), ids.item(row)) for row in np.flatnonzero(deadlines).tolist()
        ]
        if remaining:
            assert index.earliest_ms.item(0) <= min(remaining)[0]
        if should_query:
            assert index.earliest(now_ms) == min(remaining, default=None)
    rebuilt = DeadlineIndex()
    rebuilt.rebind(ids, pad_columns(deadlines))
    rebuilt.refresh(np.flatnonzero(ids))
    assert rebuilt.earliest() == index.earliest()


@given(st.dictionaries(rows, st.integers(0, 4)), st.integers(1, 4), st.integers(1, 4))
def test_due_rows_come_in_order_for_any_scan_limit(times, now_ms, blocks):
    ids, deadlines = np.zeros((2, 3 * BLOCK_ROWS + 3), np.int64)
    index = DeadlineIndex()
    index.rebind(ids, pad_columns(deadlines))
    for ident, (row, at_ms) in enumerate(times.items(), 1):
        ids[row], deadlines[row] = ident, at_ms
        index.set_deadline(row, at_ms)
    found, count = [], sum(0 < at_ms <= now_ms for at_ms in times.values())
    assert not count or index.has_due(now_ms, count)
    assert not index.has_due(now_ms, count + 1)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(module, "SCAN_BLOCKS_MAX", blocks)
        while batch := index.rows_due(now_ms).tolist():
            found += batch
            for row in batch:
                index.remove(row)
                ids[row] = deadlines[row] = 0
    assert found == sorted((row for row in times if 0 < times[row] <= now_ms), key=times.get)


@pytest.mark.parametrize("column", range(4))
def test_a_rescan_takes_the_earliest_time_of_any_column(column):
    ids = np.arange(1, BLOCK_ROWS + 4)
    times = np.zeros((4, len(ids)), np.int64)
    times[column - 1] = 9
    times[column, -2:] = 5
    index = DeadlineIndex()
    index.rebind(ids, tuple(times))
    index.refresh(np.arange(len(ids)))
    assert index.bounds_ms.tolist() == [9, 5]
    assert index.earliest() == (5, BLOCK_ROWS + 2)

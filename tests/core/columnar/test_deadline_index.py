"""The first of many rows to be due, beside the least of them all."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.columnar import deadline_index as module
from raftalloc.core.columnar.deadline_index import BLOCK_ROWS, DeadlineIndex
from raftalloc.core.fastpath.kernel import KERNEL

rows = st.integers(0, 3).flatmap(
    lambda block: st.integers(block * BLOCK_ROWS, block * BLOCK_ROWS + 2)
)


@pytest.fixture(autouse=True, scope="module", params=["compiled", "uncompiled"])
def _either_way(request):
    assert KERNEL.load()
    with pytest.MonkeyPatch.context() as patched:
        for loop in (module.find_earliest, module.count_due) * (request.param == "uncompiled"):
            patched.setattr(loop, "run", loop.fallback)
        yield


def with_others(deadlines):
    """Put the deadlines among columns that have none."""
    unused = np.zeros_like(deadlines)
    return unused, deadlines, unused, unused


@given(st.lists(st.tuples(rows, st.integers(0, 9), st.booleans()), max_size=60), st.integers(0, 9))
def test_the_first_is_the_earliest_and_of_those_the_one_with_the_lowest_id(changes, now_ms):
    """Deadlines that are set, moved either way, taken away; rows that go; looked at often and seldom."""
    ids, deadlines = np.zeros((2, 4 * BLOCK_ROWS), np.int64)
    due = DeadlineIndex()
    due.rebind(ids, with_others(deadlines))
    for number, (row, at_ms, asks) in enumerate(changes):
        if not ids[row]:
            ids[row] = 1000 - number
        deadlines[row] = at_ms
        due.set_deadline(row, at_ms)
        if at_ms == 9:  # it goes
            due.remove(row)
            ids[row] = deadlines[row] = 0
        left = [(deadlines.item(row), ids.item(row)) for row in np.flatnonzero(deadlines).tolist()]
        if left:
            assert due.earliest_ms.item(0) <= min(left)[0]
        if asks:
            assert due.earliest(now_ms) == min(left, default=None)
    again = DeadlineIndex()
    again.rebind(ids, with_others(deadlines))
    again.refresh(np.flatnonzero(ids))
    assert again.earliest() == due.earliest()


@given(st.dictionaries(rows, st.integers(0, 4)), st.integers(1, 4), st.integers(1, 4))
def test_all_that_is_due_comes_in_order_however_few_blocks_are_looked_at(times, now_ms, blocks):
    ids, deadlines = np.zeros((2, 3 * BLOCK_ROWS + 3), np.int64)
    due = DeadlineIndex()
    due.rebind(ids, with_others(deadlines))
    for ident, (row, at_ms) in enumerate(times.items(), 1):
        ids[row], deadlines[row] = ident, at_ms
        due.set_deadline(row, at_ms)
    found, count = [], sum(0 < at_ms <= now_ms for at_ms in times.values())
    assert not count or due.has_due(now_ms, count)
    assert not due.has_due(now_ms, count + 1)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(module, "SCAN_BLOCKS_MAX", blocks)
        while some := due.rows_due(now_ms).tolist():
            found += some
            for row in some:
                due.remove(row)
                ids[row] = deadlines[row] = 0
    assert found == sorted((row for row in times if 0 < times[row] <= now_ms), key=times.get)

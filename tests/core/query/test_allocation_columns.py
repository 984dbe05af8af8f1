"""Allocations read the same whether they are copied as records or as columns."""

import numpy as np
import pytest

from raftalloc.core.query.allocation_columns import (
    RARE_COLUMNS,
    AllocationBatch,
    AllocationRecords,
    Grants,
)
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness


@pytest.fixture
def harness():
    harness = Harness()
    harness.submit(node("n1", ("T4", "A100"), cpu=2000), node("n2", cpu=4000))
    harness.submit(allocate("a", cpu=1000, gpu=1000))
    harness.submit(allocate("b", cpu=1000, count=4))
    return harness


def test_records_match_columns(harness):
    rows = harness.state.allocations.live_rows()
    columns = AllocationBatch(harness.state, rows)
    records = AllocationRecords(harness.state, rows.tolist())
    assert len(records) == len(columns) == 5
    for position in range(5):
        assert records.record(position) == columns.record(position)
        location = records.locations[records.location_index[position]]
        assert location == columns.locations[columns.location_index[position]]
    assert len(records.locations) == len(columns.locations) == 2
    for name in ("id", "token", "granted_ms", *RARE_COLUMNS):
        assert records.column(name).tolist() == columns.column(name).tolist()


@pytest.mark.parametrize("ids", [np.array([1, 0, 2]), [range(1, 2), range(0), range(2, 3)]])
def test_grants_outlive_their_allocations(harness, ids):
    grants = Grants.capture(harness.state, [ids])
    harness.release(1, 2)
    assert [[each.agent_id for each in members] for members in grants] == [["a"], [], ["b"]]
    assert grants.part(1, 3).single_positions(0, 2).tolist() == [-1, 1]

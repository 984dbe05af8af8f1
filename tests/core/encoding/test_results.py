"""Event queries return the same results for columns as for objects, whatever the field type."""

from collections import Counter
from dataclasses import fields

import numpy as np
import pytest

from raftalloc.core.encoding.blocks import MixedRecords
from raftalloc.core.encoding.results import EVENTS, EventColumns, count_by, filter_by_field
from raftalloc.core.model.events import EventRecord, Queued, Refused
from raftalloc.core.state.quotas.budgets import BudgetReached

# Integer, string, boolean and list fields, and fields that have no column because all rows hold the default.
SAMPLES = [
    BudgetReached("team", "cpu", 3, 0, 800, 10, 8, 0, 9),
    BudgetReached("other", "cpu", 3, 0, 1, 10, 10, 0, 9),
    Queued(1, 1, False, "a", "a", "", "p", 2, ((0, 1),), (), (), 0, 0, 1, 0, 9),
    Queued(2, 4, True, "b", "a", "", "p", 2, ((0, 2),), (), (), 0, 0, 1, 0, 9),
    Refused("NO_CAPACITY", "", "", ()),
]


@pytest.mark.parametrize("kind", [BudgetReached, Queued, Refused])
@pytest.mark.parametrize("columnar", [False, True])
def test_count_and_filter_by_every_field(kind, columnar):
    parts = SAMPLES, SAMPLES[::2]
    events = [event for part in parts for event in part]
    records = [EventRecord(event, 0) for event in events]
    if columnar:
        # Joining leaves duplicates in the string table.
        rows = MixedRecords.concat([MixedRecords.from_records(EVENTS, part) for part in parts])
        records = EventColumns(rows, np.zeros(len(events), np.int64))
    of_kind = [event for event in events if isinstance(event, kind)]
    for field in fields(kind):
        values = [getattr(event, field.name) for event in of_kind]
        assert count_by(records, kind, field.name) == Counter(values), field.name
        matching = [event for event in of_kind if getattr(event, field.name) == values[0]]
        assert filter_by_field(records, kind, field.name, values[:1]) == matching, field.name

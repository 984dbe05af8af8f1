"""Summaries give amounts in display units."""

from raftalloc.audit.summaries import describe_change
from raftalloc.audit.values import to_value
from raftalloc.core.model.periods import MONTH
from raftalloc.core.model.quota_spec import Budget


def test_a_budget_is_described_in_hours():
    before, after = (
        {"budgets": [to_value(Budget("gpu", hours * 3_600_000, MONTH))]} for hours in (1195, 1440)
    )
    assert "1195h -> 1440h" in describe_change(after, before)

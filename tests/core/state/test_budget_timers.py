"""Memory use of the budget timer heap."""

from raftalloc.core.model.quotas.quota_spec import Budget, QuotaSpec
from raftalloc.core.state.quotas.budgets import Budgets


def test_rate_changes_keep_the_heap_bounded_and_lose_no_timer():
    budgets = Budgets()
    for row, amount in enumerate((10**6, 10**12)):
        budgets.set_budgets(row, QuotaSpec(budgets=(Budget("cpu", amount),)), lambda _: 0, 1)
    budgets.update_rates(0, lambda *_: 1000, 1)
    earliest = budgets.deadlines.first()
    for now_ms in range(1, 1000):
        budgets.update_rates(1, lambda *_, rate=now_ms % 2: rate, now_ms)
        assert budgets.deadlines.first() == earliest
    assert len(budgets.deadlines._heap) < 100
    budgets.set_budgets(0, QuotaSpec(), lambda _: 0, 1000)
    assert budgets.deadlines.first() == (budgets.by_row[1][0].ends_ms, 0, 1)

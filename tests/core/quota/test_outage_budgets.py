"""An outage spends a budget only until the work was due to end."""

from raftalloc.core.model.commands import TakeLead
from raftalloc.core.model.quotas.periods import MONTH
from raftalloc.core.model.quotas.quota_spec import Budget
from raftalloc.core.model.records import GRANTED
from tests.core.quota.support import CPU_HOUR, budgets
from tests.core.support.commands import allocate, code_of, node
from tests.core.support.harness import DAY, HOUR, Harness


def test_one_hour_job_spends_one_hour_of_a_two_day_outage():
    harness = Harness(
        node("n", cpu=128_000), budgets("a", Budget("cpu", 100 * CPU_HOUR, MONTH)), oracle=True
    )
    harness.submit(allocate("a", cpu=4000, duration_ms=HOUR))
    harness.submit_at(2 * DAY, TakeLead("r2", 2 * DAY))
    assert code_of(harness.submit(allocate("a", cpu=96_001, duration_ms=HOUR))) == "BUDGET_EXCEEDED"
    assert harness.submit(allocate("a", cpu=96_000, duration_ms=HOUR)).status == GRANTED

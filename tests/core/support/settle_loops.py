"""Commands that once made `settle` loop."""

from raftalloc.core.model import commands as c
from raftalloc.core.model.quotas.periods import DAY as DAILY
from raftalloc.core.model.quotas.quota_spec import PREEMPT, Budget
from tests.core.support.commands import allocate, node, quota_with, reserve
from tests.core.support.harness import DAY, Harness

REQUEUED = allocate(cpu=2, wait_ms=2 * DAY, requeue=True)


def budgeted_reservation(grace_ms=0, duration_ms=0, **options):
    """Return a harness whose shared reservation 1 has a budget of 10 unit-seconds a day."""
    return Harness(
        node("box", cpu=8),
        c.SetQueue(grace_ms=grace_ms),
        quota_with("a", budgets=(Budget("cpu", 10, DAILY, at_zero=PREEMPT),)),
        reserve(cpu=4, start_ms=0, duration_ms=duration_ms, shared_with=("a",)),
        **options,
    )

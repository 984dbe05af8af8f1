"""A duration that a burst granted is cut only for another quota's waiting work."""

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.events import PREEMPTED, Ended, Preempting, Spared
from raftalloc.core.model.quotas.quota_spec import QuotaOverrun
from raftalloc.core.model.rejections import QUOTA_EXCEEDED
from tests.core.preemption.harness import low, urgent
from tests.core.support.commands import allocate, code_of, node, quota, quota_with
from tests.core.support.harness import HOUR, MINUTE, SECOND, Harness

TIMED = urgent("a", cpu=4, duration_ms=HOUR)


def bursting(*requests):
    settings = c.SetQueue(preemption=c.LOWER_PRIORITY, reclaim=c.RECLAIM_NOMINAL)
    spec = quota_with("a", burst=1500, burst_ms=5 * MINUTE, burst_priority=c.CRITICAL)
    harness = Harness(settings, node("n", cpu=16), spec, quota("a", cpu=8), *requests)
    harness.advance(20 * MINUTE)
    return harness


def preempted(harness):
    return [each.allocation_id for each in harness.events(Ended) if each.reason == PREEMPTED]


@pytest.mark.parametrize(
    ("requests", "victims"),
    [
        ([TIMED] * 3, []),
        ([urgent("a", cpu=12, duration_ms=HOUR, requeue=True)], []),
        ([low("a", cpu=4, duration_ms=HOUR), TIMED, TIMED], [1]),
        ([urgent("a", cpu=4), TIMED, TIMED], [1]),
        ([TIMED, TIMED, urgent("a", cpu=4)], [3]),
    ],
)
def test_only_lower_priorities_and_open_ended_work_repay_a_burst(requests, victims):
    harness = bursting(*requests)
    harness.advance(HOUR)
    assert preempted(harness) == victims


def test_honoured_overrun_shows_its_real_end_and_is_not_polled():
    harness = bursting(TIMED, TIMED, TIMED)
    assert harness.values(QuotaOverrun, "deadline_ms") == [SECOND + 10 * MINUTE, SECOND + HOUR]


@pytest.mark.parametrize(("agent", "cpu", "victims"), [("b", 8, [3]), ("b", 12, []), ("a", 8, [])])
def test_burst_ends_only_if_that_starts_work_of_another_quota(agent, cpu, victims):
    harness = bursting(TIMED, TIMED, TIMED)
    harness.submit(allocate(agent, cpu=cpu, wait_ms=HOUR))
    harness.advance(MINUTE)
    assert preempted(harness) == victims


def test_victim_is_spared_if_the_waiting_request_leaves():
    harness = bursting(TIMED, TIMED, TIMED)
    waiting = harness.submit(allocate("b", cpu=8, wait_ms=HOUR))
    harness.advance(20 * SECOND)
    harness.submit(c.Cancel(waiting.subject, "b"))
    harness.advance(5 * MINUTE)
    assert harness.values(Spared, "allocation_id") == [3]
    assert len(harness.events(Preempting)) == 1


def test_extension_must_fit_the_limit():
    harness = bursting(TIMED, TIMED, TIMED)
    first, second, third = (c.Renew(number, number, "a", extension_ms=HOUR) for number in (1, 2, 3))
    assert harness.submit(first, second).rejection is None
    assert code_of(harness.submit(third)) == QUOTA_EXCEEDED
    harness.release(1)
    assert harness.submit(third).rejection is None


def test_limit_lowered_past_the_burst_is_enforced():
    harness = bursting(TIMED, TIMED, TIMED)
    harness.submit(quota("a", cpu=4))
    harness.advance(MINUTE)
    assert preempted(harness) == [2, 3]

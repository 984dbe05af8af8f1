"""A victim whose duration ends by its deadline has lost nothing, and does not run again."""

import pytest

from raftalloc.core.model.commands import LOWER_PRIORITY, Renew, SetQueue, Tick
from raftalloc.core.model.events import DURATION_ENDED, PREEMPTED, Ended, Granted, Queued
from raftalloc.core.model.rules import RULES_5
from tests.core.preemption.harness import GRACE, PreemptionHarness, low, urgent
from tests.core.support.commands import node
from tests.core.support.harness import HOUR, Harness

START_MS = 1_000
NOTICE_MS = 10_000
DEADLINE_MS = NOTICE_MS + GRACE


def notify_victims(ends_ms, count=1):
    """Preempt requeueable work, and work without an end beside it, so that waiting would not do."""
    harness = PreemptionHarness(node("a", cpu=count + 1))
    duration_ms = ends_ms - START_MS
    job = low(
        "job",
        cpu=1,
        count=count,
        gang=count > 1,
        duration_ms=duration_ms,
        requeue=True,
        wait_ms=HOUR,
    )
    harness.submit_at(START_MS, job, low("endless", cpu=1))
    harness.submit_at(NOTICE_MS, urgent(cpu=count + 1))
    assert len(harness.notified()) == count + 1
    return harness


def end_reasons(harness):
    return [each.reason for each in harness.events(Ended) if each.agent_id == "job"]


def requeued_counts(harness):
    return [each.count for each in harness.events(Queued) if each.again_of]


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("timer_delay_ms", [0, 200])
@pytest.mark.parametrize("ends_ms", [DEADLINE_MS - 100, DEADLINE_MS])
def test_victim_that_had_its_whole_duration_ends_normally(ends_ms, timer_delay_ms, count):
    harness = notify_victims(ends_ms, count)
    harness.submit_at(DEADLINE_MS + timer_delay_ms, Tick())
    assert end_reasons(harness) == [DURATION_ENDED] * count
    assert requeued_counts(harness) == []


@pytest.mark.parametrize("timer_delay_ms", [0, 200])
def test_victim_that_is_cut_short_is_requeued(timer_delay_ms):
    harness = notify_victims(DEADLINE_MS + 1)
    harness.submit_at(DEADLINE_MS + timer_delay_ms, Tick())
    assert end_reasons(harness) == [PREEMPTED]
    assert requeued_counts(harness) == [1]


@pytest.mark.parametrize("member", range(3))
def test_gang_is_requeued_once_if_any_member_is_cut_short(member):
    harness = notify_victims(DEADLINE_MS, count=3)
    grant = harness.events(Granted)[member]
    harness.submit_at(NOTICE_MS, Renew(grant.allocation_id, grant.token, "job", extension_ms=HOUR))
    harness.submit_at(DEADLINE_MS, Tick())
    assert requeued_counts(harness) == [3]


def test_rules_5_requeue_a_victim_whose_duration_ends_at_its_deadline():
    settings = SetQueue(preemption=LOWER_PRIORITY, grace_ms=GRACE, min_run_ms=0)
    harness = Harness(settings, node("a", cpu=2), rules=RULES_5)
    job = low("job", cpu=1, duration_ms=DEADLINE_MS - START_MS, requeue=True, wait_ms=HOUR)
    harness.submit_at(START_MS, job, low("endless", cpu=1))
    harness.submit_at(NOTICE_MS, urgent(cpu=2))
    harness.submit_at(DEADLINE_MS, Tick())
    assert end_reasons(harness) == [PREEMPTED]
    assert requeued_counts(harness) == [1]

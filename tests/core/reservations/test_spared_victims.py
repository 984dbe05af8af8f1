"""A reservation that counts on the victim of a pending request."""

import pytest

from raftalloc.core.model.commands import CRITICAL, HIGH, LOW, LOWER_PRIORITY, Cancel, SetQueue
from raftalloc.core.model.events import Ended, Preempting
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.timed_cluster import HOUR, MINUTE, TimedCluster


@pytest.mark.parametrize(
    ("cpu", "is_cancelled"), [(4, False), (2, True)], ids=["claim displaced", "request cancelled"]
)
def test_it_notifies_the_victim_in_the_entry_that_ends_the_claim(cpu, is_cancelled):
    cluster = TimedCluster(node("n1", cpu=6), SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0))
    cluster.run(allocate(cpu=2, priority=HIGH))
    victim = cluster.run(allocate(cpu=4, priority=LOW)).subject
    request = cluster.run(allocate("b", cpu=cpu, priority=HIGH, wait_ms=HOUR)).subject
    cluster.advance_to(2000)
    assert cluster.values(Preempting, "preemptor") == [request]

    booked = cluster.run(reserve("c", cpu=2, priority=CRITICAL, start_ms=0, duration_ms=HOUR))
    if is_cancelled:
        cluster.run(Cancel(request, "b"))
    assert cluster.values(Preempting, "preemptor") == [request, booked.subject]
    cluster.advance_to(MINUTE)
    assert cluster.values(Ended, "allocation_id") == [victim]

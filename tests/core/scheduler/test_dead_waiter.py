"""A process that dies in the queue blocks resources for less than two lease periods."""

from dataclasses import replace

import pytest

from raftalloc.core.model.events import LEASE_EXPIRED, Ended
from tests.core.support.commands import allocate, node
from tests.core.support.harness import HOUR, SECOND, Harness

TTL = 30 * SECOND


@pytest.mark.parametrize(("free_after", "expiries"), [(TTL - 1, [2 * TTL - 1]), (TTL + 1, [])])
def test_dead_waiter_gets_a_new_lease_only_within_its_first(free_after, expiries):
    request = allocate(cpu=1000)
    harness = Harness(node("n1", cpu=1000), replace(request, duration_ms=free_after))
    harness.submit(replace(request, wait_ms=HOUR, lease_ttl_ms=TTL, renews_wait=True))
    died_ms = harness.now_ms
    harness.advance(3 * TTL)
    ends = harness.timed_events(Ended)
    assert [at - died_ms for at, end in ends if end.reason == LEASE_EXPIRED] == expiries

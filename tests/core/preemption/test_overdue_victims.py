"""Work that started while overdue is the last victim of its priority."""

import pytest

from raftalloc.core.model.commands import HIGH, LOW, LOWER_PRIORITY, MEDIUM, SetQueue
from raftalloc.core.model.events import Granted, Preempting
from tests.core.support.commands import allocate, node, provider
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness


def find_victims(other_priority, demand):
    """Return the agents that a HIGH request preempts soon after a starved LOW one has started."""
    nodes = (node(name, cpu=8) for name in "ab")
    harness = Harness(
        *nodes, provider("db", db_connections=12), SetQueue(preemption=LOWER_PRIORITY)
    )
    harness.submit(allocate("other", cpu=4, db_connections=2, count=2, priority=other_priority))
    earlier = harness.submit(allocate(cpu=1, priority=LOW))
    harness.submit(allocate("starved", cpu=8, db_connections=8, priority=LOW, wait_ms=DAY))
    harness.advance(MINUTE)
    overtaker = harness.submit(allocate(cpu=1))
    harness.advance(5 * HOUR)
    harness.release(earlier.subject)
    harness.release(overtaker.subject)
    harness.advance(10 * MINUTE)
    harness.submit(allocate(priority=HIGH, wait_ms=DAY, **demand))
    harness.advance(MINUTE)
    agents = {each.allocation_id: each.agent_id for each in harness.events(Granted)}
    return {agents[each.allocation_id] for each in harness.events(Preempting)}


@pytest.mark.parametrize("demand", [{"cpu": 2}, {"cpu": 8}, {"db_connections": 4}])
def test_older_work_of_the_same_priority_is_preempted_instead(demand):
    assert find_victims(LOW, demand) == {"other"}


def test_higher_priority_is_not_preempted_instead():
    assert find_victims(MEDIUM, {"cpu": 2}) == {"starved"}


def test_overdue_work_is_preempted_if_the_rest_is_too_little():
    assert find_victims(LOW, {"db_connections": 6}) == {"starved"}

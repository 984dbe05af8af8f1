"""Edge cases of queue order: priority, ageing, shares and weights."""

import pytest

from raftalloc.core.fairshare import drf
from raftalloc.core.machine import next_due_ms
from raftalloc.core.model import commands
from raftalloc.core.model.commands import UNCHANGED, SetQueue
from raftalloc.core.model.events import Aged, Granted, QueueSet
from raftalloc.core.model.records import GRANTED
from raftalloc.core.query import views
from raftalloc.core.state.quotas import shares
from tests.core.support.commands import allocate, node, not_none, provider, quota, reserve
from tests.core.support.harness import Harness


@pytest.fixture
def harness() -> Harness:
    """Build a fleet of one CPU, which agent x holds."""
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=1000), allocate("x", cpu=1000))
    return harness


def queue_order(harness: Harness) -> list[str]:
    """Return the pending agents in queue order."""
    return [row.request.agent_id for row in views.queue(harness.state)]


def test_under_fifo_neither_priority_nor_age_nor_share_counts(harness):
    harness.submit_at(1000, SetQueue(order=commands.FIFO, ageing_ms=10))
    harness.submit_at(1001, allocate("x", cpu=1000, wait_ms=9000, priority=commands.LOW))
    harness.submit_at(1002, allocate("b", cpu=1000, wait_ms=9000, priority=commands.CRITICAL))
    harness.submit_at(2000, commands.Tick())
    assert queue_order(harness) == ["x", "b"]
    assert harness.last_events(Aged) == []


def test_under_rules_3_only_a_bucket_head_ages_and_its_successor_catches_up():
    harness = Harness(node("n1", cpu=1000), allocate("x", cpu=1000), rules=3)
    harness.submit_at(1000, SetQueue(order=commands.PRIORITY, ageing_ms=100))
    for at_ms in (1001, 1050, 1060):
        harness.submit_at(at_ms, allocate("a", cpu=1000, wait_ms=9000, priority=commands.LOW))
    harness.submit_at(1250, commands.Tick())
    assert harness.last_events(Aged) == [Aged(2, 2)]
    harness.submit_at(1260, commands.Cancel(2, "a"))
    assert harness.last_events(Aged) == [Aged(3, 2)]


def test_under_rules_3_a_request_is_overdue_after_the_stated_time_and_never_sooner():
    harness = Harness(node("n1", cpu=1000), allocate("x", cpu=1000), rules=3)
    harness.submit_at(1000, SetQueue(order=commands.PRIORITY_WITH_FAIRSHARE, ageing_ms=100))
    harness.submit_at(1000, allocate("x", cpu=1000, wait_ms=9000, priority=commands.LOW))
    harness.submit_at(1399, allocate("b", cpu=1000, wait_ms=9000, priority=commands.CRITICAL))
    assert queue_order(harness) == ["b", "x"]
    assert next_due_ms(harness.state) == 1400
    harness.submit_at(1400, commands.Tick())
    assert queue_order(harness) == ["x", "b"]
    harness.submit_at(1401, commands.Release(1, 1, "x"))
    assert [grant.agent_id for grant in harness.last_events(Granted)] == ["x"]


def test_open_reservation_counts_towards_fair_share_under_rules_5():
    harness = Harness(rules=5)
    harness.submit_at(1000, node("n1", cpu=1000))
    harness.submit_at(1000, SetQueue(order=commands.FAIR_SHARE), node("n2", cpu=1000))
    harness.submit_at(1000, reserve("r", cpu=1000, start_ms=1000, duration_ms=5000))
    assert shares.to_millionths(drf.quota_share(harness.state, "r")) == 500_000
    harness.submit_at(6000, commands.Tick())
    assert drf.quota_share(harness.state, "r") == shares.ZERO_SHARE


def test_kind_without_capacity_counts_as_fully_used(harness):
    harness.submit_at(1001, provider("p", api_quota=1000), allocate("a", api_quota=1))
    harness.submit_at(1001, allocate("b", api_quota=1000, wait_ms=5000))
    harness.submit_at(1002, commands.Drain("p"), provider("p", db_connections=5))
    assert drf.quota_share(harness.state, "a") == (1000, 1000)


def test_weight_change_reorders_at_once_and_persists(harness):
    harness.submit_at(1000, SetQueue(order=commands.FAIR_SHARE), node("n2", cpu=3000))
    harness.submit_at(1001, allocate("a", cpu=1000), allocate("b", cpu=2000))
    harness.submit_at(
        1002, allocate("b", cpu=1000, wait_ms=9000), allocate("a", cpu=1000, wait_ms=9000)
    )
    assert queue_order(harness) == ["a", "b"]
    harness.submit_at(1003, commands.SetQuota("b", "", (), 3000))
    assert queue_order(harness) == ["b", "a"]
    harness.submit_at(1004, quota("b", cpu=9000))
    assert not_none(views.quota(harness.state, "b")).weight == 3000


def test_initial_settings_apply_once(harness):
    start = SetQueue(initial=True, order=commands.FIFO, ageing_ms=5)
    harness.submit_at(1001, start)
    assert harness.last_events(QueueSet) == [QueueSet(commands.FIFO, 5)]
    harness.submit_at(1002, SetQueue(initial=True, order=commands.PRIORITY))
    assert harness.last_events(QueueSet) == []
    harness.submit_at(1003, SetQueue(order=UNCHANGED, ageing_ms=7))
    assert harness.last_events(QueueSet) == [QueueSet(commands.FIFO, 7)]


def test_members_of_an_array_take_turns_with_other_types(harness):
    harness.submit_at(1000, SetQueue(order=commands.FAIR_SHARE), node("n2", cpu=3000))
    harness.submit_at(1000, allocate("y", cpu=3000))
    harness.submit_at(1001, allocate("a", cpu=1000, count=3, wait_ms=9000))
    harness.submit_at(1002, allocate("b", cpu=1000, wait_ms=9000))
    harness.submit_at(1003, commands.Release(2, 2, "y"))
    assert [grant.agent_id for grant in harness.last_events(Granted)] == ["a", "b", "a"]


def test_queue_pages_follow_queue_order(harness):
    for name in ("a", "b", "c"):
        harness.submit_at(1001, allocate(name, cpu=1000, wait_ms=9000))
    assert [row.request.position for row in views.queue(harness.state, after=1, limit=1)] == [2]
    assert [row.priority_class for row in views.queue(harness.state)] == [2, 2, 2]
    assert harness.submit_at(1002, node("n9", cpu=9000), allocate("d", cpu=1)).status == GRANTED

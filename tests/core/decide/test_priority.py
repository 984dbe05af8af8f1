"""Changing the priority of a pending request."""

import pytest

from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    MEDIUM,
    Prioritize,
    SetQueue,
)
from raftalloc.core.model.events import Granted, Preempting, Prioritized, Spared
from raftalloc.core.model.records import DONE
from tests.core.support.commands import allocate, code_of, node, reserve
from tests.core.support.harness import Harness

HOUR_MS = 3_600_000
WEEK_MS = 168 * HOUR_MS


def full_node(*setup):
    harness = Harness(node("n1", cpu=1000), *setup)
    return harness, harness.submit(allocate("holder", cpu=1000, priority=MEDIUM)).subject


def enqueue(harness, priority, **settings):
    request = allocate("a", cpu=1000, priority=priority, wait_ms=WEEK_MS, **settings)
    return harness.submit(request).subject


def start_order(harness, holder):
    order = []
    while harness.state.queue.requests:
        harness.release(holder)
        (grant,) = harness.last_events(Granted)
        order.append(holder := grant.allocation_id)
    return order


@pytest.mark.parametrize(("old", "new"), [(LOW, HIGH), (CRITICAL, HIGH)])
def test_request_keeps_its_age_within_the_new_priority(old, new):
    harness, holder = full_node()
    request_ids = [enqueue(harness, priority) for priority in (new, old, new)]
    harness.submit(Prioritize(request_ids[1], new))
    assert start_order(harness, holder) == request_ids


def test_grant_has_the_new_priority_and_the_whole_wait():
    harness, holder = full_node()
    enqueue(harness, HIGH)
    request_id = enqueue(harness, LOW)
    harness.advance(60_000)
    harness.submit(Prioritize(request_id, CRITICAL))
    harness.release(holder)
    (grant,) = harness.last_events(Granted)
    assert (grant.allocation_id, grant.priority, grant.waited_ms) == (request_id, CRITICAL, 60_000)


def test_event_records_the_previous_priority():
    harness, _ = full_node()
    harness.submit(Prioritize(enqueue(harness, LOW), HIGH))
    (record,) = [each for each in harness.result.events if isinstance(each.event, Prioritized)]
    assert (record.previous.priority, record.event.priority) == (LOW, HIGH)


def test_unchanged_priority_records_nothing():
    harness, _ = full_node()
    assert harness.submit(Prioritize(enqueue(harness, LOW), LOW)).status == DONE
    assert not harness.events(Prioritized)


def test_only_a_pending_request_can_change():
    harness, holder = full_node()
    assert code_of(harness.submit(Prioritize(holder, HIGH))) == "NOT_WAITING"
    assert code_of(harness.submit(Prioritize(999, HIGH))) == "UNKNOWN_ALLOCATION"


def test_raised_request_passes_the_plan_that_blocked_it():
    harness = Harness(node("n1", cpu=2000))
    harness.submit(allocate("holder", cpu=1000, duration_ms=HOUR_MS))
    harness.submit(allocate("wide", cpu=2000, priority=HIGH, wait_ms=WEEK_MS))
    request_id = enqueue(harness, LOW, duration_ms=2 * HOUR_MS)
    harness.submit(Prioritize(request_id, CRITICAL))
    assert [each.allocation_id for each in harness.last_events(Granted)] == [request_id]


def test_victims_follow_the_priority():
    harness, holder = full_node(SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0))
    request_id = enqueue(harness, LOW)
    harness.submit(Prioritize(request_id, HIGH))
    assert harness.values(Preempting, "allocation_id") == [holder]
    harness.submit(Prioritize(request_id, CRITICAL))
    assert not harness.events(Spared)
    harness.submit(Prioritize(request_id, LOW))
    assert harness.values(Spared, "allocation_id") == [holder]


def two_full_nodes():
    harness = Harness(
        node("n1", cpu=1000),
        node("n2", cpu=1000),
        SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0),
    )
    harness.submit(*[allocate("holder", cpu=1000, priority=LOW)] * 2)
    return harness


def test_lowered_preemptor_keeps_one_victim():
    harness = two_full_nodes()
    harness.submit(Prioritize(enqueue(harness, CRITICAL), HIGH))
    assert len(harness.events(Preempting)) - len(harness.events(Spared)) == 1


@pytest.mark.parametrize("old", [LOW, MEDIUM])
def test_request_raised_behind_a_preemptor_has_its_own_victim(old):
    harness = two_full_nodes()
    enqueue(harness, HIGH)
    request_id = enqueue(harness, old)
    harness.advance(1000)
    harness.submit(Prioritize(request_id, HIGH))
    assert len(harness.events(Preempting)) == 2
    harness.advance(60_000)
    assert not harness.state.queue.requests


def test_draws_from_a_reservation_are_reordered():
    harness = Harness(node("n1", cpu=1000))
    booking = harness.submit(reserve("a", cpu=1000, start_ms=0, duration_ms=WEEK_MS)).subject
    holder, first, second = [enqueue(harness, LOW, reservation_id=booking) for _ in range(3)]
    harness.submit(Prioritize(second, HIGH))
    assert start_order(harness, holder) == [second, first]


def starve_request():
    """Return a harness whose MEDIUM request is overdue, the holder, an older LOW request and that one."""
    harness, holder = full_node()
    older, starved = enqueue(harness, LOW), enqueue(harness, MEDIUM)
    while not harness.state.queue.requests[starved].level:
        successor = enqueue(harness, CRITICAL)
        harness.release(holder)
        holder = successor
        harness.advance(HOUR_MS // 2)
    return harness, holder, older, starved


def test_lowered_request_is_no_longer_overdue():
    harness, holder, older, starved = starve_request()
    urgent = enqueue(harness, HIGH)
    harness.submit(Prioritize(starved, LOW))
    assert start_order(harness, holder) == [urgent, older, starved]


def test_older_request_does_not_cost_its_new_bucket_the_overdue_rank():
    harness, holder, older, _ = starve_request()
    enqueue(harness, CRITICAL)
    harness.submit(Prioritize(older, MEDIUM))
    assert start_order(harness, holder)[0] == older

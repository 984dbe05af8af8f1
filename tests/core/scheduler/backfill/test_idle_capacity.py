"""Plans and holds leave little idle: short work fills them, and overdue requests take turns."""

import pytest

from raftalloc.core.model.commands import CRITICAL, FIFO, HIGH, LOW, SetQueue
from raftalloc.core.model.events import Granted
from raftalloc.core.model.records import GRANTED, REJECTED
from raftalloc.core.query import views
from raftalloc.core.query.explanation.explain import explain
from tests.core.support.commands import allocate, node, quota
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND, Harness

WEEK = 7 * DAY


def started_ms(harness, request):
    grants = harness.timed_events(Granted)
    return next((at_ms for at_ms, grant in grants if grant.request_id == request.subject), None)


def fleet_with_one_holder_per_node(nodes):
    fleet = [node(f"n{number}", cpu=16, disk=1) for number in range(nodes)]
    return Harness(*fleet, allocate("service", cpu=1, disk=1, count=nodes, priority=LOW), now_ms=0)


@pytest.mark.slow
def test_short_work_uses_a_fleet_that_is_held_for_a_low_gang():
    harness = fleet_with_one_holder_per_node(8)
    harness.submit(allocate(cpu=16, count=8, gang=True, priority=LOW, wait_ms=2 * DAY))
    harness.submit(allocate("overtaker", cpu=1))
    short = allocate("check", cpu=1, priority=CRITICAL, duration_ms=5 * SECOND)
    for at_ms in range(4 * HOUR, 8 * HOUR, 25 * MINUTE):
        assert harness.advance_and_submit(at_ms, allocate(cpu=1)).status == REJECTED
        assert not explain(harness.state, short).blockers
        harness.submit(*[short] * 10)
        assert {each.status for each in harness.result.outcomes} == {GRANTED}


@pytest.mark.slow
@pytest.mark.parametrize("wait_ms", [0, HOUR])
@pytest.mark.parametrize("setup", [[node("n1", cpu=8)], [node("n1", cpu=99), quota("a", cpu=8)]])
def test_stream_of_short_work_delays_an_overdue_request_by_one_run(setup, wait_ms):
    harness = Harness(*setup, allocate(cpu=1, lease_ttl_ms=4 * HOUR + 10 * MINUTE), now_ms=0)
    large = harness.submit(allocate(cpu=8, priority=LOW, wait_ms=WEEK))
    harness.submit(allocate(cpu=1, lease_ttl_ms=4 * HOUR + MINUTE))  # Passes it over.
    short = allocate(cpu=1, priority=CRITICAL, duration_ms=5 * MINUTE, wait_ms=wait_ms)
    outcomes = [harness.advance_and_submit(4 * HOUR + n * MINUTE, short) for n in range(20)]
    assert [each.status == GRANTED for each in outcomes] == [True] * 10 + [False] * 10
    assert started_ms(harness, large) == 4 * HOUR + 14 * MINUTE


@pytest.mark.parametrize(("nodes", "held"), [(4, 1), (30, 3)])
def test_blocked_requests_hold_about_a_tenth_of_the_nodes(nodes, held):
    harness = fleet_with_one_holder_per_node(nodes)
    harness.submit(*(allocate(name, cpu=16, wait_ms=WEEK) for name in "abcdef"))
    filler = allocate("other", cpu=15, count=nodes, wait_ms=1)
    harness.advance_and_submit(3 * HOUR, filler)
    assert harness.state.live_count() == 2 * nodes - held


def test_hold_on_other_nodes_does_not_delay_a_requests_turn():
    harness = Harness(node("n1", cpu=4, disk=9), node("n2", cpu=4, memory=9), now_ms=0)
    for kind in ("disk", "memory"):
        holder = allocate(cpu=1, priority=LOW, **{kind: 1})
        harness.submit(holder, allocate(cpu=4, wait_ms=WEEK, **{kind: 1}))
    assert harness.advance_and_submit(3 * HOUR, allocate(cpu=1)).status == REJECTED


@pytest.mark.slow
def test_distant_plan_does_not_keep_a_later_request_unprotected_forever():
    harness = Harness(node("n1", cpu=8), allocate(cpu=4, duration_ms=30 * DAY), now_ms=0)
    small = allocate("small", cpu=1, duration_ms=10 * HOUR)
    harness.submit(allocate("first", cpu=8, wait_ms=99 * DAY), small)
    second = harness.submit(allocate("second", cpu=4, duration_ms=HOUR, wait_ms=WEEK))
    for hour in range(6, 66, 6):
        harness.advance_and_submit(hour * HOUR, small)
    assert started_ms(harness, second) == 52 * HOUR


def backfill_order(*setup, priority=LOW, is_planned=True):
    """Return the agents in the order in which they get the two cores that are freed first."""
    harness = Harness(node("n1", cpu=4), *setup, now_ms=0)
    harness.submit(allocate(cpu=2, duration_ms=HOUR), allocate(cpu=2, duration_ms=MINUTE))
    if is_planned:
        harness.submit(allocate("head", cpu=4, priority=CRITICAL, wait_ms=WEEK))
    harness.submit(
        allocate("long", cpu=2, priority=priority, duration_ms=20 * MINUTE, wait_ms=WEEK),
        allocate("short", cpu=2, priority=LOW, duration_ms=10 * MINUTE, wait_ms=WEEK),
    )
    harness.advance_to(HOUR)
    return [grant.agent_id for grant in harness.events(Granted)][2:]


def test_shorter_request_backfills_first():
    assert backfill_order() == ["short", "long", "head"]


@pytest.mark.slow
def test_backfill_keeps_priority_and_fifo_order():
    assert backfill_order(priority=HIGH) == ["long", "short", "head"]
    assert backfill_order(SetQueue(order=FIFO)) == ["long", "short", "head"]


def test_duration_does_not_reorder_requests_without_a_plan_ahead():
    assert backfill_order(is_planned=False) == ["long", "short"]


@pytest.mark.parametrize(("members", "hours"), [(2, 12), (3, 4)])
def test_hold_on_few_nodes_lasts_longer(members, hours):
    harness = fleet_with_one_holder_per_node(8)
    harness.submit(allocate(cpu=16, count=members, gang=True, wait_ms=WEEK))
    harness.advance_and_submit(3 * HOUR, allocate(cpu=1))
    assert views.queue(harness.state)[0].held_until_ms == (3 + hours) * HOUR

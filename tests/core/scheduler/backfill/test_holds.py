"""Overdue holds and planned quota: which requests they block, for how long, and how that is explained."""

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import (
    CRITICAL,
    LOW,
    Release,
    Resize,
    SetQueue,
    Tick,
)
from raftalloc.core.model.events import Granted, Promised
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.model.rejections import describe
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query import views
from raftalloc.core.query.explanation.explain import explain
from raftalloc.core.scheduler import starting
from raftalloc.core.scheduler.backfill import heads
from raftalloc.core.scheduler.order import cursors, overdue
from raftalloc.server.convert.responses import blocker_to_proto
from tests.core.support.commands import allocate, node, quota, vector
from tests.core.support.harness import HOUR, MINUTE, Harness

WEEK = 7 * 24 * HOUR
FOUR_CORES = {"node": [node("n1", cpu=4)], "quota": [node("n1", cpu=8), quota("a", cpu=4)]}


def new_harness(*setup, **options):
    return Harness(*setup, now_ms=0, replicas=None, **options)


def started_ms(harness, request):
    """Return the time of a request's first grant, or None."""
    grants = harness.timed_events(Granted)
    return next((at_ms for at_ms, grant in grants if grant.request_id == request.subject), None)


def large(agent="a", **fields):
    return allocate(agent, **{"cpu": 4, "priority": CRITICAL, "wait_ms": WEEK, **fields})


def start_behind_stream(harness, run_ms, field="lease_ttl_ms"):
    """Return when a large request starts between two staggered series of small ones."""
    small = {"cpu": 2, "priority": LOW, field: run_ms}
    harness.advance_and_submit(0, allocate(**small))
    request = harness.advance_and_submit(run_ms // 2, allocate(**small), large())
    harness.advance_and_submit(run_ms // 2, allocate(count=40, wait_ms=WEEK, **small))
    harness.advance_and_submit(10 * run_ms, Tick())
    return started_ms(harness, request)


@pytest.fixture(params=FOUR_CORES)
def harness(request):
    return new_harness(*FOUR_CORES[request.param])


def test_lower_priority_without_durations_does_not_overtake(harness):
    assert start_behind_stream(harness, HOUR) == 90 * MINUTE


def test_rules_3_hold_only_for_an_overdue_request():
    assert start_behind_stream(new_harness(node("n1", cpu=4), rules=3), HOUR) == 2 * HOUR


def test_durations_protect_a_request_before_it_is_overdue(harness):
    assert start_behind_stream(harness, HOUR, "duration_ms") == 90 * MINUTE


def test_holds_grow_until_they_outlast_long_runs(harness):
    """Holds expire at hours 14 and 23. The third outlasts the run that started at hour 23."""
    assert start_behind_stream(harness, 10 * HOUR) == 33 * HOUR


def test_rules_1_hold_nothing():
    assert start_behind_stream(new_harness(node("n1", cpu=4), rules=1), HOUR) is None


def test_holder_that_never_ends_idles_resources_once(harness):
    harness.advance_and_submit(0, allocate(cpu=1), *[large(policy=policy) for policy in (1, 2, 3)])
    hours = range(1, 12)
    outcomes = [
        harness.advance_and_submit(hour * HOUR, Tick(), allocate(cpu=1, duration_ms=HOUR // 2))
        for hour in hours
    ]
    assert [each.status == GRANTED for each in outcomes] == [False] * 4 + [True] * 7


def test_resubmitting_with_a_short_wait_does_not_renew_a_hold(harness):
    harness.advance_and_submit(0, allocate(cpu=1))
    outcomes = [
        harness.advance_and_submit(
            hour * HOUR, large(wait_ms=2 * HOUR), allocate(cpu=1, duration_ms=HOUR // 2)
        )
        for hour in range(8)
    ]
    assert [each.status == GRANTED for each in outcomes] == [False] * 5 + [True] * 3


def test_expired_hold_moves_to_another_node():
    harness = new_harness(node("n1", cpu=4), allocate(cpu=1), allocate(cpu=2), node("n2", cpu=4))
    assert start_behind_stream(harness, HOUR) <= 7 * HOUR


def test_hold_on_quota_leaves_capacity_to_other_teams():
    harness = new_harness(*FOUR_CORES["quota"], allocate(cpu=2), large())
    assert harness.advance_and_submit(HOUR, allocate(cpu=1)).rejection.code == "QUOTA_EXCEEDED"
    assert harness.advance_and_submit(HOUR, allocate("b", cpu=6)).status == GRANTED


def test_requests_that_cannot_be_planned_hide_no_others(monkeypatch):
    monkeypatch.setattr(heads, "BUCKET_SCAN_MAX", 4)
    monkeypatch.setattr(overdue, "FAILURES_MAX", 4)
    stuck = [large(memory=amount) for amount in range(1, 9)]
    harness = new_harness(
        node("n1", cpu=4), node("n2", cpu=4, memory=9), commands.Cordon("n2"), *stuck
    )
    assert start_behind_stream(harness, HOUR) <= 3 * HOUR


def test_rejection_explanation_and_queue_name_the_hold(harness):
    harness.advance_and_submit(0, allocate(cpu=2), large())
    harness.advance_and_submit(HOUR, Tick())
    (blocker,) = explain(harness.state, allocate(cpu=1)).blockers
    assert blocker_to_proto(blocker).message.endswith("is held for pending request 2")
    rejection = harness.advance_and_submit(HOUR, allocate(cpu=1)).rejection
    assert describe(rejection).endswith("is held for pending request 2")
    assert views.queue(harness.state)[0].held_until_ms == 5 * HOUR


def test_short_request_backfills_and_long_one_gets_the_planned_start(harness):
    harness.advance_and_submit(0, allocate(cpu=2, duration_ms=HOUR), large())
    rejection = harness.advance_and_submit(0, allocate(cpu=2, duration_ms=HOUR + 1)).rejection
    assert describe(rejection).endswith("request 2, which is planned to start in 1h")
    assert harness.advance_and_submit(0, allocate(cpu=2, duration_ms=HOUR)).status == GRANTED


def test_holder_may_shrink_but_not_grow(harness):
    harness.advance_and_submit(0, allocate(cpu=2), large())
    assert (
        harness.advance_and_submit(HOUR, Resize(1, 1, "a", (("cpu", 3),))).rejection.number(
            "request"
        )
        == 2
    )
    assert harness.advance_and_submit(HOUR, Resize(1, 1, "a", (("cpu", 1),))).status == DONE


def test_holder_of_an_awaited_device_may_grow_in_another_kind():
    harness = new_harness(node("n1", ("T4",), cpu=8), allocate(gpu=500), large(gpu=1000))
    assert (
        harness.advance_and_submit(HOUR, Resize(1, 1, "a", vector({"cpu": 1, "gpu": 500}))).status
        == DONE
    )


def test_request_that_could_preempt_the_owner_passes_its_hold(harness):
    settings = SetQueue(preemption=commands.LOWER_PRIORITY)
    harness.advance_and_submit(0, settings, allocate(cpu=2), large(priority=LOW))
    harness.advance_and_submit(1, allocate(cpu=1, priority=LOW))  # Passes it over.
    assert (
        harness.advance_and_submit(4 * HOUR, allocate(cpu=1, priority=LOW)).rejection.number(
            "request"
        )
        == 2
    )
    assert (
        harness.advance_and_submit(4 * HOUR, allocate(cpu=1, priority=CRITICAL)).status == GRANTED
    )


def test_guaranteed_request_passes_the_hold_of_a_borrower():
    owner = QuotaNode("owner", "root", allowance=QuotaSpec(nominal=(("cpu", 1),)))
    settings = SetQueue(reclaim=commands.RECLAIM_NOMINAL, ageing_ms=MINUTE)
    harness = new_harness(
        node("n1", cpu=4), commands.ApplyQuotas((owner,)), settings, allocate(cpu=1), large()
    )
    assert harness.advance_and_submit(MINUTE, allocate("owner", cpu=1)).status == GRANTED
    assert (
        harness.advance_and_submit(MINUTE, allocate("owner", cpu=1)).rejection.number("request")
        == 2
    )


def test_greedy_backfill_ends_the_hold_of_a_request_that_is_not_overdue(harness):
    harness.advance_and_submit(0, allocate(cpu=2), large())
    small = harness.advance_and_submit(HOUR, allocate(cpu=1, wait_ms=WEEK))
    harness.advance_and_submit(HOUR + 1, SetQueue(backfill=commands.GREEDY))
    assert started_ms(harness, small) == HOUR + 1


@pytest.mark.parametrize("duration_ms", [0, HOUR])
def test_without_backfill_even_a_short_request_waits(harness, duration_ms):
    settings = SetQueue(backfill=commands.NO_BACKFILL)
    harness.advance_and_submit(0, settings, allocate(cpu=2, duration_ms=duration_ms), large())
    assert (
        harness.advance_and_submit(1, allocate(cpu=1, duration_ms=1)).rejection.number("request")
        == 2
    )


def test_release_does_not_try_every_bucket(harness, monkeypatch):
    harness.advance_and_submit(0, node("n1", cpu=4, memory=999), allocate(cpu=2, count=2), large())
    harness.advance_and_submit(
        0, *[allocate(cpu=1, memory=999 - n, wait_ms=WEEK) for n in range(200)]
    )
    attempts = []
    try_start = starting.try_start
    for module in (starting, cursors):
        monkeypatch.setattr(
            module, "try_start", lambda *args: attempts.append(1) or try_start(*args)
        )
    harness.advance_and_submit(HOUR, Release(1, 1, "a"))
    assert harness.state.live_count() == 1
    assert len(attempts) < 10


def plans_before_an_unrelated_grant(backfill, **options):
    """Queue an unplaced request behind a quota hold. Return the most times any request is planned."""
    unplaced = {"terms": PlacementSpec(unplaced=True), "wait_ms": WEEK}
    settings = SetQueue(order=commands.FIFO, backfill=backfill)
    harness = new_harness(settings, node("n1", cpu=8), quota("a", cpu=4), **options)
    harness.submit(allocate(cpu=2, duration_ms=24 * HOUR, **unplaced))
    harness.submit(allocate(cpu=4, duration_ms=HOUR, **unplaced), allocate(cpu=2, **unplaced))
    harness.advance(12 * HOUR)
    assert harness.submit(allocate("other", cpu=1, priority=LOW)).status == GRANTED
    owners = [plan.request_id for plan in harness.last_events(Promised)]
    return max(map(owners.count, owners), default=0)


@pytest.mark.parametrize("backfill", commands.BACKFILL_NAMES)
def test_unplaced_request_behind_a_quota_hold_is_planned_at_most_once(backfill):
    assert plans_before_an_unrelated_grant(backfill) <= 1


def test_rules_3_plan_an_unplaced_request_behind_a_quota_hold_up_to_the_limit():
    count = plans_before_an_unrelated_grant(commands.CONSERVATIVE, rules=3)
    assert count == starting.REPLANS_MAX

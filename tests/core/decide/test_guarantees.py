"""Reservation guarantees: relocation, risk, priority and imposed ends."""

import pytest

from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    Cordon,
    Drain,
    MarkLost,
    MarkReturned,
    RemoveNode,
    SetQueue,
)
from raftalloc.core.model.events import (
    Ended,
    Granted,
    Preempting,
    ReservationAtRisk,
    ReservationEnded,
    ReservationMoved,
)
from raftalloc.core.model.quotas.quota_spec import Budget
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.query import reservations as reservation_views
from raftalloc.core.query.explanation.explain import explain
from raftalloc.core.scheduler.reservations.booking.plans_ahead import LATE_START_MS
from tests.core.support.commands import (
    allocate,
    code_of,
    node,
    provider,
    quota,
    quota_with,
    reserve,
)
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

EU = (("zone", "eu"),)
IN_EU = (commands.Constraint("zone", commands.IN, ("eu",)),)
N1, N2 = (node(name, ("A",), cpu=8, attributes=EU) for name in ("n1", "n2"))
PREEMPT = SetQueue(preemption=LOWER_PRIORITY)
FAILURES = {
    "lost": ([MarkLost("n1")], "NODE_LOST"),
    "lost while cordoned": ([Cordon("n1"), MarkLost("n1")], "NODE_LOST"),
    "drained": ([Drain("n1", 1, moves=True)], "DRAINED"),
    "removed": ([RemoveNode("n1", force=True)], "NODE_REMOVED"),
    "shrunk": ([node("n1", ("A",), cpu=7, attributes=EU)], "OVERBOOKED"),
    "relabelled": ([node("n1", ("A",), cpu=8)], "NODE_CHANGED"),
    "other GPU": ([node("n1", ("B",), cpu=8, attributes=EU)], "NODE_CHANGED"),
    "tainted": ([node("n1", ("A",), cpu=8, attributes=EU, taints=EU)], "NODE_CHANGED"),
}


def book(start_ms=HOUR, duration_ms=MINUTE, **settings):
    return reserve(start_ms=start_ms, duration_ms=duration_ms, **settings)


@pytest.mark.parametrize(
    "at_ms", [pytest.param(MINUTE, marks=pytest.mark.slow), HOUR], ids=["upcoming", "open"]
)
@pytest.mark.parametrize("has_spare", [pytest.param(True, marks=pytest.mark.slow), False])
@pytest.mark.parametrize("failure", FAILURES)
def test_reservation_moves_at_once_or_is_at_risk_until_a_node_appears(failure, has_spare, at_ms):
    booking = book(cpu=8, gpu=1000, gpu_models=("A",), constraints=IN_EU)
    harness = Harness(N1, booking, *[N2] * has_spare)
    harness.now_ms = at_ms
    changes, reason = FAILURES[failure]
    harness.submit(*changes)
    assert harness.values(ReservationAtRisk, "reason") == ([] if has_spare else [reason])
    assert reservation_views.reservation(harness.state, 1).node_id == ("n2" if has_spare else "")
    harness.now_ms = HOUR
    harness.submit(N2, allocate(cpu=8, gpu=1000, reservation_id=1))
    assert harness.values(Granted, "node_id") == ["n2"]


def test_provider_moves_without_the_node():
    harness = Harness(N1, provider("p1", api_quota=5), book(cpu=1, api_quota=5))
    harness.submit(provider("p2", api_quota=5), node("snug", cpu=1), provider("p1", api_quota=4))
    assert harness.values(ReservationMoved, "suppliers") == [("p2", "n1")]


def test_reservation_at_risk_gets_freed_capacity_before_the_queue():
    harness = Harness(N1, book(2 * MINUTE, cpu=8), N2, allocate(cpu=8))
    harness.submit(MarkLost("n1"), allocate(cpu=8, duration_ms=DAY, wait_ms=DAY))
    harness.release(2)
    assert harness.values(ReservationMoved, "node_id") == ["n2"]
    assert harness.state.pending_count() == 1


def test_reservation_that_never_recovers_rejects_draws_and_ends_broken():
    harness = Harness(N1, book(MINUTE, cpu=8), Drain("n1", 2000))
    harness.advance_to(MINUTE)
    rejection = harness.submit(allocate(cpu=1, reservation_id=1)).rejection
    assert (rejection.code, rejection.subject) == (rejections.RESERVATION_AT_RISK, "n1")
    harness.advance_to(2 * MINUTE)
    assert harness.values(ReservationEnded, "reason") == ["BROKEN"]


def test_reservation_returns_to_its_draws_after_an_outage():
    harness = Harness(N1, book(1000, cpu=8), allocate(cpu=6, reservation_id=1))
    harness.submit(MarkLost("n1"))
    assert harness.submit(MarkReturned("n1"), allocate(cpu=2, reservation_id=1)).status == GRANTED


def test_drain_migrates_draws_with_their_reservation():
    harness = Harness(N1, N2, provider("p", api_quota=5), quota("a", cpu=8))
    whole = {"cpu": 8, "gpu": 1000, "api_quota": 5}
    harness.submit(book(1000, HOUR, **whole), allocate(reservation_id=1, **whole))
    harness.submit(Drain("n1", MINUTE, moves=True))
    harness.advance_to(HOUR + 1000)
    assert harness.values(Granted, "node_id") == ["n1", "n2"]
    assert harness.values(Ended, "reason") == ["MIGRATED", "RESERVATION_ENDED"]


@pytest.mark.parametrize(
    "changes",
    [[node("n1", cpu=4)], [node("n2", cpu=4), MarkLost("n1")], [MarkLost("n1"), node("n2", cpu=4)]],
)
def test_scarce_capacity_goes_to_the_higher_priority(changes):
    harness = Harness(N1, book(cpu=4, priority=LOW), book(cpu=4, priority=HIGH), *changes)
    assert list(harness.state.reservations.at_risk) == [1]


@pytest.mark.parametrize(
    ("setup", "demand"),
    [
        ([], {"cpu": 4}),
        ([], {"gpu": 500}),
        ([provider("p", api_quota=2)], {"api_quota": 1}),
        ([quota("a", cpu=2)], {"cpu": 1}),
        ([quota_with("a", agent_limits=(("cpu", 2),))], {"cpu": 1}),
        ([quota_with("a", nominal=(("cpu", 1),), borrowing=(("cpu", 1),))], {"cpu": 1}),
    ],
    ids=["node", "device", "provider", "limit", "per-agent limit", "borrowing"],
)
def test_reservation_preempts_one_victim_just_in_time(setup, demand):
    harness = Harness(PREEMPT, N1, *setup, allocate(priority=LOW, count=2, **demand))
    assert harness.submit(book(7 * DAY, priority=CRITICAL, **demand)).status == DONE
    harness.advance_to(7 * DAY - 30_001)
    assert not harness.values(Preempting, "deadline_ms")
    harness.advance_to(7 * DAY)
    assert harness.values(Ended, "reason") == ["PREEMPTED"]
    assert harness.submit(allocate(reservation_id=3, **demand)).status == GRANTED


@pytest.mark.parametrize(
    ("setup", "holder"),
    [([], {}), ([PREEMPT], {"protected": True}), ([PREEMPT], {"priority": HIGH})],
)
def test_reservation_is_not_booked_over_work_that_it_cannot_preempt(setup, holder):
    harness = Harness(N1, *setup, allocate(cpu=1, **holder))
    assert code_of(harness.submit(book(cpu=8, priority=HIGH))) == rejections.NO_CAPACITY


@pytest.mark.parametrize(
    "change", [N2, commands.CancelReservation(2), SetQueue(preemption=commands.NO_PREEMPTION)]
)
def test_victim_survives_if_preemption_becomes_unnecessary_or_forbidden(change):
    harness = Harness(PREEMPT, N1, allocate(cpu=1), book(MINUTE, cpu=8, priority=HIGH), change)
    harness.advance_to(2 * MINUTE)
    assert harness.state.live_count() == 1


def test_victims_of_an_immediate_reservation_get_their_grace_period():
    harness = Harness(PREEMPT, N1, allocate(gpu=1000), book(1000, gpu=1000, priority=HIGH))
    draw = allocate(gpu=1000, reservation_id=2)
    assert code_of(harness.submit(draw)) == rejections.RESERVATION_AT_RISK
    assert harness.values(Preempting, "deadline_ms") == [31_000]
    harness.advance_to(31_000)
    assert harness.submit(draw).status == GRANTED


@pytest.mark.parametrize("limit", ["allocations_max", "agent_allocations_max"])
def test_draws_respect_allocation_counts(limit):
    harness = Harness(N1, quota_with("a", **{limit: 2}), book(1000, cpu=8))
    assert harness.submit(allocate(cpu=1, count=2, reservation_id=1)).status == GRANTED
    assert code_of(harness.submit(allocate(cpu=1, reservation_id=1))) == rejections.QUOTA_EXCEEDED


@pytest.mark.parametrize(
    ("setup", "options", "ends"),
    [
        ([], {}, [30 * DAY]),
        ([], {"count": 2, "gang": True}, [30 * DAY] * 2),
        ([N2], {}, [0]),
        ([N2, quota("a", cpu=8)], {}, [30 * DAY]),
        ([quota_with("a", budgets=(Budget("cpu", 100),))], {}, [30 * DAY]),
        ([book(5 * MINUTE, cpu=8)], {}, []),
        ([], {"duration_ms": 40 * DAY}, []),
    ],
)
def test_request_without_duration_runs_until_a_distant_reservation(setup, options, ends):
    harness = Harness(N1, book(DAY, cpu=1), book(30 * DAY, cpu=8), *setup)
    request = allocate(cpu=1, **options)
    assert explain(harness.state, request).imposed_end_ms == max(ends, default=0)
    harness.submit(request)
    assert harness.values(Granted, "ends_ms") == ends


def test_pending_request_without_duration_passes_one_that_is_too_long():
    harness = Harness(SetQueue(backfill=commands.GREEDY), N1, book(cpu=8), allocate(cpu=8))
    harness.submit(allocate(cpu=8, duration_ms=DAY, wait_ms=DAY), allocate(cpu=8, wait_ms=DAY))
    harness.release(2)
    assert harness.values(Granted, "allocation_id") == [2, 4]


@pytest.mark.parametrize("zone", ["eu", "us"])
def test_reservation_preempts_both_halves_of_a_migration(zone):
    other = node("n2", cpu=8, attributes=(("zone", "us"),))
    harness = Harness(PREEMPT, N1, allocate(cpu=8, priority=LOW), other, commands.Migrate(1))
    in_zone = (commands.Constraint("zone", commands.IN, (zone,)),)
    assert harness.submit(book(cpu=8, priority=HIGH, constraints=in_zone)).status == DONE
    harness.advance_to(HOUR)
    assert sorted(harness.values(Preempting, "allocation_id")) == [1, 2]
    assert harness.state.live_count() == 0
    assert harness.submit(allocate(cpu=8, reservation_id=3)).status == GRANTED


def test_earliest_window_begins_after_the_plan_of_an_overdue_request():
    waiting = allocate("big", cpu=8, priority=CRITICAL, duration_ms=HOUR, wait_ms=DAY)
    harness = Harness(N1, allocate(cpu=4, duration_ms=3 * HOUR), waiting)
    harness.advance_to(2 * HOUR)
    outcome = harness.submit(book(0, cpu=8, earliest=True))
    booked = reservation_views.reservation(harness.state, outcome.subject)
    assert booked.start_ms == 4 * HOUR + 1000 + LATE_START_MS


def test_distant_reservation_moves_when_a_victim_on_its_shrunken_node_is_spared():
    settings = SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0)
    booking = reserve(cpu=4, start_ms=DAY, duration_ms=HOUR, priority=LOW)
    harness = Harness(settings, node("n1", cpu=8), booking, allocate(cpu=4))
    harness.submit(node("n2", cpu=4))
    harness.submit(allocate(cpu=8, priority=CRITICAL, duration_ms=HOUR, wait_ms=HOUR))
    assert harness.events(Preempting)
    harness.submit(node("n1", cpu=4))
    assert harness.values(ReservationMoved, "node_id") == ["n2"]

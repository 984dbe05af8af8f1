"""A team at its limit can book a later window tentatively, which never takes it over the limit."""

from dataclasses import replace

import pytest

from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    NO_PREEMPTION,
    CommandEnvelope,
    Origin,
    SetQueue,
    SetQuota,
)
from raftalloc.core.model.events import (
    AWAITING_QUOTA,
    BROKEN,
    COMPLETED,
    Ended,
    Preempting,
    ReservationAtRisk,
    ReservationEnded,
    ReservationOpened,
)
from raftalloc.core.model.records import GRANTED
from raftalloc.core.model.rejections import QUOTA_EXCEEDED, describe
from raftalloc.core.query.rejection_details import add_rejection_details
from raftalloc.server.convert import explain
from tests.core.support.commands import allocate, code_of, node, quota, quota_with, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tools.support.choices import SeededRandom

BOOKING = reserve("a", cpu=2, start_ms=HOUR, duration_ms=HOUR, tentative=True)
LIMIT = quota("a", cpu=2)


@pytest.fixture(
    params=[(2, LIMIT), (8, LIMIT), (8, quota_with("a", agent_limits=(("cpu", 2),)))],
    ids=["full node", "free node", "agent limit"],
)
def harness(request):
    cpu, limit = request.param
    return Harness(node("n", cpu=cpu), limit, allocate("a", cpu=2))


def test_booking_becomes_firm_when_the_work_ends(harness):
    booked = harness.submit(BOOKING).subject
    assert harness.values(ReservationAtRisk, "reason") == [AWAITING_QUOTA]
    harness.release(1)
    assert not harness.state.reservations.at_risk
    assert harness.submit_at(HOUR, allocate("a", cpu=2, reservation_id=booked)).status == GRANTED


def test_booking_opens_late_if_the_work_outlasts_its_start(harness):
    booked = harness.submit(BOOKING).subject
    harness.advance_to(HOUR + 10 * MINUTE)
    harness.submit(allocate("a", cpu=2, duration_ms=MINUTE, wait_ms=DAY))
    harness.submit(allocate("a", cpu=2, reservation_id=booked, wait_ms=DAY))
    assert harness.values(ReservationOpened, "reservation_id") == []
    harness.release(1)
    assert [grant.reservation_id for grant in harness.live_grants()] == [booked]
    harness.advance_to(2 * HOUR)
    assert harness.values(ReservationEnded, "reason") == [COMPLETED]


def test_nodes_of_a_late_booking_open_together():
    nodes = node("n", cpu=4), node("m", cpu=4)
    harness = Harness(*nodes, quota("a", cpu=4), allocate("a", cpu=1), replace(BOOKING, nodes=2))
    harness.advance_to(HOUR + MINUTE)
    assert harness.events(ReservationOpened) == []
    harness.release(1)
    assert len(harness.last_events(ReservationOpened)) == 2


def test_booking_breaks_if_the_work_outlasts_its_window(harness):
    harness.submit(BOOKING)
    harness.advance_to(2 * HOUR)
    assert harness.values(ReservationOpened, "reservation_id") == []
    assert harness.values(ReservationEnded, "reason") == [BROKEN]
    assert harness.values(Ended, "reason") == []


@pytest.mark.parametrize(
    "change", [{"tentative": False}, {"start_ms": 0}, {"demand": (("cpu", 3),)}]
)
def test_firm_immediate_and_oversized_bookings_are_rejected(harness, change):
    assert code_of(harness.submit(replace(BOOKING, **change))) == QUOTA_EXCEEDED


def test_quota_cannot_be_booked_twice(harness):
    harness.submit(BOOKING)
    assert code_of(harness.submit(BOOKING)) == QUOTA_EXCEEDED


@pytest.mark.parametrize(("rules", "duration_ms"), [(6, 0), (7, DAY)])
def test_older_rules_and_declared_durations_still_reject(rules, duration_ms):
    harness = Harness(
        node("n", cpu=8), LIMIT, allocate("a", cpu=2, duration_ms=duration_ms), rules=rules
    )
    assert code_of(harness.submit(BOOKING)) == QUOTA_EXCEEDED


@pytest.mark.parametrize("limit", [quota("a", cpu=4), quota_with("a", agent_limits=(("cpu", 4),))])
def test_freed_quota_goes_to_the_older_booking(limit):
    harness = Harness(node("n", cpu=8), limit, allocate("a", cpu=2), allocate("a", cpu=2))
    older = harness.submit(BOOKING).subject
    harness.submit(BOOKING)
    harness.release(1)
    harness.advance_to(HOUR)
    assert harness.values(ReservationOpened, "reservation_id") == [older]


def test_firm_booking_still_preempts_for_its_quota():
    harness = Harness(
        node("n", cpu=8),
        SetQueue(preemption=LOWER_PRIORITY),
        quota("a", cpu=4),
        allocate("a", cpu=2, priority=LOW),
        allocate("a", cpu=2, priority=HIGH),
    )
    firm = harness.submit(replace(BOOKING, tentative=False)).subject
    assert harness.submit(BOOKING).rejection is None
    for at_ms in range(HOUR - 2 * MINUTE, HOUR + 1, 10_000):
        harness.advance_to(at_ms)
    assert harness.values(Ended, "allocation_id") == [1]
    assert harness.values(ReservationOpened, "reservation_id") == [firm]


def test_late_booking_opens_only_once_its_victim_has_left():
    running = allocate("a", cpu=1, priority=HIGH), allocate("a", cpu=1, priority=LOW)
    harness = Harness(
        node("n", cpu=8), SetQueue(preemption=LOWER_PRIORITY), LIMIT, *running, BOOKING
    )
    harness.advance_to(HOUR + MINUTE)
    assert harness.events(Preempting) == []
    harness.release(1)
    harness.advance(2 * MINUTE)
    steps = list(map(type, harness.events(Ended, ReservationOpened)))
    assert steps == [Ended, Ended, ReservationOpened]


def test_booking_awaits_the_limit_of_its_gpu_model():
    harness = Harness(
        node("n", ("A100", "A100")),
        SetQuota("a", "", (("gpu:a100", 1_000),)),
        allocate("a", gpu=1_000),
        replace(BOOKING, demand=(("gpu", 1_000),), gpu_models=("A100",)),
    )
    harness.advance_to(HOUR)
    assert harness.events(ReservationOpened) == []
    harness.release(1)
    assert len(harness.events(ReservationOpened)) == 1


def test_booking_of_unlike_nodes_awaits_the_quota_of_each():
    nodes = node("m", cpu=4), node("n", ("A100",), cpu=4)
    running = quota("a", gpu=1_000), allocate("a", gpu=1_000)
    harness = Harness(*nodes, *running, replace(BOOKING, demand=(), nodes=2))
    harness.advance_to(HOUR)
    assert harness.events(ReservationOpened) == []
    harness.release(1)
    assert len(harness.events(ReservationOpened)) == 2


def late_booking(cpu):
    harness = Harness(node("n", cpu=cpu), LIMIT, allocate("a", cpu=2), BOOKING)
    harness.advance_to(HOUR + 20 * MINUTE)
    return harness


def test_late_booking_keeps_no_capacity_from_other_teams():
    assert late_booking(cpu=4).submit(allocate("b", cpu=2, priority=LOW)).status == GRANTED


def test_late_booking_gives_way_to_a_higher_priority():
    harness = late_booking(cpu=2)
    harness.submit(allocate("b", cpu=2, priority=CRITICAL, wait_ms=DAY))
    harness.release(1)
    assert [grant.agent_id for grant in harness.live_grants()] == ["b"]


def test_draw_from_a_late_booking_succeeds_after_its_remedy():
    harness = late_booking(cpu=4)
    draw = allocate("a", cpu=2, reservation_id=2)
    rejection = harness.submit(draw).rejection
    assert rejection.field == "reservation_id"
    assert rejection.number("late_ms") == 20 * MINUTE
    harness.submit(quota("a", cpu=4))
    harness.advance(MINUTE // 2)
    assert harness.submit(draw).status == GRANTED


@pytest.mark.parametrize("seed", range(6))
def test_random_tentative_bookings_never_exceed_the_limit(seed):
    rng = SeededRandom(seed)
    settings = SetQueue(preemption=rng.choice([NO_PREEMPTION, LOWER_PRIORITY]))
    harness = Harness(
        node("m", cpu=4), node("n", cpu=rng.choice([2, 8])), quota("a", cpu=4), settings
    )
    state = harness.state
    for _ in range(15):
        shape = {"cpu": rng.choice([1, 2]), "priority": rng.choice([LOW, HIGH])}
        window = {"start_ms": harness.now_ms + MINUTE, "duration_ms": 3 * MINUTE}
        booking = reserve("a", **shape, **window, nodes=rng.choice([1, 2]), tentative=True)
        job = allocate(rng.choice("aab"), **shape, wait_ms=rng.choice([0, HOUR]))
        harness.submit(rng.choice([job, job, booking]))
        if harness.live_grants() and rng.choice([True, False, False]):
            harness.release(rng.choice(harness.live_grants()).allocation_id)
        harness.advance(rng.choice([0, MINUTE // 3, MINUTE]))
        assert state.quotas.charged(state.quotas.row("a"), state.kinds.column("cpu")) <= 4


def test_tentative_booking_of_a_model_makes_no_firm_one_preempt():
    booking = replace(BOOKING, demand=(("gpu", 2_000),), gpu_models=("A100",))
    harness = Harness(
        node("n", ("A100",) * 8),
        SetQueue(preemption=LOWER_PRIORITY),
        SetQuota("a", "", (("gpu:a100", 4_000),)),
        allocate("a", gpu=2_000, priority=LOW),
        replace(booking, priority=HIGH, tentative=False),
    )
    assert harness.submit(replace(booking, priority=LOW)).rejection is None
    harness.advance_to(HOUR)
    assert harness.events(Preempting) == []


def test_two_bookings_notify_their_victims_together():
    job = allocate("a", cpu=2, priority=LOW)
    harness = Harness(node("n", cpu=16), quota("a", cpu=4), job, job, BOOKING, BOOKING)
    harness.submit(SetQueue(preemption=LOWER_PRIORITY))
    harness.advance_to(HOUR)
    assert len(harness.events(ReservationOpened)) == 2


NAMED = replace(BOOKING, name="nightly")
AGENT_LIMIT = quota_with("a", agent_limits=(("cpu", 2),))


def half_freed(limit, **options):
    """Return a late booking of two cores, of which one has been freed."""
    harness = Harness(node("n", cpu=8), limit, allocate("a", cpu=1, count=2), NAMED, **options)
    harness.advance_to(HOUR + MINUTE)
    harness.release(1)
    return harness


@pytest.mark.parametrize(
    ("limit", "rules", "opened"), [(LIMIT, 8, 1), (AGENT_LIMIT, 8, 1), (AGENT_LIMIT, 7, 0)]
)
def test_late_booking_keeps_freed_quota_from_a_backlog(limit, rules, opened):
    harness = half_freed(limit, rules=rules)
    harness.submit(allocate("a", cpu=1, count=5, wait_ms=DAY))
    harness.release(2)
    assert len(harness.events(ReservationOpened)) == opened


@pytest.mark.parametrize("limit", [LIMIT, AGENT_LIMIT])
def test_shortened_late_booking_frees_its_quota_at_the_new_end(limit):
    harness = half_freed(limit)
    harness.submit(allocate("a", cpu=1, wait_ms=DAY))
    assert harness.submit(replace(NAMED, duration_ms=5 * MINUTE)).rejection is None
    assert len(harness.live_grants()) == 1
    harness.advance_to(HOUR + 5 * MINUTE)
    assert len(harness.live_grants()) == 2


def test_late_booking_opens_once_it_is_small_enough():
    harness = half_freed(LIMIT)
    harness.submit(replace(NAMED, demand=(("cpu", 1),)))
    assert len(harness.events(ReservationOpened)) == 1


@pytest.mark.parametrize(("rules", "duration_ms"), [(7, 5 * MINUTE), (8, DAY)])
def test_late_booking_cannot_grow_nor_change_under_rules_7(rules, duration_ms):
    outcome = half_freed(LIMIT, rules=rules).submit(replace(NAMED, duration_ms=duration_ms))
    assert code_of(outcome) == QUOTA_EXCEEDED


@pytest.mark.parametrize("limit", [LIMIT, AGENT_LIMIT])
@pytest.mark.parametrize("reservation", ["", "nightly"])
def test_messages_name_the_late_booking_and_its_quota(limit, reservation):
    harness = half_freed(limit)
    command = allocate("a", cpu=1, reservation=reservation)
    rejection = harness.submit(command).rejection
    rejection = add_rejection_details(harness.state, CommandEnvelope(command, Origin()), rejection)
    assert (rejection.late.name, rejection.late.quota) == ("nightly", "a")
    assert "nightly" in describe(rejection)
    blockers = explain.for_request(harness.state, command, "local", 0).blockers
    assert any("nightly" in each.message for each in blockers)

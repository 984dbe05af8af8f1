"""A draw is an ordinary request for its unreserved kinds, and starts in a window that fits it."""

from dataclasses import replace

import pytest

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    CancelReservation,
    Renew,
    Resize,
    SetQueue,
    SwitchRules,
)
from raftalloc.core.model.events import Ended, Granted, Preempting, Promised
from raftalloc.core.model.records import DONE, GRANTED, MUST_WAIT, QUEUED
from raftalloc.core.model.rules import RULES_4, RULES_5
from raftalloc.core.model.scheduling.placement_spec import GANG_STRICT_SPREAD, PlacementSpec
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries
from raftalloc.core.preemption.notices import SEARCH_INTERVAL_MS
from raftalloc.core.query.explanation.explain import explain_pending
from raftalloc.core.query.views import allocation
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve, vector
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND, Harness

GPU_NODE = node("n1", ("A",) * 4, cpu=8)
GPUS = {"start_ms": 0, "duration_ms": 8 * HOUR, "gpu": 4000}
NAMED = {"reservation_id": 1}
PREEMPTION = SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0)
GRACE = 30 * SECOND


def with_backlog(*setup, **settings):
    """Fill 8 cores with LOW jobs that end five minutes apart, and queue more."""
    harness = Harness(GPU_NODE, *setup, now_ms=MINUTE, **settings)
    harness.submit(*(low(duration_ms=5 * MINUTE * (1 + each)) for each in range(8)))
    harness.submit(low(count=20, duration_ms=40 * MINUTE, wait_ms=DAY))
    return harness


def low(**settings):
    return allocate("low", **{"cpu": 1, "priority": LOW, **settings})


def training(**settings):
    usual = {"gpu": 4000, "cpu": 4, "priority": CRITICAL, "duration_ms": HOUR, "wait_ms": DAY}
    return allocate(**{**usual, **settings})


def grants(harness, agent="a"):
    return [each for each in harness.events(Granted) if each.agent_id == agent]


def waits(harness, agent="a"):
    return [(each.waited_ms, each.reservation_id) for each in grants(harness, agent)]


@pytest.mark.parametrize("naming", [NAMED, {}])
@pytest.mark.parametrize(("queue", "wait_ms"), [(SetQueue(), 20 * MINUTE), (PREEMPTION, GRACE)])
def test_draw_gets_plans_and_victims_for_unreserved_kinds(naming, queue, wait_ms):
    harness = with_backlog(queue, reserve(shared_with=("a",), **GPUS))
    harness.submit(training(**naming))
    harness.advance(30 * MINUTE)
    assert waits(harness) == [(wait_ms, 1)]
    assert len(harness.events(Preempting)) == (4 if queue is PREEMPTION else 0)


def test_rules_4_pass_such_a_draw():
    harness = with_backlog(PREEMPTION, reserve(**GPUS), rules=RULES_4)
    harness.submit(training(**NAMED))
    harness.advance(30 * MINUTE)
    assert waits(harness) == []


def test_draw_gets_a_hold_among_work_without_durations():
    harness = Harness(GPU_NODE, reserve(**GPUS), low(count=8), low(count=20, wait_ms=DAY))
    harness.submit(training(**NAMED))
    harness.advance(2 * HOUR)
    for grant in harness.live_grants()[:4]:
        harness.release(grant.allocation_id)
    assert len(waits(harness)) == 1


def test_plan_keeps_only_the_unreserved_kinds():
    harness = with_backlog(reserve(**GPUS))
    waiting = harness.submit(training(**NAMED))
    harness.advance(6 * MINUTE)
    (plan,) = (each for each in harness.events(Promised) if each.request_id == waiting.subject)
    assert (plan.start_ms, plan.demand) == (21 * MINUTE, vector({"cpu": 4}))
    assert explain_pending(harness.state, waiting.subject).verdict == MUST_WAIT


def test_low_draw_does_not_pass_higher_work_for_unreserved_kinds():
    harness = Harness(GPU_NODE, reserve(**GPUS), low(cpu=6, duration_ms=10 * MINUTE))
    harness.submit(allocate("b", cpu=8, priority=HIGH, duration_ms=MINUTE, wait_ms=DAY))
    assert harness.submit(training(cpu=2, priority=LOW, **NAMED)).status == QUEUED
    harness.advance(HOUR)
    assert waits(harness, "b") + waits(harness) == [(10 * MINUTE, 0), (11 * MINUTE, 1)]


def test_draw_takes_no_victims_while_the_reserved_kinds_are_in_use():
    harness = Harness(GPU_NODE, PREEMPTION, reserve(**GPUS), low(count=8))
    harness.submit(allocate("first", gpu=1000, duration_ms=MINUTE, **NAMED), training(**NAMED))
    harness.advance(MINUTE - 1)
    assert not harness.events(Preempting)
    harness.advance(MINUTE)
    assert waits(harness) == [(MINUTE + GRACE, 1)]


def test_victims_are_spared_if_the_reservation_is_cancelled():
    harness = Harness(GPU_NODE, PREEMPTION, reserve(**GPUS), low(count=8), training(**NAMED))
    assert len(harness.events(Preempting)) == 4
    harness.submit(CancelReservation(1))
    harness.advance(HOUR)
    assert not harness.events(Ended)


def test_later_draws_leave_the_reserved_kinds_to_a_planned_one():
    harness = with_backlog(reserve(**GPUS))
    harness.submit(training(**NAMED))
    harness.submit(allocate("small", gpu=1000, wait_ms=DAY, **NAMED))
    harness.advance(30 * MINUTE)
    assert (waits(harness), waits(harness, "small")) == ([(20 * MINUTE, 1)], [])


def test_lower_booking_leaves_room_for_a_waiting_draw():
    harness = Harness(GPU_NODE, reserve(**GPUS), low(cpu=8, duration_ms=HOUR), training(**NAMED))
    window = {"start_ms": 0, "earliest": True, "duration_ms": DAY}
    assert harness.submit(reserve("b", cpu=8, priority=LOW, **window)).status == DONE
    harness.advance(HOUR)
    assert waits(harness) == [(HOUR, 1)]


def test_draw_keeps_its_unreserved_kinds_in_an_extended_window():
    booking = reserve(name="gpus", **GPUS)
    harness = Harness(GPU_NODE, booking, training(duration_ms=0, reservation="gpus"))
    assert harness.submit(replace(booking, duration_ms=DAY)).status == DONE
    other = reserve("b", start_ms=12 * HOUR, duration_ms=HOUR, cpu=8)
    assert code_of(harness.submit(other)) == rejections.NO_CAPACITY
    harness.advance(12 * HOUR)
    assert len(harness.live_grants()) == 1


def test_gang_preempts_on_each_reserved_node():
    second, spare = node("n2", ("A",) * 4, cpu=8), node("n3", cpu=8)
    harness = Harness(GPU_NODE, second, spare, PREEMPTION, reserve(nodes=2, **GPUS))
    harness.submit(low(cpu=4, count=6), training(count=2, gang=True, **NAMED))
    harness.advance(MINUTE)
    assert [each.node_id for each in grants(harness)] == ["n1", "n2"]
    assert len(harness.events(Preempting)) == 2


def test_draw_preempts_for_a_provider():
    harness = Harness(GPU_NODE, provider("p", api_quota=4), PREEMPTION, reserve(**GPUS))
    harness.submit(allocate("low", api_quota=4, priority=LOW), training(api_quota=1, **NAMED))
    harness.advance(MINUTE)
    assert waits(harness) == [(GRACE, 1)]


def test_named_draw_runs_elsewhere_if_the_reserved_node_is_full():
    harness = Harness(GPU_NODE, reserve(**GPUS), low(count=8), node("n2", ("A",) * 4, cpu=8))
    harness.submit(training(duration_ms=0, **NAMED))
    (grant,) = grants(harness)
    assert (grant.node_id, grant.reservation_id, grant.ends_ms) == ("n2", 0, 8 * HOUR + 1000)


def running_elsewhere(*obstacles):
    """Return a named draw that runs on another node, with its reservation and its ID."""
    booking = reserve(name="gpus", **GPUS)
    harness = Harness(GPU_NODE, booking, low(count=8), node("n2", ("A",) * 4, cpu=8))
    if obstacles:
        harness.submit(*obstacles)
    return harness, booking, harness.submit(training(duration_ms=0, reservation="gpus")).subject


@pytest.mark.parametrize("duration_ms", [HOUR, DAY])
def test_draw_on_another_node_follows_a_changed_window(duration_ms):
    harness, booking, draw = running_elsewhere()
    harness.submit(replace(booking, duration_ms=duration_ms))
    assert allocation(harness.state, draw).ends_ms == 1000 + duration_ms


def test_draw_on_another_node_ends_with_a_cancelled_window():
    harness, _, draw = running_elsewhere()
    harness.submit(CancelReservation(1))
    assert harness.values(Ended, "allocation_id") == [draw]


def test_draw_on_another_node_ends_with_the_window_if_its_imposed_end_is_lifted():
    harness, _, draw = running_elsewhere(reserve("b", start_ms=HOUR, duration_ms=HOUR, cpu=8))
    assert allocation(harness.state, draw).ends_ms == HOUR
    harness.submit(CancelReservation(draw - 1))
    assert allocation(harness.state, draw).ends_ms == 8 * HOUR + 1000
    assert not allocation(harness.state, draw).end_imposed


def test_gang_that_cannot_spread_on_one_reserved_node_is_rejected():
    harness = Harness(
        GPU_NODE, provider("p", api_quota=4), reserve(start_ms=0, duration_ms=DAY, cpu=8)
    )
    spread = PlacementSpec(gang_layout=GANG_STRICT_SPREAD)
    gang = allocate(cpu=1, api_quota=1, count=2, gang=True, terms=spread, **NAMED)
    assert code_of(harness.submit(gang)) == rejections.RESERVATION_EXHAUSTED
    assert harness.submit(replace(gang, wait_ms=HOUR)).status == QUEUED


def with_low_sharer(**naming):
    own = reserve(start_ms=0, duration_ms=0, gpu=4000, shared_with=("a", "low"))
    later = reserve("b", start_ms=10 * MINUTE, duration_ms=HOUR, cpu=1)
    return Harness(GPU_NODE, PREEMPTION, own, later, low(gpu=1000, cpu=7, **naming))


@pytest.mark.parametrize(
    ("agent", "settings"), [("a", {"gpu": 2000}), ("a", {"gpu": 2000, **NAMED}), ("other", {})]
)
def test_unnamed_draw_is_preempted_for_its_unreserved_kinds(agent, settings):
    harness = with_low_sharer()
    harness.submit(allocate(agent, cpu=4, priority=CRITICAL, wait_ms=DAY, **settings))
    harness.advance(MINUTE)
    assert [each.waited_ms for each in grants(harness, agent)] == [GRACE]


def test_unnamed_draw_is_not_preempted_for_what_returns_to_its_reservation():
    harness = with_low_sharer()
    harness.submit(allocate("other", gpu=1000, cpu=4, priority=CRITICAL, wait_ms=DAY))
    assert not harness.events(Preempting)


def test_named_draw_is_not_preempted():
    harness = with_low_sharer(**NAMED)
    harness.submit(training(gpu=2000))
    assert not harness.events(Preempting)


def test_waiting_draw_starts_when_its_reservation_gains_a_kind():
    booking = reserve(name="gpus", **GPUS)
    harness = Harness(GPU_NODE, booking)
    first = harness.submit(allocate("first", gpu=4000, reservation="gpus"))
    harness.submit(training(reservation="gpus"))
    harness.submit(replace(booking, demand=vector({"gpu": 4000, "cpu": 4})))
    harness.release(first.subject)
    assert len(grants(harness)) == 1


def test_waiting_draw_preempts_when_its_reservation_loses_a_kind():
    booking = reserve(name="gpus", start_ms=HOUR, duration_ms=8 * HOUR, gpu=4000, cpu=4)
    harness = Harness(GPU_NODE, PREEMPTION, booking, training(reservation="gpus"))
    harness.submit(replace(booking, demand=vector({"gpu": 4000})), low(count=8))
    harness.advance(2 * HOUR)
    assert len(grants(harness)) == 1


def test_draw_queued_under_rules_4_preempts_once_they_are_raised():
    harness = with_backlog(PREEMPTION, reserve(**GPUS), rules=RULES_4)
    harness.submit(training(**NAMED))
    harness.submit(SwitchRules(RULES_5))
    harness.advance(MINUTE)
    assert waits(harness) == [(GRACE, 1)]


def test_unnamed_draw_without_a_duration_does_not_pass_a_plan_after_the_window():
    window = reserve(start_ms=0, duration_ms=HOUR, gpu=4000, shared_with=("low",))
    harness = Harness(GPU_NODE, window, low(cpu=4, duration_ms=2 * HOUR))
    harness.submit(allocate(cpu=8, priority=HIGH, duration_ms=HOUR, wait_ms=DAY))
    harness.submit(low(gpu=1000, wait_ms=DAY))
    harness.advance(3 * HOUR)
    assert waits(harness) == [(2 * HOUR, 0)]


def test_bookings_have_only_the_live_draws():
    own = reserve(start_ms=0, duration_ms=0, gpu=4000, shared_with=("a",))
    harness = Harness(GPU_NODE, own)
    harness.submit(*(allocate(gpu=500, cpu=1, duration_ms=each * HOUR) for each in (1, 2, 2, 3)))
    harness.release(2, 3)
    booked = harness.state.reservations.bookings.during(0, 0)
    cores = booked.where(booked.slot == harness.state.kinds.column("cpu"))
    assert sorted(zip(cores.end_ms // HOUR, cores.amount, strict=True)) == [(2, 1), (3, 1)]


@pytest.mark.parametrize(
    ("naming", "queue", "wait_ms"),
    [
        (NAMED, SetQueue(), 20 * MINUTE),
        (NAMED, PREEMPTION, GRACE),
        ({}, PREEMPTION, SEARCH_INTERVAL_MS + GRACE),
    ],
)
def test_draw_behind_one_that_is_too_long_gets_plans_and_victims(naming, queue, wait_ms):
    series = reserve(
        start_ms=0, duration_ms=2 * HOUR, cron="0 0 * * *", gpu=4000, shared_with=("a",)
    )
    harness = Harness(GPU_NODE, queue, series, ExtendSeries(1, (DAY, 2 * DAY)))
    harness.advance_to(DAY + HOUR)
    harness.submit(*(low(duration_ms=5 * MINUTE * (1 + each)) for each in range(8)))
    if not naming:  # Unnamed, the long one would otherwise be planned for the end of the window.
        harness.submit(reserve("b", start_ms=DAY + 2 * HOUR, duration_ms=20 * HOUR, gpu=4000))
    harness.submit(low(count=20, duration_ms=40 * MINUTE, wait_ms=DAY))
    for minutes in (90, 10):
        harness.submit(training(duration_ms=minutes * MINUTE, wait_ms=3 * DAY, **naming))
    harness.advance(30 * MINUTE)
    assert [each.waited_ms for each in grants(harness)] == [wait_ms]


# Standing reservations


def standing(*setup, **settings):
    own = reserve(start_ms=0, duration_ms=0, cpu=16, shared_with=("a",))
    return Harness(node("n1", cpu=32, memory=8), *setup, own, low(cpu=16), **settings)


def test_sharer_takes_other_kinds_from_the_fleet():
    harness = standing()
    assert harness.submit(allocate(cpu=4, memory=4)).status == GRANTED
    assert code_of(harness.submit(allocate(cpu=4, memory=5))) == rejections.NO_CAPACITY
    harness.submit(allocate(cpu=4, memory=5, wait_ms=DAY))
    harness.release(grants(harness)[0].allocation_id)
    assert waits(harness) == [(0, 1), (0, 1)]


def test_sharer_draws_although_the_fleet_has_room():
    harness = Harness(GPU_NODE, node("n2", ("A",) * 4, cpu=8), reserve(shared_with=("a",), **GPUS))
    harness.submit(allocate(cpu=1, gpu=1000))
    assert waits(harness) == [(0, 1)]


def test_sharers_without_other_kinds_pass_one_that_cannot_get_them():
    harness = standing()
    harness.submit(allocate("b", memory=8), allocate(cpu=16))
    harness.submit(allocate(cpu=16, memory=1, wait_ms=DAY), allocate(cpu=1, wait_ms=DAY))
    harness.release(grants(harness)[0].allocation_id)
    assert [dict(each.demand)["cpu"] for each in grants(harness)] == [16, 1]


def test_smaller_draw_starts_behind_larger_ones_that_fail():
    harness = standing()
    held = harness.submit(allocate("b", memory=5), allocate("b", memory=3))
    harness.submit(*(allocate(cpu=1, memory=each, wait_ms=DAY) for each in (4, 5, 3)))
    harness.release(held.subject)
    assert [dict(each.demand)["memory"] for each in grants(harness)] == [3]


def test_rules_4_share_only_if_every_kind_is_reserved():
    outcome = standing(rules=RULES_4).submit(allocate(cpu=4, memory=4))
    assert code_of(outcome) == rejections.NO_CAPACITY


def test_sharer_cannot_avoid_its_own_limit_on_other_kinds():
    own = reserve("owner", start_ms=0, duration_ms=0, cpu=16, shared_with=("a",))
    harness = Harness(node("n1", cpu=16, memory=8), quota("a", memory=2), own)
    assert harness.submit(allocate(cpu=4, memory=4)).status != GRANTED


def test_sharer_resizes_both_parts():
    harness = standing()
    held = harness.submit(allocate(cpu=4, memory=4))

    def resize(**amounts):
        return harness.submit(Resize(held.subject, held.token, "a", vector(amounts)))

    assert resize(cpu=16, memory=8).status == DONE
    assert code_of(resize(cpu=16, memory=9)) == rejections.NO_CAPACITY
    assert code_of(resize(memory=1)) == rejections.RESERVATION_EXHAUSTED
    assert resize(cpu=1, memory=1).status == DONE
    assert harness.submit(allocate("b", memory=7)).status == GRANTED


def test_unreserved_kinds_can_be_booked_from_the_end_of_the_draw():
    harness = standing()
    held = harness.submit(allocate(cpu=4, memory=8, duration_ms=HOUR))
    booking = reserve("b", start_ms=2 * HOUR, duration_ms=HOUR, memory=8)
    assert harness.submit(booking).status == DONE
    extension = Renew(held.subject, held.token, "a", extension_ms=2 * HOUR)
    assert code_of(harness.submit(extension)) == rejections.NO_CAPACITY


# Occurrences


def nightly(**settings):
    series = reserve(start_ms=0, duration_ms=2 * HOUR, cron="0 0 * * *", cpu=8)
    starts = ExtendSeries(1, (DAY, 2 * DAY, 3 * DAY))
    return Harness(node("n1", cpu=8), series, starts, **settings)


def runs(harness):
    return [(at_ms, grant.ends_ms - at_ms) for at_ms, grant in harness.timed_events(Granted)]


def queue_draws(harness, count, duration_ms, wait_ms):
    draw = allocate(cpu=8, duration_ms=duration_ms, wait_ms=wait_ms, **NAMED)
    harness.submit(*[draw] * count)
    harness.advance_to(4 * DAY)
    return runs(harness)


def test_queued_draws_wait_for_an_occurrence_that_fits_them():
    length = 55 * MINUTE
    starts = [day * DAY + turn * length for day in (1, 2, 3) for turn in (0, 1)]
    assert queue_draws(nightly(), 6, length, 7 * DAY) == [(each, length) for each in starts]


@pytest.mark.parametrize(
    ("settings", "wait_ms"), [({}, 2 * DAY - HOUR), ({"rules": RULES_4}, 7 * DAY)]
)
def test_draw_is_cut_if_it_cannot_wait_for_the_next_occurrence(settings, wait_ms):
    assert queue_draws(nightly(**settings), 2, 70 * MINUTE, wait_ms)[1][1] == 50 * MINUTE


def test_draw_longer_than_any_occurrence_starts_at_once():
    assert queue_draws(nightly(), 1, 3 * HOUR, 7 * DAY) == [(DAY, 2 * HOUR)]


def test_shorter_draw_uses_the_rest_of_the_window():
    harness = nightly()
    for minutes in (70, 70, 30):
        harness.submit(allocate(cpu=8, duration_ms=minutes * MINUTE, wait_ms=7 * DAY, **NAMED))
    harness.advance_to(3 * DAY)
    assert [length // MINUTE for _, length in runs(harness)] == [70, 30, 70]

"""Work that a reservation would end preempts a lower priority instead, if it can then stay."""

from dataclasses import replace

import pytest

from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    MEDIUM,
    NO_PREEMPTION,
    RECLAIM_FAIR,
    CancelReservation,
    SetQueue,
    Tick,
)
from raftalloc.core.model.events import Ended, Preempting, Queued, ReservationAtRisk, Spared
from raftalloc.core.model.records import GRANTED
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query import views
from tests.core.support.commands import allocate, node, provider, quota, quota_with, reserve
from tests.core.support.harness import DAY, HOUR, SECOND, Harness
from tools.support.choices import SeededRandom

START = HOUR
GRACE = 30 * SECOND
PREEMPTION = SetQueue(preemption=LOWER_PRIORITY)
NODE = node("n", cpu=20)
LOWER = allocate("low", cpu=10, priority=LOW)
URGENT = allocate("urgent", cpu=10, priority=CRITICAL)


def book(start_ms=START, **amounts):
    """Book at the lowest priority, so that the reservation has no victims of its own."""
    return reserve("a", start_ms=start_ms, duration_ms=HOUR, priority=LOW, **amounts)


def notified(*commands, **options):
    """Run until the notices for reservation 1, which has half of the node."""
    harness = Harness(NODE, PREEMPTION, book(cpu=10), *commands, **options)
    harness.advance_to(START - GRACE)
    return harness


def ended(harness):
    harness.advance_to(START + HOUR - 1)
    assert harness.events(ReservationAtRisk) == []
    return sorted(
        each.allocation_id for each in harness.events(Ended) if each.reason == "PREEMPTED"
    )


@pytest.mark.parametrize(
    ("fleet", "half"),
    [
        ([NODE], {"cpu": 10}),
        ([provider("db", db_connections=20)], {"db_connections": 10}),
        ([node("n", ("A",))], {"gpu": 500}),
        ([node("n", cpu=99), quota("a", cpu=20)], {"cpu": 10}),
    ],
)
def test_lowest_priority_ends(fleet, half):
    running = [allocate("a", priority=each, **half) for each in (LOW, CRITICAL)]
    harness = Harness(*fleet, PREEMPTION, book(**half), *running, oracle=True)
    harness.advance_to(START)
    assert harness.submit(allocate("a", reservation_id=1, **half)).status == GRANTED
    assert [at_ms for at_ms, _ in harness.timed_events(Preempting)] == [START - GRACE]
    assert ended(harness) == [2]


@pytest.mark.parametrize(("model", "victims"), [("B", [2]), ("A", [3])])
def test_substitute_frees_gpu_quota_but_not_the_reserved_card(model, victims):
    harness = Harness(node("n", ("A", "B", "B")), quota("a", gpu=2000), PREEMPTION)
    harness.submit(book(gpu=1000, gpu_models=("A",)), allocate("a", gpu=1000))
    harness.submit(allocate("a", gpu=1000, gpu_models=(model,), priority=HIGH))
    assert ended(harness) == victims


@pytest.mark.parametrize("life_s", [45, 120, 300])
def test_turnover_of_lower_work_does_not_end_the_higher(life_s):
    fleet = provider("db", db_connections=20)
    harness = Harness(fleet, PREEMPTION, book(db_connections=10), oracle=True)
    job = allocate("low", db_connections=1, priority=LOW, wait_ms=HOUR)
    harness.submit(*[job] * 10, allocate("urgent", db_connections=10, priority=CRITICAL))
    step_ms = life_s * SECOND // 10
    for now_ms in range(START - 100 * SECOND, START, step_ms):
        harness.advance_to(now_ms)
        for oldest in [each for each in harness.live_grants() if each.priority == LOW][:1]:
            harness.release(oldest.allocation_id)
            harness.submit(job)
    harness.advance_to(START)
    assert [each.priority for each in harness.live_grants()] == [CRITICAL]


@pytest.mark.parametrize(("older", "victims"), [(LOW, [2]), (MEDIUM, [5])])
def test_young_substitute_is_the_last_of_its_priority(older, victims):
    job = allocate(cpu=5, priority=LOW)
    harness = Harness(NODE, PREEMPTION, book(cpu=5), replace(job, priority=older), job, oracle=True)
    harness.submit(URGENT)
    harness.advance_to(START - GRACE - SECOND)
    harness.release(3)
    harness.submit(job)
    assert ended(harness) == victims


def test_rules_7_end_the_work_with_the_imposed_end():
    assert ended(notified(LOWER, URGENT, rules=7)) == [3]


@pytest.mark.parametrize(
    "commands",
    [
        (LOWER, URGENT, SetQueue(preemption=NO_PREEMPTION)),
        (LOWER, URGENT, SetQueue(min_run_ms=DAY)),
        (LOWER, URGENT, SetQueue(reclaim=RECLAIM_FAIR), quota_with("low", nominal=(("cpu", 10),))),
        (LOWER, replace(URGENT, terms=PlacementSpec(non_preempting=True))),
        (replace(LOWER, priority=CRITICAL), URGENT),
        (replace(LOWER, protected=True), URGENT),
        (replace(LOWER, terms=PlacementSpec(await_release=True)), URGENT),
        (allocate(cpu=5, priority=LOW), allocate(cpu=15, priority=CRITICAL)),
    ],
)
def test_ineligible_or_insufficient_work_is_no_substitute(commands):
    assert notified(*commands).values(Preempting, "allocation_id") == [3]


@pytest.mark.parametrize(("priority", "victims"), [(HIGH, [4]), (CRITICAL, [2, 3])])
def test_hourly_cap_applies_as_to_a_request(priority, victims):
    pair = allocate(cpu=5, count=2, priority=LOW)
    assert (
        ended(notified(SetQueue(per_hour=1), pair, replace(URGENT, priority=priority))) == victims
    )


@pytest.mark.parametrize(("cpu", "victims"), [(2, [2]), (8, [3]), (10, [2, 3])])
def test_substitutes_are_the_lowest_that_are_needed(cpu, victims):
    running = allocate(cpu=2, priority=LOW), allocate(cpu=8), allocate(cpu=cpu, priority=HIGH)
    assert ended(notified(*running, oracle=True)) == victims


@pytest.mark.parametrize("duration_ms", [0, DAY])
def test_cancellation_gives_a_substitute_its_own_end_back(duration_ms):
    harness = notified(replace(LOWER, duration_ms=duration_ms), URGENT, oracle=True)
    harness.submit(CancelReservation(1))
    assert harness.values(Spared, "allocation_id") == [2]
    assert views.allocation(harness.state, 2).ends_ms == harness.live_grants()[0].ends_ms
    assert ended(harness) == []


def test_spared_substitute_does_not_overbook_the_next_reservation():
    harness = notified(LOWER, URGENT, book(DAY, cpu=10), oracle=True)
    harness.submit(CancelReservation(1))
    assert ended(harness) == []
    assert views.allocation(harness.state, 2).ends_ms == DAY


def test_substitute_is_spared_if_the_higher_priority_finishes():
    harness = notified(LOWER, URGENT, oracle=True)
    harness.release(3)
    assert ended(harness) == []


def test_backlog_cannot_keep_the_place_of_a_substitute_that_leaves_early():
    harness = notified(LOWER, URGENT, replace(LOWER, wait_ms=DAY), oracle=True)
    harness.release(2)
    assert ended(harness) == []


def test_outage_over_the_start_gives_the_substitute_a_whole_grace_period():
    harness = Harness(NODE, PREEMPTION, book(cpu=10), LOWER, URGENT)
    harness.submit_at(START + SECOND, Tick())
    assert harness.values(Preempting, "deadline_ms") == [START + SECOND + GRACE]
    assert ended(harness) == [2]


def test_surplus_of_the_reservations_own_victim_is_used_first():
    harness = Harness(NODE, PREEMPTION, allocate(cpu=15, priority=LOW), oracle=True)
    harness.submit(replace(book(cpu=10), priority=MEDIUM), allocate(cpu=5, priority=HIGH))
    assert ended(harness) == [1]


@pytest.mark.parametrize(("gang_min", "victims"), [(0, [2, 3]), (1, [3])])
def test_gang_ends_and_is_requeued_as_far_as_it_must(gang_min, victims):
    gang = allocate(cpu=5, count=2, gang=True, duration_ms=DAY, wait_ms=DAY, requeue=True)
    gang = replace(gang, terms=PlacementSpec(gang_min=gang_min))
    harness = notified(gang, allocate(cpu=5, priority=HIGH))
    assert ended(harness) == victims
    assert harness.values(Queued, "count") == [len(victims)]


@pytest.mark.parametrize(("is_protected", "victims"), [(False, [2, 3]), (True, [4, 5])])
def test_gang_takes_substitutes_only_if_it_can_stay(is_protected, victims):
    running = allocate(cpu=5), allocate(cpu=5, protected=is_protected)
    gang = allocate(cpu=5, count=2, gang=True, priority=HIGH)
    assert ended(notified(*running, gang, oracle=True)) == victims


@pytest.mark.parametrize("seed", range(4))
def test_highest_priorities_of_equal_allocations_survive(seed):
    rng = SeededRandom(seed)
    priorities = [rng.choice([LOW, MEDIUM, HIGH, CRITICAL]) for _ in range(10)]
    running = [allocate(cpu=2, priority=each) for each in priorities]
    harness = notified(SetQueue(grace_ms=rng.choice([0, GRACE])), *running, oracle=True)
    harness.advance_to(START)
    assert sorted(each.priority for each in harness.live_grants()) == sorted(priorities)[5:]

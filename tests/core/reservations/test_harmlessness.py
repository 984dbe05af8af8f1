"""On a busy fleet, a reservation never delays its owner, and ends other work only when it needs to."""

from collections import Counter
from dataclasses import replace
from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    MEDIUM,
    CancelReservation,
    SetQueue,
)
from raftalloc.core.model.events import Ended, Granted, Preempting, ReservationMade
from raftalloc.core.model.records import DONE
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tests.marks import campaign
from tools.bench.scheduling import nightly

SEEDS = range(campaign(short=6, long=100))
PRIORITIES = (LOW, MEDIUM, HIGH, CRITICAL)


def busy_fleet(rng, *, is_open):
    """Book reservation 1, and fill the fleet and the queue. Return the harness and the booking."""
    nodes = [node(f"n{each}", ("A",) * 4, cpu=8, memory=8) for each in range(rng.randint(1, 3))]
    amounts = rng.choice(({"gpu": 4000}, {"gpu": 2000, "memory": 4}, {"cpu": 4}))
    start_ms = 0 if is_open else rng.randint(1, 3) * HOUR
    booking = reserve(start_ms=start_ms, duration_ms=DAY, shared_with=("a",), **amounts)
    harness = Harness(*nodes, replicas=None)
    if is_open and rng.random() < 0.5:
        harness.submit(SetQueue(preemption=LOWER_PRIORITY))
    assert harness.submit(booking).status == DONE
    for number in range(rng.randint(5, 12) * len(nodes)):
        harness.advance(rng.randrange(MINUTE))
        minutes = rng.randint(5, 90) if rng.random() < (0.9 if is_open else 0.5) else 0
        amounts = {"cpu": rng.choice((1, 1, 2, 4)), "memory": rng.randint(1, 3)}
        settings = {"priority": rng.choice(PRIORITIES[:3]), "duration_ms": minutes * MINUTE}
        harness.submit(allocate(f"b{number % 3}", wait_ms=DAY, **amounts, **settings))
    return harness, booking


def run_draw(seed, naming, priority=None):
    """Run until a request starts that fits the reservation. With None, cancel that instead."""
    rng = Random(seed)
    harness, booking = busy_fleet(rng, is_open=True)
    amounts = {"cpu": rng.randint(1, 8), "memory": rng.randint(1, 6), **dict(booking.demand)}
    priority = priority or rng.choice(PRIORITIES)
    request = allocate(priority=priority, duration_ms=HOUR, wait_ms=DAY, **amounts)
    if naming is None:
        harness.submit(request, CancelReservation(1))
    else:
        harness.submit(replace(request, **naming))
    for _ in range(16):
        if wait_of_owner(harness) == DAY:
            harness.advance(15 * MINUTE)
    return harness


def wait_of_owner(harness):
    return next((each.waited_ms for each in harness.events(Granted) if each.agent_id == "a"), DAY)


def others_used_the_reserved_capacity(harness):
    """Return whether other work needed the cancelled reservation's capacity before its owner started."""
    (made,) = harness.events(ReservationMade)
    running = {}
    for event in harness.events(Granted, Ended):
        if isinstance(event, Ended):
            running.pop(event.allocation_id, None)
        elif event.agent_id == "a":
            break
        elif event.node_id == made.node_id:
            running[event.allocation_id] = Counter(dict(event.demand))
        used = sum(running.values(), Counter(dict(made.demand)))
        if max(used["cpu"], used["memory"]) > 8:
            return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize("seed", sorted({*SEEDS, 13, 17, 38, 48, 57}))
def test_draw_starts_no_later_than_without_the_reservation(seed):
    priority = None
    without = run_draw(seed, None)
    if others_used_the_reserved_capacity(without):
        # The next test shows why the promise then holds only for a request that nothing ranks ahead of.
        priority = CRITICAL
        without = run_draw(seed, None, priority)
    for naming in ({"reservation_id": 1}, {}):
        assert wait_of_owner(run_draw(seed, naming, priority)) <= wait_of_owner(without)


@pytest.mark.parametrize(("is_cancelled", "wait_ms"), [(True, HOUR), (False, 2 * HOUR)])
def test_draw_waits_for_higher_work_that_its_reservation_has_delayed(is_cancelled, wait_ms):
    """No schedule starts the draw after an hour: HIGH would have to use reserved memory, or lose its turn."""
    harness = Harness(node("n", cpu=8, memory=8))
    harness.submit(reserve(memory=4, start_ms=0, duration_ms=DAY, shared_with=("a",)))
    run = {"memory": 4, "duration_ms": HOUR, "wait_ms": DAY}
    harness.submit(allocate("b", cpu=4, count=2, priority=HIGH, **run), allocate(cpu=8, **run))
    if is_cancelled:
        harness.submit(CancelReservation(1))
    harness.advance(2 * HOUR)
    assert wait_of_owner(harness) == wait_ms


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_cancelling_before_the_window_ends_no_work(seed):
    rng = Random(seed)
    harness, booking = busy_fleet(rng, is_open=False)
    harness.advance_to(booking.start_ms - rng.choice((1, 20_000, 10 * MINUTE)))
    harness.submit(CancelReservation(1))
    notices = len(harness.events(Preempting))
    harness.advance(6 * HOUR)
    grants = {each.allocation_id: each for each in harness.events(Granted)}
    for at_ms, ended in harness.timed_events(Ended):
        grant = grants[ended.allocation_id]
        assert (at_ms, False) == (grant.ends_ms, grant.end_imposed)
    assert len(harness.events(Preempting)) == notices


@pytest.mark.heavy
def test_nightly_draws_start_on_time_and_jobs_end_only_for_them():
    result = nightly.run(seed=1, nodes=4, days=3)
    assert (result.draws, result.late_draws) == (2, 0)
    assert result.ended_early > 0
    assert (result.ended_without_notice, result.ended_without_need) == (0, 0)

"""On a busy fleet, a reservation never delays its owner, and ends other work only when it needs to."""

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
from raftalloc.core.model.events import Ended, Granted, Preempting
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


def wait_of_draw(seed, naming):
    """Return how long a request waits that fits the reservation. With None, cancel that instead."""
    rng = Random(seed)
    harness, booking = busy_fleet(rng, is_open=True)
    amounts = {"cpu": rng.randint(1, 8), "memory": rng.randint(1, 6), **dict(booking.demand)}
    # Cancelling CPU or memory lets other work start, which may help or harm any request behind that work.
    priority = rng.choice(PRIORITIES) if booking.demand == (("gpu", 4000),) else CRITICAL
    request = allocate(priority=priority, duration_ms=HOUR, wait_ms=DAY, **amounts)
    if naming is None:
        harness.submit(request, CancelReservation(1))
    else:
        harness.submit(replace(request, **naming))
    for _ in range(16):
        if waits := [each.waited_ms for each in harness.events(Granted) if each.agent_id == "a"]:
            return waits[0]
        harness.advance(15 * MINUTE)
    return DAY


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_draw_starts_no_later_than_without_the_reservation(seed):
    without = wait_of_draw(seed, None)
    assert wait_of_draw(seed, {"reservation_id": 1}) <= without
    assert wait_of_draw(seed, {}) <= without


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

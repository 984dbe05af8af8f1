"""A rejection names the first plan that, with those before it, leaves too little."""

import pytest

from raftalloc.core.evolve.dispatch import evolve
from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Promised, PromiseDropped, Queued
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.lookahead import booked_horizons
from raftalloc.core.placement.timeline import booked_profile
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import DAY, HOUR, Harness

PREEMPTION = c.SetQueue(preemption=c.LOWER_PRIORITY, min_run_ms=0)


def with_a_claim_on_each_node(*free_cpus):
    """Each node has this many CPUs free, which a preemptor of the rest has claimed."""
    harness = Harness(PREEMPTION)
    for number, free in enumerate(free_cpus):
        harness.submit(node(f"n{number}", cpu=8 + free))
        harness.submit(allocate("low", cpu=8, priority=c.LOW))
        harness.submit(allocate("high", cpu=8 + free, priority=c.HIGH, wait_ms=DAY))
    assert len(harness.state.planned_starts.claims) == len(free_cpus)
    return harness


@pytest.mark.parametrize(("cpu", "blocker"), [(1, 2), (2, 1), (3, 0)])
def test_rejection_names_the_claim_that_takes_the_last_room(cpu, blocker):
    harness = with_a_claim_on_each_node(3, 2, 1)
    rejection = harness.submit(allocate("late", cpu=cpu, priority=c.LOW)).rejection
    assert dict(rejection.numbers)["request"] == harness.values(Queued, "request_id")[blocker]


def test_cached_horizon_follows_the_claims():
    running = allocate("low", cpu=4, priority=c.LOW, duration_ms=HOUR)
    booking = reserve(cpu=8, start_ms=2 * HOUR, duration_ms=HOUR)
    waiting = allocate("long", cpu=2, priority=c.LOW, duration_ms=3 * HOUR, wait_ms=DAY)
    harness = Harness(PREEMPTION, node("n", cpu=8), running, booking, waiting)
    state = harness.state
    demand = compile_pending(state, harness.events(Queued)[0])

    def horizon():
        booked_profile(state, state.fleet.row("n"))  # This fills the spare capacity table.
        return booked_horizons(state, FreeCapacity(state), demand)[state.fleet.row("n")]

    harness.submit(allocate("high", cpu=8, priority=c.HIGH, duration_ms=HOUR, wait_ms=DAY))
    (claim,) = (plan for plan in harness.events(Promised) if plan.held)
    assert horizon() == FOREVER_MS
    evolve(state, PromiseDropped(claim.request_id))
    assert horizon() == 2 * HOUR
    evolve(state, claim)
    assert horizon() == FOREVER_MS

"""`earliest` finds the window that trying every start would find."""

from dataclasses import replace

import pytest

from raftalloc.core.decide.reservations.lifecycle import build_planner
from raftalloc.core.model import commands
from raftalloc.core.model.commands import SetQueue
from raftalloc.core.model.events import ReservationMade
from raftalloc.core.model.rejections import EARLIEST_START
from raftalloc.core.query.rejection_details import add_rejection_details
from raftalloc.core.scheduler.reservations.booking.search import Plan
from tests.core.support.commands import allocate, node, quota, quota_with, reserve
from tests.core.support.harness import MINUTE, Harness
from tests.core.support.reservation_walk import NODES, PROVIDERS, random_demand, random_supplier
from tests.marks import campaign
from tools.simulation.rng import RandomSource

pytestmark = pytest.mark.slow

HORIZON = 40
"""Minutes after which nothing changes. Every start and end falls on a whole minute."""


def random_window(rng, **settings):
    return reserve(
        rng.choice("ab"),
        priority=rng.choice(commands.PRIORITIES),
        start_ms=rng.randint(1, 25) * MINUTE,
        nodes=rng.choice((1, 1, 2, 3)),
        **{"duration_ms": rng.randint(1, 10) * MINUTE, **settings},
        **({} if rng.random() < 0.2 else random_demand(rng)),
    )


def busy_cluster(rng):
    harness = Harness(
        *(random_supplier(rng, name) for name in NODES + PROVIDERS),
        quota_with("a", agent_limits=(("cpu", rng.choice((9, 99))),)),
        quota("b", cpu=rng.choice((9, 99))),
        SetQueue(preemption=rng.choice(commands.PREEMPTIONS)),
        replicas=None,
    )
    harness.now_ms = MINUTE
    for _ in range(30):
        work = allocate(
            rng.choice("abc"),
            priority=rng.choice(commands.PRIORITIES),
            duration_ms=rng.randrange(20) * MINUTE,
            **random_demand(rng),
        )
        harness.submit(rng.choice((work, random_window(rng), random_window(rng))))
    return harness


def check_against_every_start(seed):
    """Return the number of requests that fit only after their first start."""
    rng, delayed = RandomSource(seed, "earliest"), 0
    state = busy_cluster(rng).state
    for _ in range(8):
        duration_ms, models = rng.randrange(8) * MINUTE, rng.choice(((), (), ("A",)))
        command = random_window(rng, duration_ms=duration_ms, gpu_models=models)
        planner, from_ms = build_planner(state, command, "local"), rng.randint(1, 10) * MINUTE
        starts = range(from_ms, HORIZON * MINUTE, MINUTE)
        expected = next((each for each in starts if isinstance(planner.at(each), Plan)), None)
        found = planner.earliest(from_ms)
        assert (found.start_ms if isinstance(found, Plan) else None) == expected, command
        delayed += expected not in (None, from_ms)
    return delayed


@pytest.mark.parametrize(
    "seeds",
    [range(3), pytest.param(range(3, campaign(short=10, long=25)), marks=pytest.mark.heavy)],
)
def test_earliest_is_the_first_start_that_fits(seeds):
    assert sum(map(check_against_every_start, seeds)) >= len(seeds)


def test_a_gap_is_found_behind_many_starts_that_only_seem_to_fit():
    """Each minute frees some CPU, but the one GPU of the right model is free only from 41 to 45."""
    harness = Harness(node("n1", ("A", "B"), cpu=200), replicas=None)
    harness.now_ms = MINUTE
    on_a = {"gpu": 1000, "gpu_models": ("A",)}
    harness.submit(
        *(allocate(cpu=1, duration_ms=minutes * MINUTE) for minutes in range(1, 100)),
        allocate(duration_ms=40 * MINUTE, **on_a),
        reserve(start_ms=45 * MINUTE, duration_ms=0, **on_a),
    )
    wanted = reserve(start_ms=0, duration_ms=4 * MINUTE, **on_a)
    rejection = harness.submit(wanted).rejection
    detailed = add_rejection_details(harness.state, commands.CommandEnvelope(wanted), rejection)
    assert detailed.number(EARLIEST_START) == 41 * MINUTE
    harness.submit(replace(wanted, earliest=True))
    assert harness.values(ReservationMade, "start_ms")[-1] == 41 * MINUTE

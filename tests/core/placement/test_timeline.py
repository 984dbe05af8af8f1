"""Forecasts of free capacity, for one node and for the fleet, match the reference model."""

import numpy as np
import pytest

from raftalloc.core.placement.timeline import capacity_profile, min_free_during
from tests.core.support.commands import allocate, node, provider, reserve
from tests.core.support.harness import Harness
from tests.core.support.walk import Walk
from tests.marks import campaign
from tools.support.choices import SeededRandom


def assert_free(walk, row, row_id, at_ms, free, device_free):
    world, kinds = walk.world, walk.harness.state.kinds.names
    assert {k: int(free[c]) for c, k in enumerate(kinds)} == {
        kind: world.free(row_id, kind, at_ms) for kind in kinds
    }
    remaining = world.devices_free(row_id, at_ms)
    assert device_free[: len(remaining)].tolist() == remaining


@pytest.mark.parametrize("seed", range(campaign(short=1, long=8)))
@pytest.mark.heavy
def test_future_free_capacity_matches_the_reference_model(seed):
    walk, rng = Walk(), SeededRandom(7000 + seed)
    walk.setup(rng)
    checked_count = 0
    for step in range(100):
        (walk.step if step % 5 else walk.reserve)(rng)
        state = walk.harness.state
        if not state.reservations.any_upcoming():
            continue
        for row, row_id in enumerate(state.fleet.ids):
            for start_ms, free, device_free in capacity_profile(state, row) if row_id else ():
                assert_free(walk, row, row_id, start_ms, free, device_free)
                checked_count += 1
        end_ms = state.now_ms + 5000
        free, device_free = min_free_during(state, state.now_ms, end_ms)
        starts = {w.made.start_ms for w in walk.world.reservations.values() if not w.open}
        moments = [state.now_ms, *(t for t in starts if state.now_ms < t < end_ms)]
        for row, row_id in enumerate(state.fleet.ids):
            for column, kind in enumerate(state.kinds.names) if row_id else ():
                least = min(walk.world.free(row_id, kind, at_ms) for at_ms in moments)
                assert int(free[row, column]) == least
    assert checked_count > 10


def test_moving_reservation_is_excluded_from_its_current_node():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", ("T4",), cpu=4000), provider("p", api_quota=500))
    harness.submit_at(1000, reserve("r", cpu=3000, gpu=400, start_ms=5000, duration_ms=1000))
    harness.submit_at(1000, reserve("s", cpu=500, start_ms=5500, duration_ms=1000))
    state, column = harness.state, harness.state.kinds.column("cpu")
    assert [int(min_free_during(state, 5000, at)[0][0, column]) for at in (5500, 5501)] == [
        1000,
        500,
    ]
    free, device_free = min_free_during(state, 5000, 6000, moving_id=1)
    assert int(free[0, column]) == 3500
    assert device_free[0, 0] == 1000


def test_forecast_counts_durations_but_not_lease_expiries():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=4000))
    harness.submit_at(
        1000, allocate("a", cpu=1000, duration_ms=4000), allocate("b", cpu=500, lease_ttl_ms=100)
    )
    harness.submit_at(1000, reserve("r", cpu=2000, start_ms=5000, duration_ms=1000))
    ((start_ms, free, _),) = capacity_profile(harness.state, 0)
    assert (start_ms, int(free[harness.state.kinds.column("cpu")])) == (5000, 1500)
    assert isinstance(free, np.ndarray)

"""The arithmetic of the semaphore benchmark, and its semaphores on the peer systems."""

import os

import pytest

from tools.bench.peers import PEERS
from tools.bench.semaphore.holds import summarize
from tools.bench.semaphore.semaphore import SEMAPHORE_PEERS
from tools.bench.semaphore.systems import start_peer


def test_holds_count_by_their_part_of_the_window():
    usage = summarize([(0, 4), (5, 9), (1, 3), (6, 14), (11, 12)], slots=2, start=2, end=10)
    assert usage.grants == 2.5
    assert usage.share_in_use == 11 / 16
    assert usage.handover_seconds == [2, 2]


@pytest.mark.parametrize("end", [1, 10], ids=["after the window", "in the window"])
def test_holder_beyond_the_slots_fails_the_benchmark(end):
    with pytest.raises(AssertionError, match="more than 2 threads"):
        summarize([(0, 9), (1, 2), (3, 6), (5, 7)], slots=2, start=0, end=end)


@pytest.mark.cluster
@pytest.mark.heavy
@pytest.mark.parametrize("name", SEMAPHORE_PEERS)
def test_peer_semaphore_grants_within_its_slots(run, name, tmp_path):
    async def scenario():
        async with start_peer(tmp_path / name, PEERS[name]) as system:
            return await system.measure(0.01, 1)

    if missing := PEERS[name].missing():
        assert os.environ.get("CI") != "true", f"{missing}; .ci/run should install it"
        pytest.skip(missing)
    assert all(value > 0 for value, _ in run(scenario()).values())

"""A leader announces work that blocks its event loop, so that its followers wait for it."""

import asyncio

import pytest

from tests.raft.support.replicas import TIMING
from tests.raft.support.simulated import SimulatedCluster

TIMEOUT_SECONDS = TIMING.election_max_ms / 1000


@pytest.fixture
def elections(tmp_path, run_virtual):
    """Return the number of terms that start while the leader is silent for some election timeouts."""

    async def scenario(prepare, timeouts):
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        term = leader.term
        send = cluster.network.send

        def fall_silent():
            cluster.network.send = lambda sender, *rest: (
                sender == leader.replica_id or send(sender, *rest)
            )

        await prepare(leader, fall_silent)
        await asyncio.sleep(timeouts * TIMEOUT_SECONDS)
        latest = max(replica.term for replica in cluster.replicas.values())
        await cluster.stop()
        return latest - term

    return lambda prepare, timeouts: run_virtual(scenario(prepare, timeouts))


async def announce(leader, fall_silent):
    await leader.run_blocking(fall_silent)


def test_followers_wait_for_announced_work(elections):
    assert elections(announce, timeouts=1.5) == 0


def test_a_leader_that_never_returns_is_replaced(elections):
    assert elections(announce, timeouts=4) > 0


def test_the_usual_timeout_applies_after_the_work(elections):
    async def finish_first(leader, fall_silent):
        await leader.run_blocking(lambda: None)
        await asyncio.sleep(2 * TIMEOUT_SECONDS)
        fall_silent()

    assert elections(finish_first, timeouts=1.5) > 0

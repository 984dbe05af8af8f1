"""Replicas tick sparingly and do not monopolize the event loop."""

import asyncio
import statistics
import time
from collections import Counter
from typing import TYPE_CHECKING

import pytest

from tests.raft.support.replicas import CLOCK, TIMING, RaftCluster
from tests.raft.support.simulated import SimulatedCluster

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.raft.node.driver import Driver
    from raftalloc.raft.syncobj import Replica
    from tests.conftest import Run


def test_heartbeats_and_their_responses_need_no_extra_ticks(tmp_path: Path, run_virtual: Run):
    ticks: Counter[str] = Counter()

    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"x")
        await cluster.converge()
        await asyncio.sleep(0.1)
        for name in cluster.ids:
            count_ticks(cluster.replicas[name].driver, ticks, name)
        heartbeats = len(cluster.received_times[_a_follower(cluster, leader)])
        await asyncio.sleep(1.0)
        heartbeats = len(cluster.received_times[_a_follower(cluster, leader)]) - heartbeats
        assert heartbeats >= 5
        assert ticks[_a_follower(cluster, leader)] <= heartbeats / 2, "only periodic ticks"
        assert ticks[leader.replica_id] <= heartbeats + 10, "one for each round of heartbeats"
        await cluster.stop()

    run_virtual(scenario())


@pytest.mark.slow
def test_entry_costs_two_leader_ticks_and_one_follower_tick(tmp_path: Path, run: Run):
    """The leader ticks to send and to commit. A follower ticks to apply the previous entry."""
    ticks: Counter[str] = Counter()
    entries = 100

    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"x")
        for name in cluster.ids:
            count_ticks(cluster.replicas[name].driver, ticks, name)
        began = CLOCK.monotonic()
        for _ in range(entries):
            await leader.propose(b"x")
        # Allow for timer ticks, and for 50% more from scheduling noise.
        slack = 20 + 2 * (CLOCK.monotonic() - began) * 1000 / TIMING.heartbeat_ms
        assert ticks[leader.replica_id] <= 3 * entries + slack
        assert ticks[_a_follower(cluster, leader)] <= 1.5 * entries + slack
        await cluster.stop()

    run(scenario())


@pytest.mark.slow
def test_replaying_a_long_log_yields_to_the_event_loop(tmp_path: Path, run: Run):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 1)
        await cluster.start()
        await asyncio.gather(*(cluster.replicas["a"].propose(b"x") for _ in range(2000)))
        await cluster.stop()
        wakeups = [CLOCK.monotonic()]

        def slow_apply(replica_id: str, index: int, entry: bytes) -> None:
            until = CLOCK.monotonic() + 0.0005
            while CLOCK.monotonic() < until:
                continue

        async def beat() -> None:
            while True:
                await asyncio.sleep(0.001)
                wakeups.append(CLOCK.monotonic())

        cluster.on_apply = slow_apply
        beating = asyncio.create_task(beat())
        await cluster.start()
        beating.cancel()
        await asyncio.wait([beating])
        await cluster.stop()
        assert len(wakeups) > 10, "2000 entries of 0.5 ms are a second, and each tick applies 20 ms"

    run(scenario())


@pytest.mark.slow
def test_follower_catch_up_yields_to_the_event_loop(tmp_path: Path, run: Run):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3)
        await cluster.start_without("c")
        leader = await cluster.leader()
        for _ in range(30):
            await leader.propose(b"x")
        iterations, iterations_per_entry = 0, []

        def slow_apply(replica_id: str, index: int, entry: bytes) -> None:
            nonlocal iterations
            if replica_id == "c":
                time.sleep(0.025)  # Longer than the time limit for applying in one iteration.
                iterations_per_entry.append(iterations)
                iterations = 0

        async def count_iterations() -> None:
            nonlocal iterations
            while True:
                iterations += 1
                await asyncio.sleep(0)

        cluster.on_apply = slow_apply
        counting = asyncio.create_task(count_iterations())
        await cluster.start("c")
        await cluster.converge()
        counting.cancel()
        await cluster.stop()
        assert len(iterations_per_entry) >= 30
        assert statistics.mean(iterations_per_entry[1:]) > 3, "an RPC needs several loop iterations"

    run(scenario())


def count_ticks(driver: Driver, ticks: Counter[str], name: str) -> None:
    tick = driver._tick

    def counted(was_stalled: bool) -> float:
        ticks[name] += 1
        return tick(was_stalled)

    driver._tick = counted


def _a_follower(cluster: RaftCluster, leader: Replica) -> str:
    return cluster.others(leader)[0]

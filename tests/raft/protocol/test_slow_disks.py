"""Slow disks give slow service, and leadership goes to the fast ones."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from raftalloc.server.main import _shut_down
from tests.raft.support.simulated import SimulatedCluster, writing
from tools.simulation.rng import RandomSource


@pytest.mark.parametrize("seconds", [0.4, 0.7, 1, 2])
def test_slow_syncs_on_all_replicas_cause_no_election(tmp_path, run_virtual, seconds):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, commit_times):
            leader = await cluster.leader()
            term = leader.term
            cluster.slow_disks(seconds, *cluster.ids)
            commit_times.clear()
            await asyncio.sleep(20)
            assert leader.term == term
            assert len(commit_times) >= 20 / seconds / 2
            assert not any(replica.is_behind for replica in cluster.replicas.values())
            cluster.slow_disks(0.001, *cluster.ids)
            await asyncio.sleep(6)
            assert leader.term == term

    run_virtual(scenario())


def test_syncs_that_first_look_hung_cause_one_election(tmp_path, run_virtual):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, commit_times):
            term = (await cluster.leader()).term
            cluster.slow_disks(4, *cluster.ids)
            await asyncio.sleep(25)
            commit_times.clear()
            await asyncio.sleep(20)
            assert (await cluster.leader()).term == term + 1
            assert commit_times

    run_virtual(scenario(), timeout=120)


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("seed", range(2))
def test_failover_on_slow_disks_takes_at_most_two_terms(tmp_path, run_virtual, size, seed):
    async def scenario():
        cluster = SimulatedCluster(tmp_path, size)
        cluster.rng = RandomSource(seed, "cluster")
        async with writing(cluster) as (_, commit_times):
            old = await cluster.leader()
            term = old.term
            cluster.slow_disks(1, *cluster.ids)
            await asyncio.sleep(2 * cluster.rng.random())
            cluster.cut_power(old.replica_id)
            commit_times.clear()
            await asyncio.sleep(12)
            assert commit_times
            assert (await cluster.leader(cluster.others(old))).term <= term + 2

    run_virtual(scenario())


@pytest.mark.parametrize("seconds", [0.2, 2])
def test_leader_with_the_only_slow_disk_transfers_leadership(tmp_path, run_virtual, seconds):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            slow = await cluster.leader()
            term = slow.term
            cluster.slow_disks(seconds, slow.replica_id)
            await asyncio.sleep(15)
            leader = await cluster.leader()
            assert leader is not slow
            assert leader.term == term + 1

    run_virtual(scenario())


def test_slow_leader_stays_if_every_majority_has_a_slow_disk(tmp_path, run_virtual):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            leader = await cluster.leader()
            cluster.slow_disks(0.5, leader.replica_id, cluster.others(leader)[0])
            await asyncio.sleep(10)
            assert leader.is_leader

    run_virtual(scenario())


@pytest.mark.parametrize("position", [0, 1])
def test_transfer_avoids_a_slow_follower(tmp_path, run_virtual, position):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            leader = await cluster.leader()
            followers = cluster.others(leader)
            cluster.slow_disks(0.3, followers.pop(position))
            await asyncio.sleep(2)
            assert await leader.transfer_leadership("") == followers[0]

    run_virtual(scenario())


def test_slow_disk_that_then_hangs_is_detected(tmp_path, run_virtual):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            leader = await cluster.leader()
            cluster.slow_disks(1, *cluster.ids)
            await asyncio.sleep(5)
            cluster.stall_disks(leader.replica_id)
            await asyncio.sleep(10)
            assert leader.role != "leader"

    run_virtual(scenario())


def test_leader_steps_down_if_the_disks_of_all_followers_hang(tmp_path, run_virtual):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            leader = await cluster.leader()
            cluster.stall_disks(*cluster.others(leader))
            await asyncio.sleep(0.1)
            committed = leader.commit_index
            await asyncio.sleep(4)
            assert leader.role != "leader"
            assert leader.commit_index == committed

    run_virtual(scenario())


def test_lost_message_on_slow_disks_causes_no_election(tmp_path, run_virtual):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            leader = await cluster.leader()
            term = leader.term
            cluster.slow_disks(1, *cluster.ids)
            cluster.cut_power(cluster.others(leader)[0])
            await asyncio.sleep(3)
            delivered = asyncio.create_task(leader.propose(b"delivered"))
            await asyncio.sleep(0.01)
            send = cluster.network.send
            cluster.network.send = lambda *_: True
            lost = asyncio.create_task(leader.propose(b"lost"))
            await asyncio.sleep(0.01)
            cluster.network.send = send
            await asyncio.gather(delivered, lost)
            assert leader.term == term

    run_virtual(scenario())


def test_shutdown_waits_for_a_transfer_on_slow_disks(tmp_path, run_virtual):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            leader = await cluster.leader()
            cluster.slow_disks(1, *cluster.ids)
            await asyncio.sleep(3)
            running = Mock(
                disk_allowance_seconds=leader.syncs.allowance_seconds,
                transfer_leadership=lambda: leader.transfer_leadership(""),
                close=AsyncMock(),
            )
            await _shut_down(MagicMock(), running, AsyncMock(), AsyncMock())
            assert leader.leader_id in cluster.others(leader)

    run_virtual(scenario())

"""A replica that has received entries but not applied them is behind, and leads only if it must."""

import asyncio
from collections import Counter
from unittest.mock import Mock

import pytest

from raftalloc.errors import Unavailable
from raftalloc.raft.protocol.applier import FAILOVER_SECONDS
from raftalloc.service.leader.space_guard import SpaceGuard
from tests.raft.support.simulated import SimulatedCluster, writing
from tools.simulation.clock import READING_SECONDS
from tools.simulation.rng import RandomSource
from tools.support.waiting import until


async def fall_behind(cluster, *replica_ids):
    cluster.stop_applying(*replica_ids)
    await until(lambda: all(cluster.replicas[name].is_behind for name in replica_ids))


def test_restarted_replica_is_behind_until_it_applies_one_missed_entry(tmp_path, run_virtual):
    async def scenario():
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        name = cluster.others(leader)[0]
        await cluster.stop(name)
        _, missed_index = await leader.propose(b"hundreds of commands")
        cluster.first_blocked_index[name] = missed_index
        await cluster.start(name)
        replica = cluster.replicas[name]
        await until(lambda: replica.leader_id)
        assert replica.is_behind
        cluster.resume_applying(name)
        await cluster.converge()
        assert not replica.is_behind
        await cluster.stop()

    run_virtual(scenario())


def test_brief_delay_does_not_make_a_replica_behind(tmp_path, run_virtual):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            name = cluster.others(await cluster.leader())[0]
            cluster.stop_applying(name)
            await asyncio.sleep(1)
            assert not cluster.replicas[name].is_behind

    run_virtual(scenario())


@pytest.mark.parametrize("position", [0, 1])
def test_transfer_goes_to_the_current_follower(tmp_path, run_virtual, position):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            leader = await cluster.leader()
            followers = cluster.others(leader)
            await fall_behind(cluster, followers.pop(position))
            assert await leader.transfer_leadership("") == followers[0]

    run_virtual(scenario())


def test_leader_serves_while_its_transfer_waits_for_a_lagging_target(tmp_path, run_virtual):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            leader = await cluster.leader()
            target = cluster.others(leader)[0]
            await fall_behind(cluster, target)
            with pytest.raises(Unavailable, match="caught up"):
                await leader.transfer_leadership(target)
            transfer = asyncio.create_task(leader.transfer_leadership(target))
            await asyncio.sleep(1)
            await leader.propose(b"meanwhile")
            cluster.resume_applying(target)
            assert await transfer == target

    run_virtual(scenario())


@pytest.mark.parametrize("seed", range(6))
def test_current_follower_wins_the_election(tmp_path, run_virtual, seed):
    async def scenario():
        cluster = SimulatedCluster(tmp_path, 3)
        cluster.rng = RandomSource(seed, "cluster")
        async with writing(cluster):
            old = await cluster.leader()
            term = old.term
            followers = cluster.others(old)
            await fall_behind(cluster, followers.pop(seed % 2))
            cluster.cut_power(old.replica_id)
            assert (await cluster.leader(followers)).term == term + 1

    run_virtual(scenario())


def test_lagging_follower_with_the_longest_log_passes_it_on(tmp_path, run_virtual):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            old = await cluster.leader()
            lagging, current = cluster.others(old)
            await fall_behind(cluster, lagging)
            send = cluster.network.send
            cluster.network.send = lambda *route: (
                route[:2] == (old.replica_id, current) or send(*route)
            )
            _, index = await old.propose(b"last")
            cluster.cut_power(old.replica_id)
            await asyncio.sleep(0.3)
            assert cluster.replicas[current].is_leader
            assert (index, b"last") in cluster.applied[current]

    run_virtual(scenario())


def test_lagging_leader_yields_to_the_first_replica_that_catches_up(tmp_path, run_virtual):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            old = await cluster.leader()
            await fall_behind(cluster, *cluster.others(old))
            cluster.cut_power(old.replica_id)
            await asyncio.sleep(4)
            by_role = {replica.role: replica for replica in cluster.replicas.values()}
            assert by_role.keys() == {"leader", "follower"}
            cluster.resume_applying(by_role["follower"].replica_id)
            await asyncio.sleep(0.5)
            assert by_role["follower"].is_leader

    run_virtual(scenario())


def test_waiting_transfer_does_not_admit_proposals_during_another(tmp_path, run_virtual):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            leader = await cluster.leader()
            term = leader.term
            lagging, current = cluster.others(leader)
            await fall_behind(cluster, lagging)
            cluster.slow_disks(0.2, current)
            await asyncio.sleep(1)
            await asyncio.gather(*map(leader.transfer_leadership, [lagging, current]))
            assert await cluster.leader() is cluster.replicas[current]
            assert leader.term == term + 1

    run_virtual(scenario())


@pytest.mark.parametrize("position", [0, 1])
def test_leader_low_on_space_transfers_to_the_current_follower(tmp_path, run_virtual, position):
    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            leader = await cluster.leader()
            followers = cluster.others(leader)
            await fall_behind(cluster, followers.pop(position))
            guard = SpaceGuard(
                replica_id=leader.replica_id,
                measure=lambda: Mock(is_low=True, problem="low"),
                engine=Mock(),
                consensus=leader,
                gossip=Mock(peers_low_on_space=set()),
                clock=cluster.clock,
            )
            guard.start()
            await asyncio.sleep(1)
            await guard.close()
            assert leader.leader_id == followers[0]

    run_virtual(scenario())


@pytest.mark.parametrize(("seconds_since_election", "longest_run"), [(0, 1), (FAILOVER_SECONDS, 7)])
def test_follower_catches_up_in_short_slices_only_during_a_failover(
    tmp_path, run_virtual, seconds_since_election, longest_run
):
    entries_by_tick = Counter()

    async def scenario():
        async with writing(SimulatedCluster(tmp_path, 3)) as (cluster, _):
            leader = await cluster.leader()
            lagging, current = cluster.others(leader)

            def take_3_ms(replica_id, _index, _entry):
                if replica_id == lagging:
                    cluster.clock.readings += round(0.003 / READING_SECONDS)
                    entries_by_tick[ticks.call_count] += 1

            await asyncio.sleep(FAILOVER_SECONDS)
            await fall_behind(cluster, lagging)
            await cluster.stop(leader.replica_id)
            await cluster.leader([current])
            await asyncio.sleep(seconds_since_election)
            driver = cluster.replicas[lagging].driver
            ticks = driver._tick = Mock(wraps=driver._tick)
            cluster.on_apply = take_3_ms
            cluster.resume_applying(lagging)
            await until(lambda: not cluster.replicas[lagging].is_behind)

    run_virtual(scenario())
    assert max(entries_by_tick.values()) == longest_run

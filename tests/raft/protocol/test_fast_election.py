"""Losing the connection to the leader starts an early election, but deposes no healthy leader."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.raft.config import Timing
from raftalloc.raft.protocol.election import FAST_TIMEOUT_FRACTION
from tests.raft.support.simulated import SimulatedCluster
from tools.simulation.schedules.replica import ELECTION_SECONDS, B, C, ScriptedReplica, advance

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Run


def follower_of_b() -> ScriptedReplica:
    follower = ScriptedReplica([0, 1])
    follower.receive_append(B, 1, 2, [], commit=2)
    follower.tick()
    follower.sent.clear()
    return follower


def test_leader_disconnect_shortens_the_election_timeout(scripted_clock: None):
    follower = follower_of_b()
    assert follower.seconds_to_election == pytest.approx(ELECTION_SECONDS)
    follower.transport.notify_disconnected(B)
    assert follower.seconds_to_election == pytest.approx(FAST_TIMEOUT_FRACTION * ELECTION_SECONDS)
    advance(FAST_TIMEOUT_FRACTION * ELECTION_SECONDS * 1.01)
    follower.tick()
    assert [message["type"] for _, message in follower.sent] == ["pre_vote"] * 2


def test_other_disconnects_leave_the_timeout_unchanged(scripted_clock: None):
    follower = follower_of_b()
    follower.transport.notify_disconnected(C)
    assert follower.seconds_to_election == pytest.approx(ELECTION_SECONDS)
    leader = ScriptedReplica.leader([0, 1])
    leader.transport.notify_disconnected(B)
    assert leader.seconds_to_election == pytest.approx(ELECTION_SECONDS)


def test_heartbeat_restores_the_full_timeout(scripted_clock: None):
    follower = follower_of_b()
    follower.transport.notify_disconnected(B)
    follower.receive_append(B, 1, 2, [], commit=2)
    assert follower.seconds_to_election == pytest.approx(ELECTION_SECONDS)


def test_disconnected_follower_grants_pre_vote_and_defers_its_own(scripted_clock: None):
    follower = follower_of_b()
    pre_vote = {"type": "pre_vote", "term": 2, "last_log_index": 2, "last_log_term": 1}
    follower.handle(C, pre_vote)
    assert follower.sent.pop()[1]["granted"] is False, "the leader is still active"
    follower.transport.notify_disconnected(B)
    advance(FAST_TIMEOUT_FRACTION * ELECTION_SECONDS * 0.9)
    follower.handle(C, pre_vote)
    assert follower.sent.pop()[1]["granted"] is True
    assert follower.seconds_to_election == pytest.approx(
        FAST_TIMEOUT_FRACTION * ELECTION_SECONDS
    ), "its own campaign is only postponed"


def test_outdated_candidate_is_denied_and_defers_nothing(scripted_clock: None):
    follower = follower_of_b()
    follower.transport.notify_disconnected(B)
    advance(FAST_TIMEOUT_FRACTION * ELECTION_SECONDS * 0.9)
    follower.handle(C, {"type": "pre_vote", "term": 2, "last_log_index": 1, "last_log_term": 0})
    assert follower.sent.pop()[1]["granted"] is False
    assert follower.seconds_to_election == pytest.approx(
        FAST_TIMEOUT_FRACTION * ELECTION_SECONDS * 0.1
    )


def test_one_broken_connection_does_not_depose_the_leader(tmp_path: Path, run_virtual: Run):
    async def scenario() -> tuple[str, int, str, int]:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"before")
        before = (leader.replica_id, leader.term)
        follower_id = cluster.others(leader)[0]
        cluster.network.cut(leader.replica_id, follower_id)
        await asyncio.sleep(1.0)
        await leader.propose(b"after")
        cluster.network.heal()
        await cluster.converge()
        found = (*before, leader.replica_id if leader.is_leader else "", leader.term)
        await cluster.stop()
        return found

    leader, term, leader_after, term_after = run_virtual(scenario())
    assert (leader, term) == (leader_after, term_after)


def test_failover_completes_before_the_minimum_timeout(tmp_path: Path, run_virtual: Run):
    timing = Timing(heartbeat_ms=50, election_min_ms=2_500, election_max_ms=3_000)

    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start(timing=timing)
        leader = await cluster.leader()
        await leader.propose(b"before")
        await cluster.converge()
        network = cluster.network
        for name in cluster.ids:
            if name != leader.replica_id:
                network.cut(leader.replica_id, name)
        others = cluster.others(leader)
        second = await asyncio.wait_for(cluster.leader(others), timing.election_min_ms / 1000)
        await second.propose(b"after")
        await cluster.stop()

    run_virtual(scenario())

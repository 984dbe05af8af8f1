"""A snapshot is sent only after a majority has confirmed the same state."""

from typing import TYPE_CHECKING

import pytest

from raftalloc.service.peers.divergence import (
    CHAIN,
    CHECKPOINT_LEAD_SECONDS,
    CONTENT,
    VERIFY_TIMEOUT_SECONDS,
    SnapshotVerifier,
)
from tests.service.peers.gossiping_replica import GossipingReplica, run_scenario
from tests.service.support.fakes import entry_of, node

if TYPE_CHECKING:
    from tests.service.peers.gossiping_replica import Make, RunScenario

__all__ = ["run_scenario"]


def verifier_of(member: GossipingReplica, *others: str) -> SnapshotVerifier:
    member.digests.voters = lambda: others
    return SnapshotVerifier(
        detector=member.digests, engine=member.replica.engine, clock=member.clock
    )


def apply_entries(index: int, at_ms: int, *members: GossipingReplica) -> None:
    for member in members:
        member.replica.engine.apply(index, entry_of(node(f"n{index}"), at_ms=at_ms))


def gossip_to(sender: GossipingReplica, name: str, *receivers: GossipingReplica) -> None:
    for receiver in receivers:
        receiver.gossip.receive(name, sender.gossip.build_message())


def request_checkpoint(verifier: SnapshotVerifier, *members: GossipingReplica) -> None:
    """Poll before and after entry 1, from whose time the checkpoint is chosen."""
    assert not verifier.can_send(1)
    apply_entries(1, 1_000_000, *members)
    assert not verifier.can_send(1)


def test_single_voter_needs_no_confirmation(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        replica = await make(1)
        assert verifier_of(replica).can_send(7)

    run_scenario(scenario)


def test_snapshot_is_verified_by_a_later_matching_checkpoint(run_scenario: RunScenario):
    """The leader requests a checkpoint time, and all replicas digest the first entry after it."""

    async def scenario(make: Make) -> None:
        leader, other = await make(3), await make(3)
        verifier = verifier_of(leader, "n2", "n3")
        request_checkpoint(verifier, leader, other)
        requested_second = leader.digests.requested_second
        assert requested_second == 1000 + CHECKPOINT_LEAD_SECONDS
        assert not verifier.is_tick_due(1_000_000)
        gossip_to(leader, "n1", other)
        assert verifier.is_tick_due(requested_second * 1000), (
            "an idle cluster needs a tick for the checkpoint"
        )
        apply_entries(2, requested_second * 1000, leader, other)
        assert not verifier.is_tick_due(requested_second * 1000)
        assert {(2, CHAIN), (2, CONTENT)} <= {each[:2] for each in other.digests.recent_digests()}
        assert not verifier.can_send(1), "no peer has reported yet"
        gossip_to(other, "n2", leader)
        assert verifier.can_send(1)
        assert verifier.can_send(2)
        assert not verifier.can_send(3)
        assert leader.digests.divergence is None

    run_scenario(scenario)


@pytest.mark.parametrize("idle_ms", [0, 900, 2500, 3_600_000])
@pytest.mark.parametrize("gossip_step", [0, 5, 9])
@pytest.mark.parametrize("tick_step", [0, 4, 9])
def test_idle_cluster_verifies_a_snapshot(run_scenario, idle_ms, gossip_step, tick_step):
    """The sender polls ten times a second. Gossip and the ticker each run once a second."""

    async def scenario(make: Make) -> None:
        leader, other = await make(3), await make(3)
        verifier = verifier_of(leader, "n2", "n3")
        apply_entries(1, 1_000_000, leader, other)
        step = 0
        while not verifier.can_send(1):
            now_ms = 1_000_000 + idle_ms + 100 * step
            if step % 10 == gossip_step:
                gossip_to(leader, "n1", other)
                gossip_to(other, "n2", leader)
            if step % 10 == tick_step and verifier.is_tick_due(now_ms):
                apply_entries(leader.replica.engine.index + 1, now_ms, leader, other)
            leader.clock.seconds += 0.1
            step += 1
        assert leader.digests.is_verified(1)
        assert not verifier.is_tick_due(now_ms + 60_000)

    run_scenario(scenario)


def test_ticks_stop_when_the_transfer_is_abandoned(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        leader = await make(3)
        verifier = verifier_of(leader, "n2", "n3")
        assert not verifier.can_send(1)
        assert verifier.is_tick_due(1_000_000)
        leader.clock.seconds += 60
        assert not verifier.is_tick_due(1_060_000)

    run_scenario(scenario)


def test_corrupted_leader_sends_no_snapshot_and_detects_its_divergence(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        leader, *others = [await make(3) for _ in range(3)]
        verifier = verifier_of(leader, "n2", "n3")
        request_checkpoint(verifier, leader, *others)
        leader.replica.engine.state.token ^= 1
        assert not verifier.can_send(1)
        gossip_to(leader, "n1", *others)
        apply_entries(2, 1_000_000 + CHECKPOINT_LEAD_SECONDS * 1000, leader, *others)
        for number, other in enumerate(others, 2):
            gossip_to(other, f"n{number}", leader)
            assert not verifier.can_send(1)
        assert [found.sort for found in leader.divergences] == ["content"]
        leader.wait(VERIFY_TIMEOUT_SECONDS + 1)
        assert not verifier.can_send(1)

    run_scenario(scenario)


def test_wait_for_silent_peers_times_out_unless_there_is_a_dispute(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        leader, other = await make(3), await make(3)
        verifier = verifier_of(leader, "n2", "n3")
        request_checkpoint(verifier, leader, other)
        seconds = 0.0
        while seconds <= VERIFY_TIMEOUT_SECONDS:
            assert not verifier.can_send(1)
            leader.clock.seconds += 1.0
            seconds += 1.0
        assert verifier.can_send(1)
        # One peer disagrees and the other is silent, so there is no majority.
        disputed = verifier_of(leader, "n2", "n3")
        leader.clock.seconds += 60.0
        assert not disputed.can_send(1)
        other.replica.engine.state.token ^= 1
        gossip_to(leader, "n1", other)
        apply_entries(2, 1_000_000 + CHECKPOINT_LEAD_SECONDS * 1000, leader, other)
        gossip_to(other, "n2", leader)
        assert leader.digests.is_disputed
        for _ in range(2 * int(VERIFY_TIMEOUT_SECONDS)):
            leader.clock.seconds += 1.0
            assert not disputed.can_send(1)

    run_scenario(scenario)


def test_later_transfer_waits_again(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        leader = await make(3)
        verifier = verifier_of(leader, "n2", "n3")
        apply_entries(1, 1_000_000, leader)
        assert not verifier.can_send(1)
        leader.clock.seconds += 2 * VERIFY_TIMEOUT_SECONDS
        assert not verifier.can_send(1), "a new transfer needs its own wait"

    run_scenario(scenario)


def test_learners_cannot_verify_a_snapshot(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        leader, learner = await make(4), await make(4)
        verifier = verifier_of(leader, "n2", "n3")
        request_checkpoint(verifier, leader, learner)
        gossip_to(leader, "n1", learner)
        apply_entries(2, 1_000_000 + CHECKPOINT_LEAD_SECONDS * 1000, leader, learner)
        gossip_to(learner, "n4", leader)
        assert not verifier.can_send(1)
        gossip_to(learner, "n3", leader)
        assert verifier.can_send(1)

    run_scenario(scenario)


def test_past_or_distant_checkpoint_request_is_ignored(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        replica = await make(3)
        apply_entries(1, 1_000_000, replica)
        for second in (-5, 0, 999, 1000, 10_000, 1 << 60):
            replica.digests.schedule_checkpoint(second)
        assert not replica.digests._scheduled_seconds

    run_scenario(scenario)

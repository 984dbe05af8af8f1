"""Divergence detection: comparing digests across replicas, and resolving mismatches."""

from typing import TYPE_CHECKING

import pytest

from raftalloc.service.peers import divergence
from raftalloc.service.peers.divergence import (
    CHAIN,
    CONTENT,
    DISPUTE_TIMEOUT_SECONDS,
    DigestVerdict,
    compare_digests,
)
from raftalloc.service.peers.gossip import GOSSIP_BYTES_MAX
from tests.service.peers.gossiping_replica import run_scenario
from tests.service.support.fakes import entry_of, node

if TYPE_CHECKING:
    from tests.service.peers.gossiping_replica import Make, RunScenario

__all__ = ["run_scenario"]

A, B, C = b"a" * 16, b"b" * 16, b"c" * 16


@pytest.mark.parametrize(
    ("own", "others", "needed", "judgement"),
    [
        (A, {}, 2, DigestVerdict.PENDING),
        (A, {"n2": A}, 2, DigestVerdict.AGREED),
        (A, {"n2": B}, 2, DigestVerdict.DISPUTED),
        (A, {"n2": B, "n3": B}, 2, DigestVerdict.DIFFERS),
        (A, {"n2": A, "n3": B}, 2, DigestVerdict.OTHERS_DIFFER),
        (A, {"n2": B, "n3": C}, 2, DigestVerdict.DISPUTED),
        (A, {"n2": A}, 3, DigestVerdict.PENDING),
        (A, {"n2": A, "n3": B, "n4": B}, 3, DigestVerdict.DISPUTED),
        (A, {"n2": A, "n3": B, "n4": B, "n5": B}, 3, DigestVerdict.DIFFERS),
    ],
)
def test_majority_decides_between_digests_at_one_index(own, others, needed, judgement):
    assert compare_digests(own, others, needed) is judgement


def test_replicas_with_equal_logs_agree_on_their_checkpoints(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        replica, other = await make(), await make()
        for index in range(1, 31):
            replica.apply(index)
        for index in range(1, 31):
            other.apply(index)
            # They may be at different indexes when they gossip.
            other.gossip.receive("n1", replica.gossip.build_message())
            replica.gossip.receive("n2", other.gossip.build_message())
        assert {kind for _, kind, _ in replica.digests.recent_digests()} == {CHAIN, CONTENT}
        assert replica.digests.recent_digests() == other.digests.recent_digests()
        assert replica.digests.agreed_index == other.digests.agreed_index >= 29
        assert replica.divergences == other.divergences == []

    run_scenario(scenario)


def test_minority_replica_detects_its_divergence_and_the_others_continue(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        cluster = [await make() for _ in range(3)]
        for index in range(1, 20):
            for number, member in enumerate(cluster):
                member.apply(index, agent="x" if number == 2 and index == 9 else "a")
        messages = [member.gossip.build_message() for member in cluster]
        for local, member in enumerate(cluster):
            for remote, data in enumerate(messages):
                if local != remote:
                    member.gossip.receive(f"n{remote}", data)
        assert [len(member.divergences) for member in cluster] == [0, 0, 1]
        divergence = cluster[2].divergences[0]
        assert divergence.by_majority
        assert divergence.index >= 9
        assert set(divergence.others) == {"n0", "n1"}
        assert (
            set(cluster[0].digests.diverged_peers)
            == set(cluster[1].digests.diverged_peers)
            == {"n2"}
        )

    run_scenario(scenario)


def test_content_digest_detects_a_bit_flip_that_affected_no_decision(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        cluster = [await make() for _ in range(3)]
        for index in range(1, 30):
            for member in cluster:
                member.apply(index)
            if index == 15:
                cluster[1].replica.engine.state.allocations.set(0, "granted_ms", 7)
        for name, peer in (("n0", cluster[0]), ("n2", cluster[2])):
            cluster[1].gossip.receive(name, peer.gossip.build_message())
        assert [found.sort for found in cluster[1].divergences] == ["content"]
        assert cluster[1].divergences[0].index == 20, "the next content checkpoint must detect it"

    run_scenario(scenario)


def test_two_differing_replicas_stop_if_no_third_reports(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        replica = await make()
        for index in range(1, 10):
            replica.apply(index)
        index, kind, _ = replica.digests.recent_digests()[-1]
        replica.digests.receive("n2", index, kind, B)
        replica.wait(DISPUTE_TIMEOUT_SECONDS - 1)
        assert replica.divergences == []
        replica.wait(2)
        assert len(replica.divergences) == 1
        assert not replica.divergences[0].by_majority
        assert "no majority" in str(replica.divergences[0])

    run_scenario(scenario)


def test_timely_third_report_resolves_a_dispute(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        replica = await make()
        for index in range(1, 10):
            replica.apply(index)
        index, kind, own = replica.digests.recent_digests()[-1]
        replica.digests.receive("n2", index, kind, B)
        replica.wait(1)
        replica.digests.receive("n3", index, kind, own)
        replica.wait(DISPUTE_TIMEOUT_SECONDS * 2)
        assert replica.divergences == []
        assert replica.digests.diverged_peers == {"n2": (index, kind)}

    run_scenario(scenario)


def test_known_diverged_peer_starts_no_new_dispute(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        replica = await make()
        for index in range(1, 30):
            replica.apply(index)
        chain = next(each for each in replica.digests.recent_digests() if each[1] == CHAIN)
        content = next(each for each in replica.digests.recent_digests() if each[1] == CONTENT)
        replica.digests.receive("n2", content[0], CONTENT, B)
        replica.digests.receive("n2", chain[0], CHAIN, B)
        replica.digests.receive("n3", *chain)
        assert set(replica.digests.diverged_peers) == {"n2"}
        replica.wait(DISPUTE_TIMEOUT_SECONDS * 2)
        assert replica.divergences == []

    run_scenario(scenario)


def test_minority_among_three_reporting_replicas_of_five_stops(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        diverged, healthy = await make(size=5), await make(size=5)
        for member in (diverged, healthy):
            for index in range(1, 10):
                member.apply(index)
        index, kind, own = diverged.digests.recent_digests()[-1]
        for name in ("n2", "n3"):
            diverged.digests.receive(name, index, kind, B)
        healthy.digests.receive("n2", index, kind, own)
        healthy.digests.receive("n3", index, kind, C)
        diverged.wait(DISPUTE_TIMEOUT_SECONDS + 1)
        healthy.wait(DISPUTE_TIMEOUT_SECONDS + 1)
        assert len(diverged.divergences) == 1
        assert healthy.divergences == []

    run_scenario(scenario)


def test_rebuilt_replica_is_accepted_again(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        replica = await make()
        for index in range(1, 10):
            replica.apply(index)
        index, kind, own = replica.digests.recent_digests()[-1]
        replica.digests.receive("n2", index, kind, own)
        replica.digests.receive("n3", index, kind, B)
        assert set(replica.digests.diverged_peers) == {"n3"}
        for later in range(10, 20):
            replica.apply(later)
        index, kind, own = next(
            each for each in replica.digests.recent_digests()[::-1] if each[1] == kind
        )
        replica.digests.receive("n2", index, kind, own)
        replica.digests.receive("n3", index, kind, own)
        assert replica.digests.diverged_peers == {}

    run_scenario(scenario)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        b"\x93\x01\x02\x03",
        bytes(GOSSIP_BYTES_MAX + 1),
        b"\x83\xa1v\xa11\xa1r\x01\xa1d\x91\x93\x01\x09\xc4\x01a",
        b"\x83\xa1v\xa11\xa1r\xc0\xa1d\x90",
    ],
)
def test_malformed_gossip_is_dropped(run_scenario: RunScenario, data: bytes):
    async def scenario(make: Make) -> None:
        replica = await make()
        for index in range(1, 10):
            replica.apply(index)
        replica.gossip.receive("n2", data)
        assert replica.divergences == []
        assert replica.digests.agreed_index == 0

    run_scenario(scenario)


@pytest.mark.slow
def test_stored_peer_reports_are_bounded(run_scenario: RunScenario):
    async def scenario(make: Make) -> None:
        replica = await make()
        for index in range(1, 5_000):
            replica.digests.receive("n2", 10_000 + index, CHAIN, A)
        assert len(replica.digests._peer_digests) <= 256

    run_scenario(scenario)


@pytest.mark.slow
def test_frequent_checkpoints_are_compared_despite_staggered_gossip(run_scenario: RunScenario):
    """A majority needs two peers' digests for one index, so their reports must overlap."""

    async def scenario(make: Make) -> None:
        cluster = [await make() for _ in range(3)]
        for index in range(1, 160):
            for number, member in enumerate(cluster):
                if index < 5:
                    member.apply(index)
                else:
                    entry = entry_of(node(f"n{index}"), at_ms=3_000 + index)
                    member.replica.engine.apply(index, entry)
                if number == 2 and index == 35:
                    leases = member.replica.engine.state.allocations
                    row = min(leases.rows.values())
                    leases.set(row, "priority", leases.get(row, "priority") ^ 1)
            # Each replica gossips every eight checkpoints, at different offsets.
            sender, rest = divmod(index % 80, 27)
            if not rest and sender < 3:
                for local, member in enumerate(cluster):
                    if local != sender:
                        member.gossip.receive(f"n{sender}", cluster[sender].gossip.build_message())
        assert [bool(member.divergences) for member in cluster] == [False, False, True]
        assert cluster[2].divergences[0].by_majority
        assert cluster[2].divergences[0].sort == "content"

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_corrupt", [False, True])
def test_a_content_checkpoint_is_compared_long_after_it_was_taken(
    run_scenario, monkeypatch, is_corrupt
):
    """Content digests are rare, so gossip repeats them after many newer chain checkpoints."""
    monkeypatch.setattr(divergence, "PEER_CHECKPOINTS_MAX", 8)

    async def scenario(make: Make) -> None:
        cluster = [await make(content_entries=100) for _ in range(3)]
        for index in range(1, 150):
            for member in cluster:
                member.apply(index)
            if is_corrupt and index == 99:
                cluster[2].replica.engine.state.allocations.set(0, "granted_ms", 7)
            cluster[0].gossip.receive("n1", cluster[1].gossip.build_message())
            cluster[2].gossip.receive("n1", cluster[1].gossip.build_message())
        cluster[0].gossip.receive("n2", cluster[2].gossip.build_message())
        cluster[2].gossip.receive("n0", cluster[0].gossip.build_message())
        assert not cluster[0].divergences
        assert cluster[0].digests.diverged_peers == ({"n2": (100, CONTENT)} if is_corrupt else {})
        assert [found.index for found in cluster[2].divergences] == [100] * is_corrupt

    run_scenario(scenario)


def test_matched_reports_are_dropped_with_their_local_checkpoints(run_scenario, monkeypatch):
    monkeypatch.setattr(divergence, "PEER_CHECKPOINTS_MAX", 8)
    monkeypatch.setattr(divergence, "LOCAL_CHECKPOINTS_MAX", 32)

    async def scenario(make: Make) -> None:
        replica = await make(content_entries=100)
        for index in range(1, 250):
            replica.apply(index)
            replica.gossip.receive("n2", replica.gossip.build_message())
        assert len(replica.digests._peer_digests) == 32
        assert replica.digests.agreed_index > 245

    run_scenario(scenario)

"""Adding, removing and replacing members preserves acknowledged entries."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.errors import (
    DataDirectoryError,
    InvalidRequest,
    NotLeader,
    OutcomeUnknown,
    Rejected,
)
from raftalloc.raft import membership
from raftalloc.raft.node.interfaces import NodeHooks
from raftalloc.raft.protocol.conf_change import ConfChanger
from raftalloc.runtime.ports import RaftMember
from tests.raft.support.simulated import SimulatedCluster
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from raftalloc.raft.syncobj import Replica
    from tests.conftest import Run

MEMBERS = tuple(
    RaftMember(name, f"127.0.0.1:{number}", "", "", is_voter=True, incarnation=name.encode() * 16)
    for number, name in enumerate("abc", 1)
)


def new_member(name: str, raft: str = "") -> RaftMember:
    return RaftMember(name, raft, "", "", is_voter=False, incarnation=b"")


def voters(replica: Replica) -> list[str]:
    return sorted(membership.voter_ids(replica.members))


async def retry_change(change: Callable[[], Awaitable[int]]) -> None:
    """Retry while another change, such as an automatic promotion, is in progress."""
    while True:
        try:
            await change()
        except Rejected as error:
            if error.code != membership.CHANGE_UNDER_WAY:
                raise
            await asyncio.sleep(0.01)
        else:
            return


def test_added_replica_is_a_learner_until_it_catches_up(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        for number in range(50):
            await leader.propose(b"%d" % number)
        cluster.configure_replica("d")
        await cluster.start("d")
        await leader.add_member(new_member("d"))
        assert membership.find_member(leader.members, "d") is not None
        assert voters(leader) == ["a", "b", "c"], "it has not caught up yet"
        await until(lambda: voters(leader) == ["a", "b", "c", "d"])
        await leader.propose(b"with four")
        assert len(await cluster.converge()) == 51
        assert leader.peer_ids == tuple(name for name in "abcd" if name != leader.replica_id)
        assert await leader.transfer_leadership("d") == "d"
        await (await cluster.leader()).propose(b"led by the new one")
        await cluster.converge()
        await cluster.stop()
        await cluster.start()
        await cluster.leader()
        assert all(voters(each) == ["a", "b", "c", "d"] for each in cluster.replicas.values())
        assert (await cluster.converge())[-1][1] == b"led by the new one"
        await cluster.stop()
        assert cluster.fatal == []

    run_virtual(scenario())


def test_uncommitted_change_is_not_reported_as_committed(tmp_path: Path, run_virtual: Run):
    """A change takes effect when appended, but can be undone until it commits."""

    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"x")
        cluster.network.isolate(leader.replica_id)
        adding = asyncio.ensure_future(leader.add_member(new_member("d")))
        await until(lambda: membership.find_member(leader.members, "d") is not None)
        assert membership.find_member(leader.committed_members, "d") is None
        with pytest.raises(OutcomeUnknown):
            await adding
        cluster.network.heal()
        await (await cluster.leader()).add_member(new_member("e"))
        await until(lambda: membership.find_member(leader.committed_members, "e") is not None)
        assert [member.replica_id for member in leader.committed_members] == ["a", "b", "c", "e"]
        await cluster.stop()

    run_virtual(scenario())


def test_removed_leader_steps_down_without_disruption(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 4)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"before")
        await leader.remove_member(leader.replica_id)
        await until(lambda: not leader.is_leader)
        rest = cluster.others(leader)
        new = await cluster.leader(rest)
        term = new.term
        await new.propose(b"after")
        assert voters(new) == rest
        await asyncio.sleep(1.5)
        assert (await cluster.leader(rest)).term == term, "a removed replica must not campaign"
        await cluster.converge(rest)
        await cluster.stop()

    run_virtual(scenario())


def test_replaced_leader_keeps_leading_and_regains_its_vote(tmp_path: Path, run_virtual: Run):
    """Without the vote, a cluster of three would tolerate no failure."""

    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"before")
        term = leader.term
        await leader.replace_member(leader.replica_id)
        await until(lambda: membership.voter_ids(leader.committed_members) == set(cluster.ids))
        member = membership.find_member(leader.members, leader.replica_id)
        assert member is not None
        assert member.incarnation, "the vote is bound to the data directory"
        assert leader.term == term
        await cluster.converge()
        await cluster.stop(cluster.others(leader)[0])
        await leader.propose(b"without another")
        await cluster.stop()
        await cluster.start()
        await (await cluster.leader()).propose(b"after")
        await cluster.stop()
        assert cluster.fatal == []

    run_virtual(scenario())


def test_removed_voter_may_campaign_until_removal_commits(tmp_path: Path, run_virtual: Run):
    """The other replica lacks the removal entry and cannot win (Raft dissertation, 4.2.2)."""

    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 2)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"before")
        (other,) = (name for name in cluster.ids if name != leader.replica_id)
        cluster.network.isolate(leader.replica_id)
        with pytest.raises(OutcomeUnknown):
            await leader.remove_member(leader.replica_id)
        cluster.network.heal()
        new = await cluster.leader((other,))
        await until(lambda: voters(new) == [other])
        await new.propose(b"after")
        await until(lambda: leader.is_removed)
        await cluster.stop()
        assert cluster.fatal == []

    run_virtual(scenario())


def test_online_offline_and_learner_replicas_learn_of_their_removal(
    tmp_path: Path, run_virtual: Run, monkeypatch: pytest.MonkeyPatch
):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 4)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"before")
        online, offline, _ = cluster.others(leader)
        await retry_change(lambda: leader.remove_member(online))
        await until(lambda: cluster.replicas[online].is_removed)
        assert not cluster.replicas[online].is_member
        await cluster.stop(offline)
        await retry_change(lambda: leader.remove_member(offline))
        await cluster.start(offline)
        await until(lambda: cluster.replicas[offline].is_removed)
        await retry_change(lambda: leader.add_member(new_member(offline)))
        await until(lambda: offline in voters(leader))
        assert cluster.replicas[offline].is_member
        assert not cluster.replicas[offline].is_removed
        monkeypatch.setattr(ConfChanger, "_has_caught_up", lambda _log, _node: False)
        learner = cluster.replicas[online]
        await retry_change(lambda: leader.add_member(new_member(online)))
        await until(lambda: learner.is_member and online not in voters(learner))
        await retry_change(lambda: leader.remove_member(online))
        await until(lambda: learner.is_removed)
        assert [name for name, each in cluster.replicas.items() if each.is_removed] == [online]
        await cluster.stop()

    run_virtual(scenario())


def test_wiped_replica_does_not_count_until_replaced(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"kept")
        await cluster.converge()
        lost, other = cluster.others(leader)
        await cluster.stop(lost)
        del cluster.disks[lost]
        await cluster.start(lost)
        await until(lambda: leader.mismatched_members == {lost})
        assert [cluster.replicas[name].is_member for name in (lost, other)] == [False, True]
        await cluster.stop(other)
        proposal = asyncio.create_task(leader.propose(b"on one disk only"))
        await asyncio.wait([proposal], timeout=1.5)
        assert not leader.is_leader, "a wiped replica does not count toward a quorum"
        await cluster.start(other)
        leader = await cluster.leader((leader.replica_id, other))
        await asyncio.wait([proposal], timeout=1.0)
        proposal.cancel()
        await leader.replace_member(lost)
        await until(lambda: voters(leader) == ["a", "b", "c"])
        await leader.propose(b"whole again")
        log = await cluster.converge()
        assert log[0][1] == b"kept"
        assert cluster.replicas[lost].is_member
        assert leader.mismatched_members == frozenset()
        member = membership.find_member(leader.members, lost)
        assert member is not None
        assert member.incarnation
        await cluster.stop()

    run_virtual(scenario())


def test_bootstrap_waits_for_all_initial_members(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start("a", "b")
        await asyncio.sleep(1.5)
        assert not any(replica.is_leader for replica in cluster.replicas.values())
        await cluster.start("c")
        await cluster.leader()
        await cluster.stop("c")
        await (await cluster.leader()).propose(b"two of three go on")
        await cluster.stop()

    run_virtual(scenario())


def test_invalid_changes_are_rejected_with_a_remedy(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        follower = cluster.others(leader)[0]
        with pytest.raises(NotLeader):
            await cluster.replicas[follower].remove_member("a")
        for code, change in (
            (membership.UNKNOWN_REPLICA, leader.remove_member("x")),
            (membership.REPLICA_EXISTS, leader.add_member(new_member("a"))),
        ):
            with pytest.raises(Rejected) as raised:
                await change
            assert raised.value.code == code
            assert raised.value.remedy
        assert not leader._pending, "a leftover proposal would block leadership transfer"
        first = asyncio.create_task(leader.add_member(new_member("d")))
        await asyncio.sleep(0)
        with pytest.raises(Rejected) as raised:
            await leader.add_member(new_member("e"))
        assert raised.value.code == membership.CHANGE_UNDER_WAY
        await first
        await cluster.stop(follower)
        await asyncio.sleep(0.8)
        third = next(n for n in cluster.ids if n not in (follower, leader.replica_id))
        with pytest.raises(Rejected) as raised:
            await leader.remove_member(third)
        assert raised.value.code == membership.QUORUM_AT_RISK
        assert raised.value.numbers == {"voters": 2, "answering": 1}
        await cluster.stop()

    run_virtual(scenario())


def test_last_voter_cannot_be_removed(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 1)
        await cluster.start()
        with pytest.raises(Rejected) as raised:
            await cluster.replicas["a"].remove_member("a")
        assert raised.value.code == membership.LAST_VOTER
        cluster.configure_replica("b")
        await cluster.start("b")
        await cluster.replicas["a"].add_member(new_member("b"))
        await until(lambda: voters(cluster.replicas["a"]) == ["a", "b"])
        await retry_change(lambda: cluster.replicas["a"].remove_member("a"))
        new = await cluster.leader(("b",))
        await new.propose(b"alone again")
        assert voters(new) == ["b"]
        await cluster.stop()

    run_virtual(scenario())


def test_configuration_round_trips_and_tolerates_new_fields():
    assert membership.decode(membership.encode(MEMBERS)) == MEMBERS
    row = b"\xa1a\xab127.0.0.1:1\xa0\xa0\xc3\xc4\x10" + b"a" * 16
    assert membership.encode(MEMBERS[:1]) == b"\x92\x01\x91\x96" + row
    assert membership.decode(b"\x93\x01\x91\x97" + row + b"\x05\x06") == MEMBERS[:1]
    with pytest.raises(DataDirectoryError):
        membership.decode(b"\xc1")


def test_each_change_adds_or_removes_at_most_one_voter():
    extended = membership.add_learner(MEMBERS, new_member("d", "127.0.0.1:9"))
    assert membership.voter_ids(extended) == membership.voter_ids(MEMBERS)
    assert membership.voter_ids(membership.promote_learner(extended, "d", b"x")) == set("abcd")
    assert membership.voter_ids(membership.remove_member(MEMBERS, "b")) == set("ac")
    replaced = membership.replace_member(MEMBERS, "b")
    assert membership.voter_ids(replaced) == set("ac")
    assert [member.replica_id for member in replaced] == ["a", "b", "c"]
    assert replaced[1].incarnation == b""
    with pytest.raises(InvalidRequest, match=r"127.0.0.1:2 is already used by b"):
        membership.add_learner(MEMBERS, new_member("d", "127.0.0.1:2"))
    seven = tuple(RaftMember(str(n), "", "", "", is_voter=True, incarnation=b"") for n in range(7))
    with pytest.raises(Rejected) as raised:
        membership.add_learner(seven, new_member("d"))
    assert raised.value.code == membership.TOO_MANY_REPLICAS


def test_learners_count_towards_the_voter_limit():
    members = MEMBERS
    for name in "defg":
        members = membership.add_learner(members, new_member(name, ""))
    with pytest.raises(Rejected) as raised:
        membership.add_learner(members, new_member("h", ""))
    assert raised.value.code == membership.TOO_MANY_REPLICAS


def test_membership_change_is_reported_once_by_the_leader(tmp_path: Path, run_virtual: Run):
    reports = []

    def listen(replica: Replica) -> None:
        def report(before, after) -> None:
            counts = len(membership.voter_ids(before)), len(membership.voter_ids(after))
            reports.append((replica.replica_id, *counts))

        replica.hooks = NodeHooks(on_membership_change=report)

    async def scenario() -> str:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        for replica in cluster.replicas.values():
            listen(replica)
        await leader.replace_member(cluster.others(leader)[0])
        await until(lambda: len(reports) == 2)
        # A restart replays both changes.
        await cluster.stop()
        await cluster.start()
        for replica in cluster.replicas.values():
            listen(replica)
        await (await cluster.leader()).propose(b"after the restart")
        await cluster.converge()
        await cluster.stop()
        return leader.replica_id

    leader_id = run_virtual(scenario())
    assert reports == [(leader_id, 3, 2), (leader_id, 2, 3)]


def test_replica_that_waits_to_be_added_is_not_removed(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"before")
        cluster.configure_replica("d")
        cluster.configure_replica("e")
        await cluster.start("d", "e")
        await asyncio.sleep(1)
        await leader.add_member(new_member("d"))
        await until(lambda: "d" in voters(leader))
        await asyncio.sleep(1)
        assert not cluster.replicas["e"].is_removed
        await cluster.stop()

    run_virtual(scenario())

"""Over TCP, peers outside the known configuration may send only the messages that Raft needs."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.raft import membership
from raftalloc.raft.transport.accept_limits import ELECTION_TYPES, NON_MEMBERS_MAX, NonMemberPeers
from raftalloc.runtime.ports import RaftMember
from raftalloc.runtime.system import SystemClock
from tests.raft.support.endpoints import Endpoint, connected_peers, node
from tests.raft.support.replicas import RaftCluster
from tools.support.certificates import Authority
from tools.support.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Ports, Run

pytestmark = pytest.mark.slow


def test_returning_member_follows_a_leader_it_does_not_know(
    tmp_path: Path, run: Run, free_ports: Ports
):
    """While c is down, d joins and b leaves. Then a fails, so c must elect d without knowing it."""

    async def scenario() -> None:
        ports = free_ports(4)
        cluster = RaftCluster(tmp_path, 3, ports=ports[:3])
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"kept")
        await cluster.converge()
        if leader.replica_id != "a":
            await leader.transfer_leadership("a")
        leader = await cluster.leader()
        await cluster.stop("c")
        cluster.configure_replica("d", ports[3])
        await cluster.start("d")
        member = RaftMember("d", f"127.0.0.1:{ports[3]}", "", "", is_voter=False, incarnation=b"")
        await leader.add_member(member)
        await until(lambda: membership.voter_ids(leader.members) == set("abcd"))
        await leader.propose(b"with four")
        await leader.remove_member("b")
        await leader.propose(b"of a and d")
        await cluster.stop("b")
        await cluster.converge(["a", "d"])
        await cluster.stop("a")
        cluster.peers = {name: at for name, at in cluster.peers.items() if name != "d"}
        await cluster.start("c")
        cluster.peers = {**cluster.peers, "d": ("127.0.0.1", ports[3])}
        assert {member.replica_id for member in cluster.replicas["c"].members} == set("abc")
        new = await cluster.leader(("c", "d"))
        assert new.replica_id == "d", "c lacks committed entries"
        await new.propose(b"of d and c")
        log = await cluster.converge(["c", "d"])
        assert [entry for _, entry in log] == [b"kept", b"with four", b"of a and d", b"of d and c"]
        assert {member.replica_id for member in cluster.replicas["c"].members} == set("acd")
        await cluster.stop()
        assert cluster.fatal == []

    run(scenario(), timeout=60)


def test_non_member_messages_are_filtered_until_it_joins(
    tmp_path: Path, run: Run, free_ports: Ports
):
    authority = Authority(tmp_path, "g")

    async def scenario() -> None:
        ports = dict(zip("ab", free_ports(2), strict=True))
        a, b = Endpoint(authority, "a", ports, "b"), Endpoint(authority, "b", ports, "")
        b.transport.make_non_member = lambda replica_id: node(replica_id, 0)
        a.open()
        b.open()
        await until(
            lambda: (
                connected_peers(a.transport) == ("b",) and connected_peers(b.transport) == ("a",)
            )
        )
        assert b.connection_events == [], "Raft is not notified of a non-member's connection"
        pre_vote = {"type": "pre_vote", "term": 1, "last_log_index": 1, "last_log_term": 1}
        for message in (
            {"type": "response_vote", "term": 2},
            {"type": "gossip", "term": 3, "gossip": b""},
            {"type": "blocks_wanted", "after": 0, "until": 9, "offset": 0},
            pre_vote,
        ):
            a.transport.send(node("b", 0), message)
        await until(lambda: b.received)
        assert b.received == [("a", 1)]
        assert b.transport.send(node("a", 0), {"type": "response_vote", "term": 5}), (
            "responses are allowed"
        )
        await until(lambda: a.received == [("b", 5)])
        for _ in range(500):
            a.transport.send(node("b", 0), pre_vote)
        await asyncio.sleep(0.3)
        assert len(b.received) < 150, "election messages are rate-limited"
        b.transport.addNode(node("a", ports["a"]))
        assert b.connection_events == ["+a"]
        a.transport.send(node("b", 0), {"type": "response_vote", "term": 6})
        await until(lambda: b.received[-1] == ("a", 6))
        b.transport.dropNode(node("a", 0))
        assert b.connection_events == ["+a", "-a"]
        a.transport.destroy()
        b.transport.destroy()

    run(scenario())


def test_number_of_non_members_is_limited():
    non_members = NonMemberPeers(SystemClock(), lambda replica_id: replica_id)
    for number in range(NON_MEMBERS_MAX):
        assert non_members.can_connect(f"g{number}")
        non_members.add(f"g{number}")
    assert not non_members.can_connect("one more")
    assert non_members.can_connect("g0"), "a connected peer may reconnect"
    non_members.remove("g0")
    assert non_members.can_connect("one more")
    assert non_members.admit_message("g0", "append_entries") is None
    assert non_members.admit_message("g1", "append_entries") == "g1"
    assert all(non_members.admit_message("g1", kind) == "g1" for kind in ELECTION_TYPES)

"""Scripted schedules for membership changes and cluster bootstrap."""

from dataclasses import replace

from raftalloc.errors import Rejected
from raftalloc.raft import membership
from raftalloc.raft.membership import Peer
from raftalloc.raft.protocol.adapter import CANDIDATE, FOLLOWER, LEADER
from tools.simulation.schedules.replica import (
    A,
    B,
    C,
    D,
    E,
    ScriptedReplica,
    advance,
    append_entries,
    build_members,
)

OLD, NEW = b"o" * 16, b"n" * 16


def change_waits_for_previous_change() -> None:
    """S9: concurrent changes can produce disjoint majorities."""
    leader = ScriptedReplica.leader([0, 1])
    changer, members = leader.core.conf_changer, leader.configurations.members
    first = membership.add_learner(members, build_members("d")[0])
    second = membership.add_learner(first, build_members("e")[0])
    index = changer.propose(first)
    try:
        changer.propose(second)
    except Rejected:
        was_rejected = True
    else:
        was_rejected = False
    assert was_rejected, "the previous change is not committed"
    leader.raft.commit_index = index
    assert changer.propose(second) == index + 1


def learner_vote_is_ignored() -> None:
    """Raft dissertation 4.2.1."""
    candidate = ScriptedReplica.candidate([0], others=(B, C, D), term=2, learners=("d",))
    candidate.handle(D, {"type": "response_vote", "term": 2})
    assert candidate.raft.role == CANDIDATE
    candidate.handle(C, {"type": "response_vote", "term": 2})
    assert candidate.raft.role == LEADER


def learner_does_not_count_toward_commit() -> None:
    """Raft dissertation 4.2.1: both voters must have it."""
    leader = ScriptedReplica.leader([0, 1, 1], others=(B, C), learners=("c",))
    leader.receive_response(C, 1, 4, success=True)
    leader.tick()
    assert leader.raft.commit_index == 1
    leader.receive_response(B, 1, 4, success=True)
    leader.tick()
    assert leader.raft.commit_index == 3


def leadership_transfers_only_to_caught_up_voter() -> None:
    """A learner cannot campaign, and a lagging voter would lose."""
    leader = ScriptedReplica.leader([0, 1, 1], others=(B, C), learners=("c",))
    leader.receive_response(C, 1, 4, success=True)
    leader.receive_response(B, 1, 3, success=True)
    leader.connect()
    assert not any(leader.core.successors.request_campaign(name) for name in ("", "b", "c", "z"))
    leader.receive_response(B, 1, 4, success=True)
    assert leader.core.successors.request_campaign("")
    assert [(node, message["type"]) for node, message in leader.sent] == [(B, "timeout_now")]


def replaced_leader_regains_vote_after_commit() -> None:
    """Its log is complete, but an earlier promotion would overlap with the replacement."""
    leader = ScriptedReplica.leader([0, 1])
    leader.raft.commit_index = 2
    index = leader.core.conf_changer.propose(
        membership.replace_member(leader.configurations.members, "a")
    )
    leader.receive_response(B, 1, index + 1, success=True)
    leader.tick()
    assert leader.raft.commit_index == 2, "both voters must have the entry"
    leader.core.conf_changer.reconcile()
    assert A not in leader.configurations.voter_ids
    leader.receive_response(C, 1, index + 1, success=True)
    leader.tick()
    leader.core.conf_changer.reconcile()
    assert A in leader.configurations.voter_ids
    assert leader.raft.role == LEADER


def removed_voter_may_campaign_until_commit() -> None:
    """Raft dissertation 4.2.2: B lacks the entry and cannot win. A does not count its own vote."""
    leader = ScriptedReplica.leader([0, 1], others=(B,))
    leader.raft.commit_index = 2
    index = leader.core.conf_changer.propose(build_members("b"))
    leader.raft.step_down()
    leader.campaign()
    assert leader.raft.role == CANDIDATE
    leader.handle(B, {"type": "response_vote", "term": 2})
    assert leader.raft.role == LEADER
    leader.raft.commit_index = index
    assert not leader.configurations.may_campaign()


def removed_voter_does_not_count_itself() -> None:
    """The library always does: here it would take one of the two remaining voters for a majority."""
    leader = ScriptedReplica.leader([0, 1])
    leader.raft.commit_index = 2
    leader.core.conf_changer.propose(build_members("b", "c"))
    leader.receive_response(B, 1, 4, success=True)
    leader.tick()
    assert leader.raft.commit_index == 2
    advance(0.7)
    leader.receive_response(B, 1, 4, success=True)
    leader.tick()
    assert leader.raft.role == FOLLOWER, "C is silent"
    leader.campaign()
    leader.handle(B, {"type": "response_vote", "term": 2})
    assert leader.raft.role == CANDIDATE
    leader.handle(C, {"type": "response_vote", "term": 2})
    assert leader.raft.role == LEADER


def new_configuration_ends_campaign() -> None:
    """A snapshot can bring one at any time, and the library keeps only a count of the votes."""
    candidate = ScriptedReplica.candidate([0], term=1, others=(B, C, D, E))
    candidate.handle(B, {"type": "response_vote", "term": 1})
    candidate.configurations.restore(1, membership.encode(build_members("a", "c", "d", "e")))
    candidate.handle(C, {"type": "response_vote", "term": 1})
    assert candidate.raft.role != LEADER


def configuration_takes_effect_on_append() -> None:
    """Raft 6: otherwise the old and new configurations could commit independently."""
    leader = ScriptedReplica.leader([0, 1], others=(B, C, D), learners=("d",))
    leader.core.conf_changer.propose(build_members("a", "b", "c", "d"))
    leader.receive_response(B, 1, 4, success=True)
    leader.tick()
    assert leader.raft.commit_index == 1, "two of four is no majority"
    follower = ScriptedReplica([0, 1], others=(B, C, D), term=1, learners=("d",))
    follower.handle(B, append_entries(1, 2, 1, [leader.journal[-1]], commit=1))
    assert len(follower.configurations.voter_ids) == 4
    follower.receive_append(C, 2, 2, [2], commit=1)
    assert len(follower.configurations.voter_ids) == 3, (
        "truncating the entry reverts the configuration"
    )


def wiped_replica_vote_is_ignored() -> None:
    """A replica that lost its disk has forgotten its votes and acknowledgements."""
    members = tuple(replace(member, incarnation=OLD) for member in build_members("a", "b", "c"))
    candidate = ScriptedReplica.candidate([0, 1], term=2, members=members, incarnation=OLD)
    candidate.handle(B, {"type": "response_vote", "term": 2, "inc": NEW})
    assert candidate.raft.role == CANDIDATE
    candidate.handle(B, {"type": "response_vote", "term": 2, "inc": OLD})
    assert candidate.raft.role == LEADER


def wiped_replica_acknowledgements_are_ignored_until_replaced() -> None:
    """Progress then restarts from zero, because the acknowledged entries were lost."""
    members = tuple(replace(member, incarnation=OLD) for member in build_members("a", "b", "c"))
    leader = ScriptedReplica.leader([0, 1, 1], members=members, incarnation=OLD)
    leader.receive_response(B, 1, 4, success=True, inc=OLD)
    leader.receive_response(B, 1, 2, success=True, inc=NEW)
    assert leader.raft.match_index[B] == 3, "the member is still the old incarnation"
    leader.raft.commit_index = 3
    leader.core.conf_changer.propose(membership.replace_member(leader.configurations.members, "b"))
    assert leader.raft.match_index[B] == 0
    assert B not in leader.configurations.voter_ids
    leader.receive_response(B, 1, 3, success=True, inc=NEW)
    assert leader.raft.match_index[B] == 2
    leader.receive_response(B, 1, 2, success=True, inc=b"x" * 16)
    assert leader.raft.match_index[B] == 1, "the learner lost its disk again"


def replica_does_not_vote_before_bootstrap() -> None:
    """It could be a former member that lost its disk."""
    fresh = ScriptedReplica([0], term=0, members=())
    for kind in ("pre_vote", "request_vote"):
        fresh.handle(B, {"type": kind, "term": 1, "last_log_index": 9, "last_log_term": 1})
    assert [message.get("granted") for _, message in fresh.sent] == [False]
    advance(9)
    fresh.tick()
    assert fresh.raft.role not in (CANDIDATE, LEADER)


def non_member_cannot_depose_active_leader() -> None:
    """Raft dissertation 4.2.3: a removed replica may not know that it was removed."""
    follower = ScriptedReplica([0, 1], others=(B, C), term=1)
    follower.receive_append(B, 1, 2, [], commit=1)
    follower.sent.clear()
    request = {"type": "request_vote", "term": 9, "last_log_index": 9, "last_log_term": 1}
    follower.handle(D, request)
    follower.receive_append(D, 9, 2, [], commit=1)
    assert follower.raft.term == 1
    assert follower.raft.leader == B
    assert not follower.sent
    leader = ScriptedReplica.leader([0, 1], others=(B, C))
    leader.receive_response(B, 1, 3, success=True)
    leader.handle(D, request)
    assert leader.raft.role == LEADER


def unknown_member_can_be_elected_and_followed() -> None:
    """The entry that adds the new member may be available only from that member."""
    follower = ScriptedReplica([0, 1], others=(B, C), term=1)
    follower.receive_append(B, 1, 2, [], commit=1)
    follower.sent.clear()
    advance(0.31)
    request = {"term": 2, "last_log_index": 3, "last_log_term": 1}
    follower.handle(D, {"type": "pre_vote", **request})
    follower.handle(D, {"type": "request_vote", **request})
    assert [(to, message["type"], message.get("granted")) for to, message in follower.sent] == [
        (D, "pre_vote_answer", True),
        (D, "response_vote", None),
    ]
    for _ in range(2):
        follower.receive_append(D, 2, 2, [], commit=1)
        assert follower.raft.leader == D, "D is now the active leader"


def _exchange_greetings(replicas: dict[Peer, ScriptedReplica], *, rounds: int = 6) -> None:
    """Deliver several rounds of bootstrap greetings between the replicas."""
    for _ in range(rounds):
        advance(1.0)
        for replica in replicas.values():
            replica.core.bootstrap.send_greetings()
            replica.sync()
        for peer, replica in replicas.items():
            while replica.sent:
                to, message = replica.sent.popleft()
                if to in replicas:
                    replicas[to].handle(peer, message)


def _empty_replicas(*peers: Peer, incarnation: bytes = b"") -> dict[Peer, ScriptedReplica]:
    """Return replicas with empty disks, configured for a cluster of A, B and C."""
    return {
        peer: ScriptedReplica(
            [0],
            others=tuple(other for other in (A, B, C) if other != peer),
            members=(),
            me=peer,
            incarnation=incarnation or peer.id.encode() * 16,
        )
        for peer in peers
    }


def _partly_bootstrapped() -> dict[Peer, ScriptedReplica]:
    """Return a cluster where A and B have bootstrapped, and C went down after its promise."""
    replicas = _empty_replicas(A, B, C)
    for replica in replicas.values():
        replica.tick()
    for peer, replica in replicas.items():
        for to, message in list(replica.sent):
            if message["asks"]:
                replicas[to].handle(peer, message)
    last_greeting = replicas[C].core.bootstrap._build_greeting(wants_reply=False)
    for peer in (A, B):
        replicas[peer].handle(C, last_greeting)
    _exchange_greetings({A: replicas[A], B: replicas[B]})
    assert _incarnations(replicas[A])
    assert replicas[C].journal.promise
    assert not _incarnations(replicas[C])
    return replicas


def _incarnations(replica: ScriptedReplica) -> dict[str, bytes]:
    """Return the incarnation of each member in the replica's configuration."""
    return {member.replica_id: member.incarnation for member in replica.configurations.members}


def bootstrap_requires_every_replica() -> None:
    """Two of three are not enough, because one may be a former member that lost its disk."""
    replicas = _empty_replicas(A, B)
    _exchange_greetings(replicas)
    assert not replicas[A].configurations.members
    replicas |= _empty_replicas(C)
    _exchange_greetings(replicas)
    expected = {"a": b"a" * 16, "b": b"b" * 16, "c": b"c" * 16}
    assert [_incarnations(replica) for replica in replicas.values()] == [expected] * 3
    assert replicas[A].configurations.may_campaign()


def wiped_replica_does_not_bootstrap_again() -> None:
    """The others have bootstrapped, or have promised to."""
    replicas = _empty_replicas(A, B, C)
    _exchange_greetings(replicas)
    wiped = _empty_replicas(B, incarnation=NEW)
    _exchange_greetings(replicas | wiped)
    assert not wiped[B].configurations.members
    assert not wiped[B].configurations.may_campaign()
    assert _incarnations(replicas[A])["b"] == b"b" * 16


def disk_loss_during_bootstrap_creates_no_cluster() -> None:
    """Each replica promises once, and all promises must name the same incarnations."""
    replicas = _empty_replicas(A, B, C)
    for replica in replicas.values():
        replica.tick()
    a = replicas[A]
    for peer in (B, C):
        hello = next(message for to, message in replicas[peer].sent if to == A)
        a.handle(peer, hello)
    assert a.journal.promise
    replicas |= _empty_replicas(B, incarnation=NEW)
    _exchange_greetings(replicas)
    assert not any(replica.configurations.members for replica in replicas.values()), (
        "the bootstrap must start over"
    )


def absent_replica_completes_bootstrap() -> None:
    """Another replica has collected all the promises."""
    replicas = _partly_bootstrapped()
    _exchange_greetings(replicas)
    assert _incarnations(replicas[C]) == _incarnations(replicas[A])


def absent_replica_completes_bootstrap_from_compacted_log() -> None:
    """B has lost its disk meanwhile, so no leader can be elected without C."""
    replicas = _partly_bootstrapped()
    a, late = replicas[A], replicas[C]
    a.journal.rebase(9, 1, a.journal.base_members)
    wiped = _empty_replicas(B, incarnation=NEW)
    _exchange_greetings({A: a, C: late, **wiped})
    assert _incarnations(late) == _incarnations(a)
    assert not wiped[B].configurations.members


def replica_installing_snapshot_skips_bootstrap() -> None:
    """The log already starts after the snapshot, whose configuration is not yet restored."""
    replicas = _partly_bootstrapped()
    replicas[C].journal.rebase(9, 1)
    _exchange_greetings(replicas)
    assert not replicas[C].configurations.members

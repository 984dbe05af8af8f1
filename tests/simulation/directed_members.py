"""Schedules about the members of the group; see directed.py."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftalloc.errors import Rejected
from raftalloc.raft import membership
from raftalloc.raft.protocol.quorum import CANDIDATE, LEADER
from tests.simulation.bench import A, B, Bench, C, D, Peer, seats_of

OLD, NEW = b"o" * 16, b"n" * 16


def the_next_change_waits_for_the_last() -> None:
    """S9: two changes at once may have majorities that do not meet."""
    leader = Bench([0, 1], term=1)
    leader.lead()
    leader._SyncObj__raftCommitIndex = 2
    leader.check_no_pending_change()
    index = leader.append_configuration(
        membership.add_learner(leader.members, seats_of("d")[0]), None
    )
    try:
        leader.check_no_pending_change()
    except Rejected:
        refused = True
    else:
        refused = False
    assert refused, "the change before is not committed"
    leader._SyncObj__raftCommitIndex = index
    leader.check_no_pending_change()


def a_learner_has_no_vote() -> None:
    """Raft dissertation 4.2.1."""
    candidate = Bench([0], others=(B, C, D), term=2, learners=("d",))
    candidate.stand()
    candidate.handle(D, {"type": "response_vote", "term": 2})
    assert candidate._SyncObj__raftState == CANDIDATE
    candidate.handle(C, {"type": "response_vote", "term": 2})
    assert candidate._SyncObj__raftState == LEADER


def what_a_learner_has_commits_nothing() -> None:
    """Raft dissertation 4.2.1: both voters must have it."""
    leader = Bench([0, 1, 1], others=(B, C), term=1, learners=("c",))
    leader.lead()
    leader.answer(C, 1, 4, success=True)
    leader._advance_commit()
    assert leader._SyncObj__raftCommitIndex == 1
    leader.answer(B, 1, 4, success=True)
    leader._advance_commit()
    assert leader._SyncObj__raftCommitIndex == 3


def the_lead_goes_to_a_voter_that_has_all() -> None:
    """A learner would stand for nothing, and who lacks an entry would lose."""
    leader = Bench([0, 1, 1], others=(B, C), term=1, learners=("c",))
    leader.lead()
    leader.answer(C, 1, 4, success=True)
    leader.answer(B, 1, 3, success=True)
    leader.sent.clear()
    assert not leader.send_timeout_now()
    leader.answer(B, 1, 4, success=True)
    leader.send_timeout_now()
    assert [(node, message["type"]) for node, message in leader.sent] == [(B, "timeout_now")]


def a_leader_that_is_replaced_counts_again_once_that_is_committed() -> None:
    """It has all of the log. Before, two changes would be under way."""
    leader = Bench([0, 1], term=1)
    leader.lead()
    leader._SyncObj__raftCommitIndex = 2
    index = leader.append_configuration(membership.replace_member(leader.members, "a"), None)
    leader.answer(B, 1, index + 1, success=True)
    leader._advance_commit()
    assert leader._SyncObj__raftCommitIndex == 2, "both that vote must have it"
    leader.reconcile_membership()
    assert not leader._is_self_voter()
    leader.answer(C, 1, index + 1, success=True)
    leader._advance_commit()
    leader.reconcile_membership()
    assert leader._is_self_voter()
    assert leader._SyncObj__raftState == LEADER


def who_loses_its_vote_may_stand_until_that_is_committed() -> None:
    """Raft dissertation 4.2.2: B lacks the entry, and wins nothing. But A does not count itself."""
    leader = Bench([0, 1], others=(B,), term=1)
    leader._SyncObj__raftCommitIndex = 2
    index = leader.append_configuration(membership.remove_member(leader.members, "a"), None)
    assert leader._can_campaign()
    leader._campaign()
    assert leader._SyncObj__raftState == CANDIDATE
    leader.handle(B, {"type": "response_vote", "term": 2})
    assert leader._SyncObj__raftState == LEADER
    leader._SyncObj__raftCommitIndex = index
    assert not leader._can_campaign()


def a_configuration_counts_when_it_is_appended() -> None:
    """Raft 6: of four, three; or the three of before and the four of now could decide apart."""
    leader = Bench([0, 1], others=(B, C, D), term=1, learners=("d",))
    leader.lead()
    leader.append_configuration(membership.promote_learner(leader.members, "d", b""), None)
    assert leader._voter_count() == 4
    assert not leader._is_majority(2)
    follower = Bench([0, 1], others=(B, C, D), term=1, learners=("d",))
    entry = (leader._SyncObj__raftLog[-1][0], 3, 1)
    follower._append_new_entries(2, [entry])
    assert follower._voter_count() == 4
    follower._truncate_from(3)
    assert follower._voter_count() == 3, "undone with its entry"


def an_emptied_disk_has_no_vote() -> None:
    """Whoever lost its disk has forgotten what it voted and acknowledged."""
    seats = tuple(replace(seat, incarnation=OLD) for seat in seats_of("a", "b", "c"))
    candidate = Bench([0, 1], term=2, seats=seats)
    candidate.stand()
    candidate.handle(B, {"type": "response_vote", "term": 2, "inc": NEW})
    assert candidate._SyncObj__raftState == CANDIDATE
    candidate.handle(B, {"type": "response_vote", "term": 2, "inc": OLD})
    assert candidate._SyncObj__raftState == LEADER


def an_emptied_disk_confirms_nothing_until_it_is_given_the_seat() -> None:
    """And then from nothing: the old one's acknowledgements went with it."""
    seats = tuple(replace(seat, incarnation=OLD) for seat in seats_of("a", "b", "c"))
    leader = Bench([0, 1, 1], term=1, seats=seats)
    leader.lead()
    leader.answer(B, 1, 4, success=True, inc=OLD)
    leader.answer(B, 1, 2, success=True, inc=NEW)
    assert leader._SyncObj__raftMatchIndex[B] == 3, "the seat is the old one's"
    leader._SyncObj__raftCommitIndex = 3
    leader.append_configuration(membership.replace_member(leader.members, "b"), None)
    assert leader._SyncObj__raftMatchIndex[B] == 0
    assert not leader._is_voter(B)
    leader.answer(B, 1, 3, success=True, inc=NEW)
    assert leader._SyncObj__raftMatchIndex[B] == 2
    leader.answer(B, 1, 2, success=True, inc=b"x" * 16)
    assert leader._SyncObj__raftMatchIndex[B] == 1, "emptied once more while it learned"


def nobody_votes_before_the_group_has_begun() -> None:
    """It may be an old member without its memory."""
    fresh = Bench([0], term=0, seats=())
    for kind in ("pre_vote", "request_vote"):
        fresh.handle(B, {"type": kind, "term": 1, "last_log_index": 9, "last_log_term": 1})
    assert [message.get("granted") for _, message in fresh.sent] == [False]
    fresh.time += 9
    fresh.maybe_start_pre_vote()
    fresh.full_tick()
    assert fresh._SyncObj__raftState not in (CANDIDATE, LEADER)


def who_is_no_member_deposes_no_leader_that_is_heard() -> None:
    """Raft dissertation 4.2.3: it was removed, and does not know. But it may also be the new one that leads now."""
    follower = Bench([0, 1], others=(B, C), term=1)
    follower.append(B, 1, 2, [], commit=1)
    follower.sent.clear()
    wish = {"type": "request_vote", "term": 9, "last_log_index": 9, "last_log_term": 1}
    follower.handle(D, wish)
    follower.append(D, 9, 2, [], commit=1)
    assert follower._SyncObj__raftCurrentTerm == 1
    assert follower._SyncObj__raftLeader == B
    assert not follower.sent
    leader = Bench([0, 1], others=(B, C), term=1)
    leader.lead()
    leader.answer(B, 1, 3, success=True)
    leader.handle(D, wish)
    assert leader._SyncObj__raftState == LEADER


def who_is_no_member_as_far_as_is_known_is_voted_for_and_followed() -> None:
    """Its seat is in an entry that this replica lacks, and that only the new one can give it."""
    follower = Bench([0, 1], others=(B, C), term=1)
    follower.append(B, 1, 2, [], commit=1)
    follower.sent.clear()
    follower.time += 0.31
    wish = {"term": 2, "last_log_index": 3, "last_log_term": 1}
    follower.handle(D, {"type": "pre_vote", **wish})
    follower.handle(D, {"type": "request_vote", **wish})
    assert [(to, message["type"], message.get("granted")) for to, message in follower.sent] == [
        (D, "pre_vote_answer", True),
        (D, "response_vote", None),
    ]
    for _ in range(2):
        follower.append(D, 2, 2, [], commit=1)
        assert follower._SyncObj__raftLeader == D, "the leader that is heard now"


def greet(replicas: dict[Peer, Bench], *, rounds: int = 6) -> None:
    """They say hello, and hear each other, so often."""
    for _ in range(rounds):
        for bench in replicas.values():
            bench.time += 1.0
            bench.send_greetings()
        for peer, bench in replicas.items():
            while bench.sent:
                to, message = bench.sent.popleft()
                if to in replicas:
                    replicas[to].handle(peer, {**message, "inc": bench.incarnation})


def fresh_ones(*peers: Peer, group: tuple[Peer, ...] = (A, B, C)) -> dict[Peer, Bench]:
    """Replicas with empty disks, whose files name `group`."""
    benches: dict[Peer, Bench] = {}
    for peer in peers:
        others = tuple(other for other in group if other != peer)
        bench = Bench([0], others=others, term=0, seats=(), me=peer)
        bench.own_incarnation = peer.id.encode() * 16
        bench.init_membership(seats_of(*(other.id for other in group)), is_legacy_log=False)
        benches[peer] = bench
    return benches


def founded(bench: Bench) -> dict[str, bytes]:
    """Whose seats there are in its group."""
    return {seat.replica_id: seat.incarnation for seat in bench.members}


def a_group_begins_when_all_are_there_and_empty() -> None:
    """And not with two of three, of which one may have been a member."""
    benches = fresh_ones(A, B)
    greet(benches)
    assert not benches[A].members
    benches |= fresh_ones(C)
    greet(benches)
    expected = {"a": b"a" * 16, "b": b"b" * 16, "c": b"c" * 16}
    assert [founded(bench) for bench in benches.values()] == [expected] * 3
    assert benches[A]._can_campaign()


def an_emptied_disk_begins_no_group() -> None:
    """The others have begun one, or have promised to."""
    benches = fresh_ones(A, B, C)
    greet(benches)
    wiped = fresh_ones(B)
    wiped[B].own_incarnation = NEW
    greet(benches | wiped)
    assert not wiped[B].members
    assert not wiped[B]._can_campaign()
    assert founded(benches[A])["b"] == b"b" * 16


def no_two_groups_begin_where_a_disk_is_lost_half_way() -> None:
    """Each promises once: what B was when A promised, it must still be when C does."""
    benches = fresh_ones(A, B, C)
    for bench in benches.values():
        bench.send_greetings()
    a = benches[A]
    for peer in (B, C):
        hello = next(message for to, message in benches[peer].sent if to == A)
        a.handle(peer, hello)
    assert a._SyncObj__raftLog.promise
    wiped = fresh_ones(B)[B]
    wiped.own_incarnation = NEW
    benches[B] = wiped
    greet(benches)
    assert not any(bench.members for bench in benches.values()), "nothing was decided: begin anew"


def who_was_down_at_the_end_of_the_beginning_hears_of_it() -> None:
    """It has promised; somebody else has heard everybody."""
    benches = fresh_ones(A, B, C)
    greet(benches, rounds=1)
    while not all(bench._SyncObj__raftLog.promise for bench in benches.values()):
        greet(benches, rounds=1)
    late: Any = benches[C]
    late._configurations.clear()
    late._SyncObj__raftLog.base_members = b""
    greet(benches)
    assert founded(late) == founded(benches[A])


def who_was_down_since_its_promise_hears_of_it_from_a_compacted_log() -> None:
    """And where the third has lost its disk meanwhile: the two would be a majority else, and elect nobody."""
    benches = fresh_ones(A, B, C)
    greet(benches)
    a, late = benches[A], benches[C]
    a._SyncObj__raftLog.first_index = 9
    late._configurations.clear()
    late._SyncObj__raftLog.base_members = b""
    wiped = fresh_ones(B)
    wiped[B].own_incarnation = NEW
    greet({A: a, C: late, **wiped})
    assert founded(late) == founded(a)
    assert not wiped[B].members


def who_installs_a_snapshot_takes_the_group_from_there() -> None:
    """Its log begins behind the snapshot already, and the members that this names are not taken yet."""
    benches = fresh_ones(A, B, C)
    greet(benches)
    late = benches[C]
    late._configurations.clear()
    late._SyncObj__raftLog.first_index = 9
    greet(benches)
    assert not late.members


ABOUT_MEMBERS = (
    the_next_change_waits_for_the_last,
    a_learner_has_no_vote,
    what_a_learner_has_commits_nothing,
    the_lead_goes_to_a_voter_that_has_all,
    a_leader_that_is_replaced_counts_again_once_that_is_committed,
    who_loses_its_vote_may_stand_until_that_is_committed,
    a_configuration_counts_when_it_is_appended,
    an_emptied_disk_has_no_vote,
    an_emptied_disk_confirms_nothing_until_it_is_given_the_seat,
    nobody_votes_before_the_group_has_begun,
    a_group_begins_when_all_are_there_and_empty,
    an_emptied_disk_begins_no_group,
    no_two_groups_begin_where_a_disk_is_lost_half_way,
    who_was_down_at_the_end_of_the_beginning_hears_of_it,
    who_was_down_since_its_promise_hears_of_it_from_a_compacted_log,
    who_installs_a_snapshot_takes_the_group_from_there,
    who_is_no_member_deposes_no_leader_that_is_heard,
    who_is_no_member_as_far_as_is_known_is_voted_for_and_followed,
)

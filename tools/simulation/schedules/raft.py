"""Scripted schedules for elections, log replication and reads."""

from typing import TYPE_CHECKING

from raftalloc.errors import DataDirectoryError, NoLeader
from raftalloc.raft.protocol.adapter import CANDIDATE, FOLLOWER, LEADER
from tools.simulation.schedules.replica import (
    COMMAND,
    A,
    B,
    C,
    D,
    E,
    ScriptedReplica,
    advance,
    append_entries,
)

if TYPE_CHECKING:
    from collections.abc import Callable


def follower_commits_only_verified_entries() -> None:
    """S1: entries beyond the end of the message may come from a deposed leader."""
    follower = ScriptedReplica([0, 1, 1, 1, 1])
    follower.receive_append(B, 2, 1, [1], commit=4)
    assert follower.raft.commit_index == 2, "later entries have not been verified"


def snapshot_chunk_commits_nothing() -> None:
    """S1: a snapshot chunk does not verify the follower's entries."""
    follower = ScriptedReplica([0, 1, 1, 1])
    snapshot = {"index": 9, "index_term": 2, "size": 100, "digest": bytes(32)}
    chunk = {"type": "snapshot_chunk", "term": 2, "commit_index": 4, "offset": 0, "data": b"part"}
    follower.handle(B, chunk | snapshot)
    assert follower.raft.commit_index == 1, "another leader's entries were committed"


def duplicate_append_does_not_truncate() -> None:
    """S2: a late or duplicated message removes no entries."""
    follower = ScriptedReplica([0])
    follower.receive_append(B, 1, 1, [1, 1, 1], commit=1)
    follower.receive_append(B, 1, 1, [1], commit=1)
    assert follower.terms == [0, 1, 1, 1], "acknowledged entries were removed"


def conflicting_entries_are_replaced() -> None:
    """S2: a previous leader's uncommitted entries are overwritten."""
    follower = ScriptedReplica([0, 1, 1])
    follower.receive_append(B, 2, 1, [2], commit=1)
    assert follower.terms == [0, 2]


def committed_entries_are_never_truncated() -> None:
    """S2: the replica stops instead."""
    follower = ScriptedReplica([0, 1, 1])
    follower.raft.commit_index = 3
    try:
        follower.receive_append(B, 2, 1, [2, 2], commit=1)
    except DataDirectoryError:
        return
    raise AssertionError("a committed entry was replaced")


def response_from_another_term_is_ignored() -> None:
    """S3: the follower's log may have been truncated since."""
    leader = ScriptedReplica.leader([0, 1, 3])
    leader.receive_response(B, 1, 4, success=True)
    assert leader.raft.match_index[B] == 0


def stale_response_does_not_rewind_progress() -> None:
    """S3: responses of one term can arrive out of order."""
    leader = ScriptedReplica.leader([0, 1, 1, 1])
    leader.receive_response(B, 1, 5, success=True)
    leader.receive_response(B, 1, 3, success=True)
    leader.receive_response(B, 1, 2, success=False)
    assert leader.raft.match_index[B] == 4
    assert leader.raft.next_index[B] == 5


def next_index_stays_within_the_log() -> None:
    """A late response to an earlier leader must not make this one wait forever for a snapshot."""
    follower = ScriptedReplica([0, 1], term=3)
    follower.receive_append(B, 2, 1, [], commit=1)
    stale = follower.sent.pop()[1]
    leader = ScriptedReplica.leader([0, 1, 3])
    leader.handle(B, stale)
    assert leader.raft.next_index[B] >= 3
    leader.receive_response(B, 3, 0, success=False)
    assert leader.raft.next_index[B] == 2


def higher_term_deposes_leader() -> None:
    """A1: any response can reveal a newer term."""
    leader = ScriptedReplica.leader([0, 1])
    leader.receive_response(B, 5, 1, success=False)
    assert leader.raft.role == FOLLOWER
    assert leader.raft.term == 5


def duplicate_vote_counts_once() -> None:
    """S12: votes are counted per voter."""
    candidate = ScriptedReplica.candidate([0], others=(B, C, D, E), term=2)
    for _ in range(3):
        candidate.handle(B, {"type": "response_vote", "term": 2})
    assert candidate.raft.role == CANDIDATE
    candidate.handle(C, {"type": "response_vote", "term": 2})
    assert candidate.raft.role == LEADER


def replica_votes_once_per_term() -> None:
    """Raft 5.2."""
    voter = ScriptedReplica([0])
    for candidate in (B, C):
        voter.handle(
            candidate,
            {"type": "request_vote", "term": 1, "last_log_index": 1, "last_log_term": 0},
        )
    assert [node for node, _ in voter.sent] == [B]


def pre_vote_is_denied_while_leader_is_active() -> None:
    """A2: a rejoining replica does not depose the leader."""
    follower = ScriptedReplica([0, 1])
    follower.receive_append(B, 1, 2, [], commit=2)
    follower.sent.clear()
    request = {"type": "pre_vote", "term": 2, "last_log_index": 2, "last_log_term": 1}
    follower.handle(C, request)
    assert follower.sent.pop()[1]["granted"] is False
    advance(1.0)
    follower.handle(C, request)
    assert follower.sent.pop()[1]["granted"] is True
    assert follower.raft.term == 1, "a pre-vote does not change the term"


def campaign_requires_pre_vote() -> None:
    """A2: the term rises only once a majority would vote."""
    replica = ScriptedReplica([0, 1])
    advance(2.0)
    replica.tick()
    assert {message["type"] for _, message in replica.sent} == {"pre_vote"}
    assert replica.seconds_to_election > 0, "the election waits for the pre-vote"
    granted = {"type": "pre_vote_answer", "term": 2, "granted": True, "current": 1}
    replica.handle(B, granted)
    assert replica.seconds_to_election < 0, "a majority granted the pre-vote"


def log_repair_skips_a_whole_term() -> None:
    """A3: log repair takes one round trip per conflicting term, not per entry."""
    follower = ScriptedReplica([0, 1, 1, *[2] * 50])
    follower.handle(B, append_entries(3, 50, 3, [], commit=1))
    assert follower.sent.pop()[1]["next_node_idx"] == 4


def read_requires_quorum() -> None:
    """Raft dissertation 6.4: responses to messages sent before the read do not count."""
    leader = ScriptedReplica.leader([0, 1], others=(B, C, D, E))
    leader.core.replicator.broadcast()
    before = leader.core.reads.round
    read: list[tuple[int, Exception | None]] = []
    leader.core.reads.read(lambda index, error: read.append((index, error)))
    leader.receive_response(B, 1, 3, success=True, read_round=before)
    leader.receive_response(C, 1, 3, success=True, read_round=before)
    leader.tick()
    assert read == [], "these responses belong to the previous round"
    leader.receive_response(B, 1, 3, success=True, read_round=before + 1)
    assert read == [], "two of five is no majority"
    leader.receive_response(D, 1, 3, success=False, read_round=before + 1)
    assert read == [(1, None)]


def deposed_leader_fails_pending_reads() -> None:
    """Readers get the error without waiting for a timeout."""
    leader = ScriptedReplica.leader([0, 1])
    read: list[tuple[int, Exception | None]] = []
    leader.core.reads.read(lambda index, error: read.append((index, error)))
    leader.tick()
    leader.receive_response(B, 2, 1, success=False, read_round=1)
    leader.tick()
    assert [type(error) for _, error in read] == [NoLeader]


def isolated_leader_steps_down() -> None:
    """A1: no majority has responded within the longest election timeout."""
    leader = ScriptedReplica.leader([0, 1])
    leader.receive_response(B, 1, 3, success=True)
    _assert_steps_down_after(leader, leader.tick, 0.6)


def leader_with_stalled_disk_steps_down() -> None:
    """Otherwise its heartbeats would prevent an election while nothing commits."""
    leader = ScriptedReplica.leader([0, 1])
    leader.journal.add(COMMAND, 3, 1)

    def tick_without_sync() -> None:
        leader.raft.responded_at[B] = leader.raft.now()
        leader.core.tick()

    advance(0.1)
    tick_without_sync()
    _assert_steps_down_after(leader, tick_without_sync, 2.4)


def _assert_steps_down_after(
    leader: ScriptedReplica, step: Callable[[], None], seconds: float
) -> None:
    """Assert that the leader steps down after `seconds`, and no sooner."""
    advance(seconds - 0.01)
    step()
    assert leader.raft.role == LEADER
    advance(0.02)
    step()
    assert leader.raft.role == FOLLOWER


def old_term_entry_commits_only_with_current_term() -> None:
    """Raft 5.4.2, figure 8: three of five have the entry of term 2, and yet it may be overwritten."""
    leader = ScriptedReplica.leader([0, 2, 4], others=(B, C, D, E))
    for follower in (B, C):
        leader.receive_response(follower, 4, 3, success=True)
    leader.tick()
    committed = leader.raft.commit_index
    # E led in term 3 and has the only copy of that term's entry. B must vote for it.
    voter = ScriptedReplica([0, 2], others=(A, C, D, E), term=4, me=B)
    voter.handle(E, {"type": "request_vote", "term": 5, "last_log_index": 2, "last_log_term": 3})
    assert [message["type"] for _, message in voter.sent] == ["response_vote"]
    voter.receive_append(E, 5, 1, [3], commit=1)
    assert voter.terms == [0, 3]
    assert committed == 1, "a committed entry was overwritten"
    # An entry of term 4 makes it safe: a candidate without that entry cannot win.
    for follower in (B, C):
        leader.receive_response(follower, 4, 4, success=True)
    leader.tick()
    assert leader.raft.commit_index == 3


def leader_counts_only_its_durable_entries() -> None:
    """S5: with one follower's copy, the leader's own completes the majority."""
    leader = ScriptedReplica.leader([0, 1])
    leader.receive_response(B, 1, 3, success=True)
    leader.journal.add(COMMAND, 3, 1)
    acknowledgement = {"next_node_idx": 4, "reset": False, "success": True}
    leader.core.handle(B, {"type": "next_node_idx", "term": 1, **acknowledgement})
    leader.core.tick()
    assert leader.raft.commit_index == 2
    leader.sync()
    leader.tick()
    assert leader.raft.commit_index == 3


def entries_in_flight_are_not_sent_again() -> None:
    """S3: the library continues after the acknowledged entry, not after the last one sent."""
    leader = ScriptedReplica.leader([0, 1])
    leader.connect()
    leader.receive_response(B, 1, 3, success=True)
    for _ in range(3):
        leader.core.applier.propose(b"x", lambda result, error: None)
        leader.tick()
    leader.receive_response(B, 1, 4, success=True)
    advance(0.1)
    leader.tick()
    sent = [entry[1] for to, message in leader.sent if to == B for entry in message["entries"]]
    assert sent == [3, 4, 5]


def append_before_compaction_point_is_accepted() -> None:
    """The library would reject it, although compacted entries match every leader's log."""
    follower = ScriptedReplica([0, 1, 1, 1, 1])
    follower.receive_append(B, 1, 5, [], commit=5)
    follower.tick()
    follower.core.snapshot_sender.compact(4)
    entries = [(COMMAND, index, 1) for index in range(3, 8)]
    for count, next_index in ((1, 5), (5, 8)):
        follower.handle(B, append_entries(1, 2, 1, entries[:count], commit=7))
        response = follower.sent.pop()[1]
        assert (response["success"], response["next_node_idx"]) == (True, next_index)
    assert follower.raft.commit_index == follower.journal.last_index == 7


def mismatch_is_rejected_without_truncation() -> None:
    """Raft 5.3: the entry before the new ones has another term."""
    follower = ScriptedReplica([0, 1, 1, 1])
    follower.handle(B, append_entries(3, 3, 2, [(COMMAND, 4, 3)], commit=4))
    assert not follower.sent.pop()[1]["success"]
    assert (follower.terms, follower.raft.commit_index) == ([0, 1, 1, 1], 1)

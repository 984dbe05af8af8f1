"""Handlers for AppendEntries, RequestVote, pre-vote and TimeoutNow.

These replace pysyncobj's handlers. Each rule below has its own method, so that a mutant in
tests/simulation/mutants.py can disable it. The ids are from docs/internals/consensus.md.

- S1: A follower commits only entries that the message matched against the leader's log.
- S2: A follower truncates only on a conflict, and never at or below its commit index.
- S3: Responses from other terms do not count, and the match index never decreases.
- S12: A candidate counts each voter once, and only for the current term.
- A2: Elections start with a pre-vote, which replicas with an active leader deny.
- A3: Log repair skips a whole conflicting term at a time.

`transport.messages` defines the messages. `next_node_idx` is the AppendEntries response.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftalloc.errors import DataDirectoryError
from raftalloc.raft.protocol.bootstrap import GREETING, BootstrapMixin
from raftalloc.raft.protocol.conf_change import RESPONSE_TYPES
from raftalloc.raft.protocol.quorum import CANDIDATE, FOLLOWER, LEADER

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

Message = dict[str, Any]
LogEntry = tuple[bytes, int, int]
"""Command, index, term."""

DISRUPTIVE_TYPES: Final = ("append_entries", "request_vote", "snapshot_chunk")
"""Requests that can depose a leader."""
INITIAL_INDEX: Final = 1
"""All logs have the same entry at this index, so log repair stops here."""


class HandlersMixin(BootstrapMixin):
    """Handles incoming replication and election messages."""

    _SyncObj__votedForNodeId: Any
    _SyncObj__deleteEntriesFrom: Callable[[int], None]

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._pre_votes: tuple[int, set[Any]] = (0, set())
        self._won_pre_vote = False
        self._leader_contact_at = float("-inf")
        super().__init__(*arguments, **options)

    def handle(self, node: Any, message: Message) -> None:
        """Dispatch a peer's message, dropping unknown types and responses from non-members."""
        kind = message["type"]
        if kind in RESPONSE_TYPES and not self._accept_response(node, message):
            return
        if kind in DISRUPTIVE_TYPES and self._is_disruptive(node):
            return
        if kind == "append_entries":
            self._on_append(node, message)
        elif kind == "next_node_idx":
            self._on_append_response(node, message)
        elif kind == "request_vote":
            self._on_vote_request(node, message)
        elif kind == "response_vote":
            self._on_vote_response(node, message)
        elif kind == "pre_vote":
            self._on_pre_vote_request(node, message)
        elif kind == "pre_vote_answer":
            self._on_pre_vote_response(node, message)
        elif kind == "timeout_now":
            self._on_timeout_now(node, message)
        elif kind == GREETING:
            self._on_greeting(node, message)
        else:
            self.handle_other(node, message)

    def _is_disruptive(self, node: Any) -> bool:
        """Detect a non-member's request while a leader is active (Raft dissertation, 4.2.3).

        The sender may be unaware of its removal. If instead it was added and elected, the old
        leader will soon time out and the sender's requests will be accepted.
        """
        return (
            node not in self._SyncObj__otherNodes
            and node != self._SyncObj__raftLeader
            and self._has_active_leader()
        )

    def handle_other(self, node: Any, message: Message) -> None:
        """Handle additional message types in subclasses."""

    # AppendEntries on the follower

    def _on_append(self, node: Any, message: Message) -> None:
        if message["term"] < self._SyncObj__raftCurrentTerm:
            # The term in the response makes the stale leader step down.
            self._send_append_response(
                node, message, self._last_index_and_term()[0] + 1, success=False
            )
            return
        self._become_follower(node, message)
        if "prevLogIdx" not in message or "transmission" in message:
            return  # pysyncobj's snapshot and partial-entry formats, which we never send
        prev_index = message["prevLogIdx"]
        entries = message["entries"] if self._can_accept_entries() else []
        retry_at = self._find_conflict(prev_index, message["prevLogTerm"])
        if retry_at:
            self._send_append_response(node, message, retry_at, success=False)
            return
        self._append_new_entries(prev_index, entries)
        verified = prev_index + len(entries)
        self._send_append_response(node, message, verified + 1, success=True)
        commit = min(message["commit_index"], self._commit_limit(verified))
        if commit > self._SyncObj__raftCommitIndex:
            self._SyncObj__raftCommitIndex = commit
            self._SyncObj__raftLog.setRaftCommitIndex(commit)

    def _become_follower(self, node: Any, message: Message) -> None:
        """Follow the sender, whose term must be at least ours."""
        if message["term"] > self._SyncObj__raftCurrentTerm:
            self._SyncObj__transferInProgress = False
            self._SyncObj__setCurrentTerm(message["term"], None)
        if not self._SyncObj__transferInProgress:
            # During a transfer, the old leader must not postpone the election it requested.
            self._reset_election_timeout()
        self._leader_contact_at = self.now()
        if message.get("busy") and not self._SyncObj__transferInProgress:
            # The leader is applying a large entry, so expect a pause. A closed connection still
            # triggers a fast election.
            until = self._busy_until()
            self._leader_contact_at = until - self.conf.raftMinTimeout
            self._SyncObj__raftElectionDeadline = max(self._SyncObj__raftElectionDeadline, until)
        self._won_pre_vote = False
        self._SyncObj__raftLeader = node
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__leaderCommitIndex = message["commit_index"]

    def _find_conflict(self, prev_index: int, prev_term: int) -> int:
        """Return 0 if the log matches at `prev_index`, or else the index to retry from.

        Compacted entries are committed, so they match every leader's log.
        """
        if prev_index < self._SyncObj__raftLog.first_index - 1:
            return 0
        last = self._last_index_and_term()[0]
        if prev_index > last:
            return last + 1
        term = self._term_at(prev_index)
        if term == prev_term:
            return 0
        commit = self._SyncObj__raftCommitIndex
        index = prev_index
        while index - 1 > commit and self._term_at(index - 1) == term:
            index -= 1
        return max(index, commit + 1)

    def _append_new_entries(self, prev_index: int, entries: Sequence[LogEntry]) -> None:
        """Append new entries. Keep matching ones, because the message may be a delayed one."""
        assert not entries or entries[0][1] == prev_index + 1, "entries must follow prevLogIdx"
        log = self._SyncObj__raftLog
        first, last = log.first_index, self._last_index_and_term()[0]
        matched = 0
        for _, index, term in entries:
            if index > last:
                break
            if index >= first and self._term_at(index) != term:
                self._truncate_from(index)
                break
            matched += 1
        new_entries = entries[matched:]
        if new_entries:
            log.append_entries(new_entries)
            self._on_entries_appended(new_entries)

    def _truncate_from(self, index: int) -> None:
        """Truncate a conflicting suffix. A conflict in committed entries means corruption."""
        if index <= self._SyncObj__raftCommitIndex:
            raise DataDirectoryError(
                f"committed entry {index} conflicts with the leader's log: "
                "this replica's log is corrupt; replace the replica"
            )
        self._SyncObj__deleteEntriesFrom(index)
        self._on_log_truncated(index)

    def _commit_limit(self, verified: int) -> int:
        """Stop at `verified`: the leader may still overwrite later entries."""
        return verified

    def _send_append_response(
        self, node: Any, message: Message, next_index: int, *, success: bool
    ) -> None:
        self._SyncObj__transport.send(
            node,
            {
                "type": "next_node_idx",
                "term": self._SyncObj__raftCurrentTerm,
                "next_node_idx": next_index,
                "reset": not success,
                "success": success,
                "round": message.get("round", 0),
                **self._extra_response_fields(),
            },
        )

    def _extra_response_fields(self) -> Message:
        """Return the optional fields of an AppendEntries response."""
        return {} if self._can_accept_entries() else {"full": True}

    def _can_accept_entries(self) -> bool:
        """Return False to apply backpressure to the leader.

        Only a backlog of committed entries may block. Uncommitted ones may need a further entry in
        order to commit.
        """
        return True

    # AppendEntries responses on the leader

    def _on_append_response(self, node: Any, message: Message) -> None:
        if not self._check_response_term(message) or self._SyncObj__raftState != LEADER:
            return
        self._SyncObj__lastResponseTime[node] = self.now()
        self._update_progress(node, message["next_node_idx"], success=message["success"])
        self._on_round_ack(node, message.get("round", 0))

    def _check_response_term(self, message: Message) -> bool:
        """Step down on a higher term, then return whether the message's term is current.

        A response from an earlier term may describe entries that have since been truncated.
        """
        if message["term"] > self._SyncObj__raftCurrentTerm:
            self._step_down(message["term"])
        return bool(message["term"] == self._SyncObj__raftCurrentTerm)

    def _update_progress(self, node: Any, next_index: int, *, success: bool) -> None:
        """Update the match and next index. Within a term, the match index never decreases."""
        match, next_indexes = self._SyncObj__raftMatchIndex, self._SyncObj__raftNextIndex
        next_index = min(next_index, self._last_index_and_term()[0] + 1)
        if success:
            match[node] = max(match[node], next_index - 1)
            next_indexes[node] = max(next_indexes[node], next_index)
        else:
            lowest = max(match[node], INITIAL_INDEX) + 1
            next_indexes[node] = max(lowest, min(next_indexes[node], next_index))

    # Votes

    def _on_vote_request(self, node: Any, message: Message) -> None:
        if message["term"] > self._SyncObj__raftCurrentTerm:
            self._step_down(message["term"])
        if message["term"] < self._SyncObj__raftCurrentTerm or self._SyncObj__raftState == LEADER:
            return
        if not self._is_candidate_up_to_date(message) or not self._can_vote_for(node):
            return
        if not self._may_vote():
            return
        self._SyncObj__setCurrentTerm(message["term"], node.id)
        self._reset_election_timeout()
        self._SyncObj__transport.send(node, {"type": "response_vote", "term": message["term"]})

    def _is_candidate_up_to_date(self, message: Message) -> bool:
        """Apply the election restriction, which ensures a leader has all committed entries."""
        index, term = self._last_index_and_term()
        return bool((message["last_log_term"], message["last_log_index"]) >= (term, index))

    def _can_vote_for(self, node: Any) -> bool:
        """Allow one vote per term, which may be repeated for the same candidate."""
        return self._SyncObj__votedForNodeId in (None, node.id)

    def _on_vote_response(self, node: Any, message: Message) -> None:
        term = self._SyncObj__raftCurrentTerm
        if self._SyncObj__raftState != CANDIDATE or message["term"] != term:
            return
        if self._votes[0] != term:
            self._votes = (term, set())
        self._votes[1].add(node)
        if self._is_majority(self._tally_votes(node)):
            self._SyncObj__onBecomeLeader()

    def _tally_votes(self, _node: Any) -> int:
        """Count the votes received, including our own."""
        return self._count_voters_with_self(self._votes[1])

    def _on_timeout_now(self, node: Any, message: Message) -> None:
        """Campaign immediately to complete a leadership transfer."""
        if (
            message["term"] == self._SyncObj__raftCurrentTerm
            and node == self._SyncObj__raftLeader
            and self._SyncObj__raftState == FOLLOWER
            and self._can_campaign()
        ):
            self._SyncObj__raftElectionDeadline = 0
            self._SyncObj__transferInProgress = True

    # Pre-vote

    def maybe_start_pre_vote(self) -> None:
        """Start a pre-vote if the election timeout has expired. Called before each full tick."""
        if (
            self._SyncObj__raftState == LEADER
            or self._SyncObj__raftElectionDeadline >= self.now()
            or self._SyncObj__transferInProgress
            or (self._can_campaign() and self._is_majority(self._count_voters_with_self(())))
        ):
            return
        if not self._can_campaign():
            self._reset_election_timeout()
            return
        if self._won_pre_vote:
            self._won_pre_vote = False
            return  # pre-vote won: this tick campaigns
        self._reset_election_timeout()
        term = self._SyncObj__raftCurrentTerm + 1
        index, last_term = self._last_index_and_term()
        self._pre_votes = (term, set())
        for node in self._sorted_peers():
            self._SyncObj__transport.send(
                node,
                {
                    "type": "pre_vote",
                    "term": term,
                    "last_log_index": index,
                    "last_log_term": last_term,
                },
            )

    def _on_pre_vote_request(self, node: Any, message: Message) -> None:
        current = self._SyncObj__raftCurrentTerm
        granted = (
            message["term"] > current
            and not self._has_active_leader()
            and self._may_vote()
            and self._is_candidate_up_to_date(message)
        )
        self._SyncObj__transport.send(
            node,
            {
                "type": "pre_vote_answer",
                "term": message["term"],
                "granted": granted,
                "current": current,
                **self._removal_notice(node),
            },
        )

    def _has_active_leader(self) -> bool:
        """Return whether a leader was active within the minimum election timeout."""
        if self._SyncObj__raftState == LEADER:
            return self._is_quorum_active(self.conf.raftMinTimeout)
        return bool(self._leader_contact_at > self.now() - self.conf.raftMinTimeout)

    def _on_pre_vote_response(self, node: Any, message: Message) -> None:
        self._on_removal_notice(message)
        if message["current"] > self._SyncObj__raftCurrentTerm:
            self._step_down(message["current"])
            return
        term, pre_votes = self._pre_votes
        if (
            not message["granted"]
            or not message["term"] == term == self._SyncObj__raftCurrentTerm + 1
            or self._SyncObj__raftState == LEADER
        ):
            return
        pre_votes.add(node)
        if self._is_majority(self._count_voters_with_self(pre_votes)):
            self._pre_votes = (0, set())
            self._won_pre_vote = True
            self._SyncObj__raftElectionDeadline = 0

    # Shared helpers

    def _step_down(self, term: int) -> None:
        """Become a follower in a higher term whose leader is not yet known."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None
        self._won_pre_vote = False

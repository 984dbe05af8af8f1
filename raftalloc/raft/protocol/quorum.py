"""Campaigning, commit advancement and check-quorum.

This replaces pysyncobj's tick, which counts the leader's unsynced entries towards a majority and
treats every peer as a voter.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2
BUSY_ELECTION_TIMEOUTS: Final = 2
"""Silence tolerated while a large entry is applied, in maximum election timeouts."""
DISK_STALL_ELECTION_TIMEOUTS: Final = 4
"""A leader steps down after this many maximum election timeouts without disk progress."""


class QuorumMixin:
    """Base of the protocol mixins. The `_SyncObj__` names are pysyncobj's private members."""

    _SyncObj__raftState: int
    _SyncObj__raftCurrentTerm: int
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftElectionDeadline: float
    _SyncObj__transferInProgress: bool
    _SyncObj__raftLeader: Any
    _SyncObj__leaderCommitIndex: Any
    _SyncObj__raftLog: Any
    _SyncObj__otherNodes: set[Any]
    _SyncObj__selfNode: Any
    _SyncObj__transport: Any
    _SyncObj__raftMatchIndex: dict[Any, int]
    _SyncObj__lastResponseTime: dict[Any, float]
    _SyncObj__newAppendEntriesTime: float
    _SyncObj__setState: Callable[[int], None]
    _SyncObj__setCurrentTerm: Callable[[int, Any], None]
    _SyncObj__onBecomeLeader: Callable[[], None]
    _SyncObj__applyLogEntries: Callable[[], bool]
    _SyncObj__sendAppendEntries: Callable[[], None]
    _SyncObj__generateRaftTimeout: Callable[[], float]
    conf: Any

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._votes: tuple[int, set[Any]] = (0, set())
        self._disk_progress: tuple[int, float] = (-1, 0.0)
        super().__init__(*arguments, **options)

    def now(self) -> float:
        """Return pysyncobj's monotonic time in seconds."""
        raise NotImplementedError

    def flush_proposals(self) -> None:
        """Append and replicate queued proposals, or reject them if not the leader."""
        raise NotImplementedError

    # Voters

    def _is_voter(self, _node: Any) -> bool:
        return True

    def _is_self_voter(self) -> bool:
        return True

    def _can_campaign(self) -> bool:
        return True

    def _counts_for_commit(self, node: Any) -> bool:
        return self._is_voter(node)

    def _voter_count(self) -> int:
        return self._count_voters_with_self(self._SyncObj__otherNodes)

    def _count_voters_with_self(self, nodes: Iterable[Any]) -> int:
        """Count the voters among `nodes` and this replica."""
        raise NotImplementedError

    def _is_majority(self, votes: int) -> bool:
        return 2 * votes > self._voter_count()

    # Ticks

    def full_tick(self) -> None:
        """Campaign, commit, step down, apply and replicate, as each is due."""
        if self._SyncObj__raftState != LEADER and self._SyncObj__raftElectionDeadline < self.now():
            if self._can_campaign():
                self._campaign()
            else:
                self._reset_election_timeout()
        if self._SyncObj__raftState == LEADER:
            self._advance_commit()
            self._check_quorum()
            self._check_disk_progress()
        self._SyncObj__applyLogEntries()
        if self._SyncObj__raftState == LEADER and self.now() > self._SyncObj__newAppendEntriesTime:
            self._SyncObj__sendAppendEntries()
        self.flush_proposals()

    def light_tick(self) -> None:
        """Commit, apply and replicate without checking timeouts."""
        if self._SyncObj__raftState == LEADER:
            self._advance_commit()
        self._SyncObj__applyLogEntries()
        self.flush_proposals()

    def _campaign(self) -> None:
        """Start an election in a new term."""
        self._reset_election_timeout()
        self._SyncObj__transferInProgress = False
        self._SyncObj__raftLeader = None
        self._SyncObj__setState(CANDIDATE)
        term = self._SyncObj__raftCurrentTerm + 1
        self._SyncObj__setCurrentTerm(term, self._SyncObj__selfNode.id)
        self._votes = (term, set())
        index, last_term = self._last_index_and_term()
        for node in self._sorted_peers():
            self._SyncObj__transport.send(
                node,
                {
                    "type": "request_vote",
                    "term": term,
                    "last_log_index": index,
                    "last_log_term": last_term,
                },
            )
        if self._is_majority(self._count_voters_with_self(())):
            self._SyncObj__onBecomeLeader()

    def _advance_commit(self) -> None:
        """Commit the highest current-term entry durable on a majority (Raft 5.3, 5.4.2)."""
        own_match = self._own_match()
        if own_match <= self._SyncObj__raftCommitIndex:
            # Wait for the local sync: the leader cannot respond to callers before it anyway.
            self._SyncObj__leaderCommitIndex = self._SyncObj__raftCommitIndex
            return
        match = self._SyncObj__raftMatchIndex
        matches = [
            match[node] for node in self._SyncObj__otherNodes if self._counts_for_commit(node)
        ]
        if self._is_self_voter():
            matches.append(own_match)
        matches.sort()
        # The lower median is the highest index that a majority has reached.
        commit = matches[(len(matches) - 1) // 2] if matches else 0
        commit = min(commit, own_match)
        if commit > self._SyncObj__raftCommitIndex and self._may_commit(commit):
            self._SyncObj__raftCommitIndex = commit
            self._SyncObj__raftLog.setRaftCommitIndex(commit)
        self._SyncObj__leaderCommitIndex = self._SyncObj__raftCommitIndex

    def _may_commit(self, index: int) -> bool:
        """Require the current term. Older entries commit only through a later entry."""
        return self._term_at(index) == self._SyncObj__raftCurrentTerm

    def _own_match(self) -> int:
        """Return the leader's own match index, which covers only durable entries."""
        return int(self._SyncObj__raftLog.durable_index)

    def _check_quorum(self) -> None:
        """Step down if no majority responded within the maximum election timeout."""
        if not self._is_quorum_active(self.conf.raftMaxTimeout):
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftLeader = None
            self._reset_election_timeout()

    def _check_disk_progress(self) -> None:
        """Step down if the disk hangs, since heartbeats would otherwise prevent an election.

        The durability gate holds back this replica's vote requests until the disk recovers.
        """
        journal, now = self._SyncObj__raftLog, self.now()
        if (
            journal.durable_sequence != self._disk_progress[0]
            or journal.durable_sequence == journal.change_sequence
        ):
            self._disk_progress = (journal.durable_sequence, now)
        elif (
            self._SyncObj__raftState == LEADER
            and now - self._disk_progress[1]
            > DISK_STALL_ELECTION_TIMEOUTS * self.conf.raftMaxTimeout
            and not self._is_majority(self._count_voters_with_self(()))
        ):
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftLeader = None
            self._reset_election_timeout()

    def _is_quorum_active(self, seconds: float) -> bool:
        """Return whether a majority responded within the last `seconds`."""
        since = self.now() - seconds
        active = [node for node, at in self._SyncObj__lastResponseTime.items() if at > since]
        return self._is_majority(self._count_voters_with_self(active))

    # Shared helpers

    def _busy_until(self) -> float:
        """Return the end of the grace period for applying a large entry."""
        return self.now() + BUSY_ELECTION_TIMEOUTS * float(self.conf.raftMaxTimeout)

    def _reset_election_timeout(self) -> None:
        self._SyncObj__raftElectionDeadline = self.now() + self._SyncObj__generateRaftTimeout()

    def _sorted_peers(self) -> list[Any]:
        """Return the other members in a deterministic order."""
        return sorted(self._SyncObj__otherNodes, key=lambda node: str(node.id))

    def _last_index_and_term(self) -> tuple[int, int]:
        _, index, term = self._SyncObj__raftLog[-1]
        return index, term

    def _term_at(self, index: int) -> int:
        """Return the term of a retained entry or of the last compacted one, otherwise -1."""
        return int(self._SyncObj__raftLog.term_at(index))

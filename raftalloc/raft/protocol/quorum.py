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
BUSY_ELECTIONS: Final = 2
"""Silence tolerated while a large entry is applied, in maximum election timeouts."""
STALL_ELECTIONS: Final = 4
"""A leader steps down after this many maximum election timeouts without disk progress."""


class Quorum:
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
        self._voters: tuple[int, set[Any]] = (0, set())
        self._moved: tuple[int, float] = (-1, 0.0)
        super().__init__(*arguments, **options)

    def now(self) -> float:
        """Return pysyncobj's monotonic time in seconds."""
        raise NotImplementedError

    def take_commands(self) -> None:
        """Append and replicate queued proposals, or reject them if not the leader."""
        raise NotImplementedError

    # Voters

    def _is_voter(self, _node: Any) -> bool:
        return True

    def _is_voter_itself(self) -> bool:
        return True

    def _may_lead(self) -> bool:
        return True

    def _counts_for_commit(self, node: Any) -> bool:
        return self._is_voter(node)

    def _voter_count(self) -> int:
        return self._with_itself(self._SyncObj__otherNodes)

    def _with_itself(self, nodes: Iterable[Any]) -> int:
        """Count the voters among `nodes` and this replica."""
        raise NotImplementedError

    def _is_majority(self, votes: int) -> bool:
        return 2 * votes > self._voter_count()

    # Ticks

    def take_turn(self) -> None:
        """Campaign, commit, step down, apply and replicate, as each is due."""
        if self._SyncObj__raftState != LEADER and self._SyncObj__raftElectionDeadline < self.now():
            if self._may_lead():
                self._stand()
            else:
                self._put_off_election()
        if self._SyncObj__raftState == LEADER:
            self._commit()
            self._step_down_alone()
            self._step_down_stuck()
        self._SyncObj__applyLogEntries()
        if self._SyncObj__raftState == LEADER and self.now() > self._SyncObj__newAppendEntriesTime:
            self._SyncObj__sendAppendEntries()
        self.take_commands()

    def take_step(self) -> None:
        """Commit, apply and replicate without checking timeouts."""
        if self._SyncObj__raftState == LEADER:
            self._commit()
        self._SyncObj__applyLogEntries()
        self.take_commands()

    def _stand(self) -> None:
        """Start an election in a new term."""
        self._put_off_election()
        self._SyncObj__transferInProgress = False
        self._SyncObj__raftLeader = None
        self._SyncObj__setState(CANDIDATE)
        term = self._SyncObj__raftCurrentTerm + 1
        self._SyncObj__setCurrentTerm(term, self._SyncObj__selfNode.id)
        self._voters = (term, set())
        index, last_term = self._last()
        for node in self._in_order():
            self._SyncObj__transport.send(
                node,
                {
                    "type": "request_vote",
                    "term": term,
                    "last_log_index": index,
                    "last_log_term": last_term,
                },
            )
        if self._is_majority(self._with_itself(())):
            self._SyncObj__onBecomeLeader()

    def _commit(self) -> None:
        """Commit the highest current-term entry durable on a majority (Raft 5.3, 5.4.2)."""
        own = self._own_match()
        if own <= self._SyncObj__raftCommitIndex:
            # Wait for the local sync: the leader cannot respond to callers before it anyway.
            self._SyncObj__leaderCommitIndex = self._SyncObj__raftCommitIndex
            return
        match = self._SyncObj__raftMatchIndex
        matches = [
            match[node] for node in self._SyncObj__otherNodes if self._counts_for_commit(node)
        ]
        if self._is_voter_itself():
            matches.append(own)
        matches.sort()
        # The lower median is the highest index that a majority has reached.
        commit = matches[(len(matches) - 1) // 2] if matches else 0
        commit = min(commit, own)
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

    def _step_down_alone(self) -> None:
        """Step down if no majority responded within the maximum election timeout."""
        if not self._has_heard_majority(self.conf.raftMaxTimeout):
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftLeader = None
            self._put_off_election()

    def _step_down_stuck(self) -> None:
        """Step down if the disk hangs, since heartbeats would otherwise prevent an election.

        The durability gate holds back this replica's vote requests until the disk recovers.
        """
        journal, now = self._SyncObj__raftLog, self.now()
        if journal.durable_mark != self._moved[0] or journal.durable_mark == journal.mark:
            self._moved = (journal.durable_mark, now)
        elif (
            self._SyncObj__raftState == LEADER
            and now - self._moved[1] > STALL_ELECTIONS * self.conf.raftMaxTimeout
            and not self._is_majority(self._with_itself(()))
        ):
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftLeader = None
            self._put_off_election()

    def _has_heard_majority(self, seconds: float) -> bool:
        """Return whether a majority responded within the last `seconds`."""
        since = self.now() - seconds
        heard = [node for node, at in self._SyncObj__lastResponseTime.items() if at > since]
        return self._is_majority(self._with_itself(heard))

    # Shared helpers

    def _busy_until(self) -> float:
        """Return the end of the grace period for applying a large entry."""
        return self.now() + BUSY_ELECTIONS * float(self.conf.raftMaxTimeout)

    def _put_off_election(self) -> None:
        self._SyncObj__raftElectionDeadline = self.now() + self._SyncObj__generateRaftTimeout()

    def _in_order(self) -> list[Any]:
        """Return the other members in a deterministic order."""
        return sorted(self._SyncObj__otherNodes, key=lambda node: str(node.id))

    def _last(self) -> tuple[int, int]:
        _, index, term = self._SyncObj__raftLog[-1]
        return index, term

    def _term_at(self, index: int) -> int:
        """Return the term of a retained entry or of the last compacted one, otherwise -1."""
        return int(self._SyncObj__raftLog.term_at(index))

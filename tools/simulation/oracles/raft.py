"""Check Raft's safety properties against each replica's log, role and messages."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from zlib import crc32

from raftalloc.raft.membership import MEMBERSHIP, decode, voter_ids
from tools.simulation.oracles.violation import Violation

if TYPE_CHECKING:
    from tools.simulation.replica import ReplicaProcess


@dataclass(slots=True)
class _ObservedLog:
    """The last observed log of a replica, as (term, digest) from index 1.

    Entries before `first` were compacted, and are filled in from the committed log.
    """

    entries: list[tuple[int, int]]
    commit: int = 1
    first: int = 1
    voters: frozenset[str] = frozenset()
    version: tuple[int, ...] = ()


class RaftOracle:
    """Inspects a replica after each of its ticks and messages."""

    def __init__(self) -> None:
        self.leaders: dict[int, str] = {}
        self.votes: dict[tuple[str, bytes, int], str] = {}
        self._entries: dict[tuple[int, int], tuple[int, int]] = {}
        self._committed: dict[int, tuple[int, int, int]] = {1: (0, crc32(b"\x01"), 0)}
        self._seen: dict[str, _ObservedLog] = {}

    def on_restart(self, replica_id: str) -> None:
        """Forget a replica's volatile state."""
        if replica_id in self._seen:
            self._seen[replica_id].commit = 1
            self._seen[replica_id].voters = frozenset()
            self._seen[replica_id].version = ()

    def on_disk_lost(self, replica_id: str) -> None:
        """Forget a replica that has lost its disk."""
        self._seen.pop(replica_id, None)

    def inspect(self, process: ReplicaProcess) -> None:
        core = process.raft.core
        if core is None:
            return
        seen = self._seen.get(process.replica_id)
        if seen is None:
            seen = self._seen[process.replica_id] = _ObservedLog([])
        journal = core.journal
        term, commit = core.raft.term, core.raft.commit_index
        # Every log change advances the sequence number. Most ticks change nothing.
        version = (journal.change_sequence, term, commit, core.raft.role)
        if version == seen.version:
            return
        seen.version = version
        self._track_log(process, journal, seen)
        if core.raft.is_leader and self.leaders.get(term) != process.replica_id:
            self._check_new_leader(process.replica_id, term, seen)
            self._check_election(process, term)
        if commit > seen.commit:
            self._check_commit(process, term, commit, seen)
        seen.voters = voter_ids(process.raft.members)

    def on_sent(self, process: ReplicaProcess, receiver: str, message: dict[str, Any]) -> None:
        """Check that votes and acknowledged entries are durable when the message is sent."""
        kind, term, sender = message["type"], message.get("term", 0), process.replica_id
        journal = process.raft.core.journal
        disk_term, disk_vote = journal.durable_vote
        if kind in ("request_vote", "response_vote"):
            candidate = sender if kind == "request_vote" else receiver
            self._record_vote(sender, journal.incarnation, term, candidate)
            is_durable = disk_term > term or (disk_term, disk_vote) == (term, candidate)
        elif (kind == "next_node_idx" and message["success"]) or (
            kind == "snapshot_answer" and message["taken"]
        ):
            # A later term may have truncated entries that were durable when acknowledged.
            is_durable = (
                process.raft.term > term or journal.durable_index >= message["next_node_idx"] - 1
            )
        else:
            return
        if not is_durable:
            detail = f"{sender} sends {kind} in term {term} to {receiver} before it is durable"
            raise Violation("durability", detail)

    def _check_election(self, process: ReplicaProcess, term: int) -> None:
        """Check that a majority of the configured incarnations voted for the leader."""
        voters = [member for member in process.raft.members if member.is_voter]
        if [member.replica_id for member in voters] == [process.replica_id]:
            return  # A sole voter sends no message that would show its vote.
        votes = [
            member.replica_id
            for member in voters
            if self.votes.get((member.replica_id, member.incarnation, term)) == process.replica_id
        ]
        if 2 * len(votes) <= len(voters):
            detail = (
                f"{process.replica_id} leads in term {term} by {len(votes)} of {len(voters)} votes"
            )
            raise Violation("election-quorum", detail)

    def _record_vote(self, voter: str, incarnation: bytes, term: int, candidate: str) -> None:
        before = self.votes.setdefault((voter, incarnation, term), candidate)
        if before != candidate:
            raise Violation(
                "single-vote", f"{voter} votes for {before} and {candidate} in term {term}"
            )

    def _check_configuration(self, process: ReplicaProcess, begin: int, end: int) -> None:
        """Check that the last configuration among the new entries is in effect."""
        journal = process.raft.core.journal
        for index in range(end, max(begin, journal.first_index - 1), -1):
            command = journal[index - journal.first_index][0]
            if command[:1] == MEMBERSHIP:
                if process.raft.members != decode(command[1:]):
                    detail = f"{process.replica_id} does not use the configuration of entry {index}"
                    raise Violation("configuration", detail)
                return

    def _track_log(self, process: ReplicaProcess, journal: Any, seen: _ObservedLog) -> None:
        """Update `seen` from the journal, checking the entries that changed."""
        entries, first, size = seen.entries, journal.first_index, journal.last_index
        replica_id = process.replica_id
        if first != seen.first:
            self._check_compaction(replica_id, journal, seen)
        if size == len(entries) and size and journal.term_at(size) == entries[-1][0]:
            return
        del entries[size:]
        at = size
        appended: list[tuple[int, int]] = []
        while at >= first:
            data, _, term = journal[at - first]
            if at <= len(entries) and entries[at - 1][0] == term:
                break
            appended.append((term, crc32(data)))
            at -= 1
        del entries[at:]
        entries.extend(reversed(appended))
        self._check_configuration(process, at, size)
        for index in range(at + 1, size + 1):
            term, digest = entries[index - 1]
            before = entries[index - 2][0] if index > 1 else 0
            known = self._entries.setdefault((index, term), (digest, before))
            if known != (digest, before):
                detail = f"entry {index} of term {term} differs on {replica_id}"
                raise Violation("log-matching", detail)
        if size < seen.commit or any(
            self._committed.get(index, (term, 0, 0))[0] != term
            for index, term in enumerate((term for term, _ in entries[at : seen.commit]), at + 1)
        ):
            detail = f"{replica_id} truncated its log after {at}, committed up to {seen.commit}"
            raise Violation("commit-safety", detail)

    def _check_compaction(self, replica_id: str, journal: Any, seen: _ObservedLog) -> None:
        """Check that only committed entries were compacted, and that the last one's term is kept."""
        before, first = seen.first, journal.first_index
        known = self._committed.get(first - 1, (0, 0, 0))
        if first > 1 and known[0] != journal.term_at(first - 1):
            detail = f"{replica_id} compacts up to {first - 1}, of term {journal.term_at(first - 1)}, uncommitted"
            raise Violation("commit-safety", detail)
        for index in range(min(before, len(seen.entries) + 1), first):
            if index not in self._committed:
                raise Violation(
                    "commit-safety", f"{replica_id} compacts {index}, which is not committed"
                )
            seen.entries[index - 1 : index] = [self._committed[index][:2]]
        seen.first = first

    def _check_new_leader(self, replica_id: str, term: int, seen: _ObservedLog) -> None:
        other = self.leaders.setdefault(term, replica_id)
        if other != replica_id:
            raise Violation("election-safety", f"{other} and {replica_id} lead in term {term}")
        for index, (entry_term, digest, in_term) in self._committed.items():
            if in_term >= term:
                continue
            if index > len(seen.entries) or seen.entries[index - 1] != (entry_term, digest):
                detail = f"{replica_id} leads in term {term} without entry {index}, committed in {in_term}"
                raise Violation("leader-completeness", detail)

    def _check_commit_quorum(
        self, process: ReplicaProcess, commit: int, before: frozenset[str]
    ) -> None:
        """Check that the entry is durable on a majority.

        The leader may promote a learner in the tick that commits, so a majority of the previously
        observed voters (`before`) also counts.
        """
        core = process.raft.core
        if not core.raft.is_leader:
            return
        voters = voter_ids(process.raft.members)
        held = {node.id for node, match in core.raft.match_index.items() if match >= commit}
        if core.journal.durable_index >= commit:
            held.add(process.replica_id)
        copies = len(voters & held)
        if 2 * copies <= len(voters) and 2 * len(before & held) <= len(before):
            detail = f"{process.replica_id} commits {commit} with {copies} of {len(voters)} copies"
            raise Violation("durability", detail)

    def _check_commit(
        self, process: ReplicaProcess, term: int, commit: int, seen: _ObservedLog
    ) -> None:
        replica_id = process.replica_id
        if commit > len(seen.entries):
            detail = f"{replica_id} commits up to {commit}, its log ends at {len(seen.entries)}"
            raise Violation("commit-safety", detail)
        self._check_commit_quorum(process, commit, seen.voters)
        for index in range(seen.commit + 1, commit + 1):
            entry_term, digest = seen.entries[index - 1]
            known = self._committed.setdefault(index, (entry_term, digest, term))
            if known[:2] != (entry_term, digest):
                detail = f"{replica_id} commits entry {index} of term {entry_term}, not of term {known[0]}"
                raise Violation("commit-safety", detail)
        seen.commit = commit

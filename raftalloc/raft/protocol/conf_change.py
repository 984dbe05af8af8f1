"""Membership changes, one voter at a time.

The latest configuration in the log is in effect, committed or not. A new change requires that the
previous one and an entry of the leader's term have committed (Raft dissertation, 4.1, with the 2015
correction). The leader promotes learners that catch up. A leader that is no longer a voter does not
count itself; once that change commits, it promotes itself if it is a learner and steps down if it
was removed.

Responses count only if they carry the member's configured incarnation. Requests from non-members
are handled too, unless a leader is active: the sender may have been added by entries that this
replica lacks. See `HandlersMixin.handle` and `transport.accept_limits`.

A removed replica never receives the entry that removes it. Its peers notify it when that entry
commits and whenever it requests a pre-vote.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from raftalloc.errors import Rejected
from raftalloc.raft import membership
from raftalloc.raft.membership import CHANGE_UNDER_WAY, MEMBERSHIP, QUORUM_AT_RISK
from raftalloc.raft.protocol.quorum import FOLLOWER, LEADER
from raftalloc.raft.protocol.read_index import Reading

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftalloc.ports import Seat
    from raftalloc.raft.membership import Seats
    from raftalloc.raft.wal.log_state import Entry as LogEntry

    Answer = Callable[[object, Exception | None], None]

logger = logging.getLogger(__name__)

ANSWERS: Final = ("next_node_idx", "response_vote", "pre_vote_answer", "snapshot_answer")
"""Messages that count towards a quorum and must therefore carry the right incarnation."""

_MEMBERSHIP_KIND: Final = MEMBERSHIP[0]


@dataclass(slots=True)
class _Round:
    """A learner's attempt to reach the index that was last when the round started."""

    goal: int
    began: float


class Seating(Reading):
    """Tracks the configurations in the log and makes membership changes."""

    _SyncObj__raftNextIndex: dict[Any, int]

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._configurations: list[tuple[int, Seats]] = []
        self._voting: frozenset[str] | None = None
        self._incarnations: dict[str, bytes] = {}
        self._heard_incarnations: dict[str, bytes] = {}
        self.strangers: set[str] = set()
        """Members whose latest response carried the wrong incarnation."""
        self._rounds: dict[str, _Round] = {}
        self._left: list[Any] = []
        self._is_gone = False
        super().__init__(*arguments, **options)

    # Configuration tracking

    @property
    def replica_id(self) -> str:
        """This replica's id."""
        own: str = self._SyncObj__selfNode.id
        return own

    @property
    def incarnation(self) -> bytes:
        """The random id of this replica's data directory."""
        return b""

    @property
    def seats(self) -> Seats:
        """The configuration in effect; empty before bootstrap."""
        return self._configurations[-1][1] if self._configurations else ()

    @property
    def decided_seats(self) -> Seats:
        """The latest committed configuration."""
        return self._decided()[1]

    def _decided(self) -> tuple[int, Seats]:
        """Return the latest committed configuration as (index, members)."""
        since = self._SyncObj__raftCommitIndex
        return next((each for each in reversed(self._configurations) if each[0] <= since), (0, ()))

    @property
    def has_seat(self) -> bool:
        """Whether the configuration accepts this incarnation as a voter or learner."""
        return not self._is_gone and self._is_seated(self.seats)

    @property
    def is_removed(self) -> bool:
        """Whether this replica was removed. False for a leader until it steps down."""
        return self._is_gone and self._SyncObj__raftState != LEADER

    def _is_seated(self, seats: Seats) -> bool:
        seat = membership.seat_of(seats, self.replica_id)
        return seat is not None and seat.incarnation in (b"", self.incarnation)

    def _without_seat(self, node: Any) -> dict[str, Any]:
        """Return response fields telling a non-member which configuration excludes it."""
        index, seats = self._decided()
        is_member = not seats or membership.seat_of(seats, node.id) is not None
        return {} if is_member else {"gone": index}

    def _hear_of_seat(self, message: dict[str, Any]) -> None:
        """Accept a removal notice only if it is newer than our configuration.

        A lagging peer may not know that this replica has been added.
        """
        since = self._configurations[-1][0] if self._configurations else 0
        if message.get("gone", 0) > since and not self._is_gone:
            logger.warning("replica %s was removed from the cluster", self.replica_id)
            self._is_gone = True

    def members_at(self, index: int) -> bytes:
        """Encode the configuration as of `index` for a snapshot; empty if there was none."""
        found: Seats = ()
        for since, seats in self._configurations:
            if since <= index:
                found = seats
        return membership.encode(found) if found else b""

    def restore_members(self, index: int, members: bytes) -> None:
        """Replace the configurations up to `index` with the one from an installed snapshot."""
        if members:
            last = self._SyncObj__raftLog.last_index
            later = [each for each in self._configurations if index < each[0] <= last]
            self._configurations = [(index, membership.decode(members)), *later]
            self.take_seats()

    def find_members(self) -> None:
        """Read the configurations from the recovered log. Called once."""
        log = self._SyncObj__raftLog
        if log.base_members:
            found = membership.decode(log.base_members)
            self._configurations = [(log.first_index - 1, found)]
        for command, index, _ in log[:]:
            if command[:1] == MEMBERSHIP:
                self._configurations.append((index, membership.decode(command[1:])))
        self.take_seats()

    def _appended(self, entries: Sequence[LogEntry]) -> None:
        """Apply any configurations among the entries that a follower appended."""
        for command, index, _ in entries:
            if command[0] == _MEMBERSHIP_KIND:
                self._configurations.append((index, membership.decode(command[1:])))
                self.take_seats()

    def _cut(self, index: int) -> None:
        """Undo the configurations at or after `index`."""
        if self._configurations and self._configurations[-1][0] >= index:
            kept = [each for each in self._configurations if each[0] < index]
            self._configurations = kept
            self.take_seats()

    def take_seats(self) -> None:
        """Update the voters and peers to match the latest configuration."""
        if not self._configurations:
            return
        seats = {seat.replica_id: seat for seat in self.seats}
        # A new member first replays configurations that predate it. That is not a removal.
        self._is_gone = self.replica_id not in seats and any(
            self._is_seated(known) for _, known in self._configurations
        )
        before, self._voting = self._incarnations, membership.voters_of(self.seats)
        self._incarnations = {name: seat.incarnation for name, seat in seats.items()}
        for node in self._in_order():
            if node.id not in seats:
                self._SyncObj__otherNodes.discard(node)
                self._forget(node)
            elif self._incarnations[node.id] not in (
                before.get(node.id, b""),
                self._heard_incarnations.get(node.id, b""),
            ):
                self._forget(node)
        here = {node.id: node for node in self._SyncObj__otherNodes}
        for name, seat in seats.items():
            if name == self.replica_id:
                continue
            if name not in here:
                node = self.node_of(seat)
                self._left = [each for each in self._left if each != node]
                self._SyncObj__otherNodes.add(node)
                self._welcome(node)
        self.on_seats()

    def node_of(self, seat: Seat) -> Any:
        """Register a member with the transport and return its node."""
        raise NotImplementedError

    def is_named(self, node: Any) -> bool:
        """Return whether the local `cluster.toml` lists a node that old entries may omit."""
        raise NotImplementedError

    def on_seats(self) -> None:
        """React to a configuration change."""

    def _welcome(self, node: Any) -> None:
        self._SyncObj__raftNextIndex[node] = self._last()[0] + 1
        self._SyncObj__raftMatchIndex[node] = 0
        self._SyncObj__lastResponseTime[node] = self.now()

    def _forget(self, node: Any) -> None:
        """Discard the acknowledgements and votes of a removed or wiped peer."""
        self._heard_incarnations.pop(node.id, None)
        self.strangers.discard(str(node.id))
        self._rounds.pop(node.id, None)
        self._echoes.pop(node, None)
        self._voters[1].discard(node)
        if node in self._SyncObj__otherNodes:
            self._welcome(node)
            return
        self._left.append(node)
        self._SyncObj__raftNextIndex.pop(node, None)
        self._SyncObj__raftMatchIndex.pop(node, None)
        self._SyncObj__lastResponseTime.pop(node, None)

    def drop_links(self) -> None:
        """Disconnect removed peers once their removal commits, except the current leader."""
        gone = [node for node in self._left if node != self._SyncObj__raftLeader]
        self._left = [node for node in self._left if node not in gone]
        for node in gone:
            self._tell_gone(node)
            if not self.is_named(node):
                self._SyncObj__transport.dropNode(node)

    def _tell_gone(self, node: Any) -> None:
        """Send an unsolicited removal notice, because a learner never requests pre-votes."""
        said = self._without_seat(node)
        if said:
            answer = {"type": "pre_vote_answer", "term": 0, "granted": False, "current": 0, **said}
            self._SyncObj__transport.send(node, answer)

    def progress(self) -> dict[str, tuple[int, float]]:
        """Return (match index, seconds since last response) for each peer."""
        now, heard = self.now(), self._SyncObj__lastResponseTime
        return {
            str(node.id): (self._SyncObj__raftMatchIndex.get(node, 0), now - heard.get(node, now))
            for node in self._in_order()
        }

    # Voting rights

    def _is_voter(self, node: Any) -> bool:
        return self._voting is None or node.id in self._voting

    def _is_voter_itself(self) -> bool:
        return self._voting is None or self.replica_id in self._voting

    def _with_itself(self, nodes: Iterable[Any]) -> int:
        voting = self._voting
        if voting is None:
            return len(list(nodes)) + 1
        return sum([node.id in voting for node in nodes]) + (self.replica_id in voting)

    def _may_lead(self) -> bool:
        """Return whether this incarnation votes in the latest or the committed configuration.

        Until its removal commits, a voter may hold the longest log and so be the only electable
        replica (Raft dissertation, 4.2.2).
        """
        return self._has_vote_in(self.seats) or self._has_vote_in(self.decided_seats)

    def _has_vote_in(self, seats: Seats) -> bool:
        return self._is_seated(seats) and self.replica_id in membership.voters_of(seats)

    def _may_vote(self) -> bool:
        """Require a configuration: without one, this replica may have lost earlier votes."""
        return bool(self._configurations)

    def _counts(self, node: Any, message: dict[str, Any]) -> bool:
        """Record the sender's incarnation and return whether its response counts."""
        if node not in self._SyncObj__otherNodes:
            return False
        heard = message.get("inc", b"")
        if not self._has_seat(node, heard):
            self.strangers.add(str(node.id))
            return False
        self.strangers.discard(str(node.id))
        if self._heard_incarnations.setdefault(node.id, heard) != heard:
            # The learner was wiped again.
            self._forget(node)
            self._heard_incarnations[node.id] = heard
        return True

    def _has_seat(self, node: Any, incarnation: bytes) -> bool:
        """Compare with the configured incarnation. An unbound member accepts any."""
        return self._incarnations.get(node.id, b"") in (b"", incarnation)

    # Changes on the leader

    def check_change(self) -> None:
        """Raise `Rejected` if the previous change is not committed."""
        since = self._configurations[-1][0] if self._configurations else 0
        if self._is_changing(since):
            raise Rejected(
                CHANGE_UNDER_WAY,
                f"the membership change at index {since} is not committed yet",
                remedy="try again in a moment",
            )

    def _is_changing(self, since: int) -> bool:
        return since > self._SyncObj__raftCommitIndex

    def check_quorum(self, seats: Seats) -> None:
        """Raise `Rejected` if the configuration would have no reachable majority."""
        voters = membership.voters_of(seats)
        since = self.now() - self.conf.raftMaxTimeout
        there = {node.id for node, at in self._SyncObj__lastResponseTime.items() if at > since}
        there = (there | {self.replica_id}) & voters
        if 2 * len(there) <= len(voters):
            raise Rejected(
                QUORUM_AT_RISK,
                f"only {len(there)} of the {len(voters)} voters after this change are reachable",
                field="replica_id",
                remedy="start the unreachable replicas first",
                numbers={"voters": len(voters), "answering": len(there)},
            )

    def change_seats(self, seats: Seats, answer: Answer | None) -> int:
        """Append and apply a configuration. Leader only, after `check_no_pending_change`."""
        term, index = self._SyncObj__raftCurrentTerm, self._last()[0] + 1
        command = MEMBERSHIP + membership.encode(seats)
        self._SyncObj__raftLog.add(command, index, term)
        if answer is not None:
            self.call_back(index, term, answer)
        self._configurations.append((index, seats))
        self.take_seats()
        self._SyncObj__sendAppendEntries()
        return index

    def call_back(self, index: int, term: int, answer: Answer) -> None:
        """Register a callback for when the entry, or one that overwrote it, is applied."""
        raise NotImplementedError

    def look_after_members(self) -> None:
        """Promote caught-up learners, or step down if removed. Acts only on the leader."""
        if self._SyncObj__raftState != LEADER or not self._configurations:
            return
        if self._is_changing(self._configurations[-1][0]):
            return
        if self.replica_id not in self._incarnations:
            self._leave()
            return
        if self._voting is not None and len(self._voting) == len(self._incarnations):
            return  # no learners
        if self._term_at(self._SyncObj__raftCommitIndex) != self._SyncObj__raftCurrentTerm:
            return
        if not self._is_voter_itself():
            # The leader itself was replaced. It has kept its log and votes, so promotion is safe.
            self._promote(self.replica_id, self.incarnation)
            return
        for node in self._in_order():
            if not self._is_voter(node) and self._keeps_up(node):
                self._promote(node.id, self._heard_incarnations.get(node.id, b""))
                return

    def _promote(self, replica_id: str, incarnation: bytes) -> None:
        logger.info("replica %s has caught up; promoting it to voter", replica_id)
        self.change_seats(membership.promoted(self.seats, replica_id, incarnation), None)

    def _leave(self) -> None:
        """Transfer leadership and step down after this replica's removal has committed."""
        logger.info("replica %s was removed from the cluster; stepping down", self.replica_id)
        self.hand_over()
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None

    def hand_over(self, to_replica_id: str = "") -> bool:
        """Ask the named voter, or any, to campaign if up to date. Return whether one was asked."""
        last, match = self._last()[0], self._SyncObj__raftMatchIndex
        for node in self._in_order():
            is_wanted = to_replica_id in ("", node.id)
            if is_wanted and self._is_voter(node) and match.get(node, 0) == last:
                message = {"type": "timeout_now", "term": self._SyncObj__raftCurrentTerm}
                return bool(self._SyncObj__transport.send(node, message))
        return False

    def _keeps_up(self, node: Any) -> bool:
        """Return whether a learner finished a catch-up round within one election timeout."""
        if node.id not in self._heard_incarnations:
            return False
        now, match = self.now(), self._SyncObj__raftMatchIndex[node]
        current = self._rounds.get(node.id)
        if current is None or match >= current.goal:
            if current is not None and now - current.began < self.conf.raftMinTimeout:
                return True
            self._rounds[node.id] = _Round(self._last()[0], now)
        return False

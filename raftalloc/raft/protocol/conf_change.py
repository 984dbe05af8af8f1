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
from raftalloc.raft.protocol.read_index import ReadIndexMixin

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftalloc.ports import RaftMember
    from raftalloc.raft.membership import Configuration
    from raftalloc.raft.wal.log_state import Entry as LogEntry

    ResultCallback = Callable[[object, Exception | None], None]

logger = logging.getLogger(__name__)

RESPONSE_TYPES: Final = ("next_node_idx", "response_vote", "pre_vote_answer", "snapshot_answer")
"""Messages that count towards a quorum and must therefore carry the right incarnation."""

_MEMBERSHIP_KIND: Final = MEMBERSHIP[0]


@dataclass(slots=True)
class _CatchUpRound:
    """A learner's attempt to reach the index that was last when the round started."""

    target_index: int
    started_at: float


class ConfChangeMixin(ReadIndexMixin):
    """Tracks the configurations in the log and makes membership changes."""

    _SyncObj__raftNextIndex: dict[Any, int]

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._configurations: list[tuple[int, Configuration]] = []
        self._voter_ids: frozenset[str] | None = None
        self._incarnations: dict[str, bytes] = {}
        self._reported_incarnations: dict[str, bytes] = {}
        self.mismatched_members: set[str] = set()
        """Members whose latest response carried the wrong incarnation."""
        self._catch_up_rounds: dict[str, _CatchUpRound] = {}
        self._removed_peers: list[Any] = []
        self._was_removed = False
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
    def members(self) -> Configuration:
        """The configuration in effect; empty before bootstrap."""
        return self._configurations[-1][1] if self._configurations else ()

    @property
    def committed_members(self) -> Configuration:
        """The latest committed configuration."""
        return self._committed_configuration()[1]

    def _committed_configuration(self) -> tuple[int, Configuration]:
        """Return the latest committed configuration as (index, members)."""
        commit_index = self._SyncObj__raftCommitIndex
        return next(
            (item for item in reversed(self._configurations) if item[0] <= commit_index), (0, ())
        )

    @property
    def is_member(self) -> bool:
        """Whether the configuration accepts this incarnation as a voter or learner."""
        return not self._was_removed and self._is_member_of(self.members)

    @property
    def is_removed(self) -> bool:
        """Whether this replica was removed. False for a leader until it steps down."""
        return self._was_removed and self._SyncObj__raftState != LEADER

    def _is_member_of(self, members: Configuration) -> bool:
        member = membership.find_member(members, self.replica_id)
        return member is not None and member.incarnation in (b"", self.incarnation)

    def _removal_notice(self, node: Any) -> dict[str, Any]:
        """Return response fields telling a non-member which configuration excludes it."""
        index, members = self._committed_configuration()
        is_member = not members or membership.find_member(members, node.id) is not None
        return {} if is_member else {"gone": index}

    def _on_removal_notice(self, message: dict[str, Any]) -> None:
        """Accept a removal notice only if it is newer than our configuration.

        A lagging peer may not know that this replica has been added.
        """
        conf_index = self._configurations[-1][0] if self._configurations else 0
        if message.get("gone", 0) > conf_index and not self._was_removed:
            logger.warning("replica %s was removed from the cluster", self.replica_id)
            self._was_removed = True

    def members_at(self, index: int) -> bytes:
        """Encode the configuration as of `index` for a snapshot; empty if there was none."""
        configuration: Configuration = ()
        for conf_index, members in self._configurations:
            if conf_index <= index:
                configuration = members
        return membership.encode(configuration) if configuration else b""

    def restore_members(self, index: int, members: bytes) -> None:
        """Replace the configurations up to `index` with the one from an installed snapshot."""
        if members:
            last = self._SyncObj__raftLog.last_index
            later = [item for item in self._configurations if index < item[0] <= last]
            self._configurations = [(index, membership.decode(members)), *later]
            self.apply_configuration()

    def load_configurations(self) -> None:
        """Read the configurations from the recovered log. Called once."""
        log = self._SyncObj__raftLog
        if log.base_members:
            configuration = membership.decode(log.base_members)
            self._configurations = [(log.first_index - 1, configuration)]
        for command, index, _ in log[:]:
            if command[:1] == MEMBERSHIP:
                self._configurations.append((index, membership.decode(command[1:])))
        self.apply_configuration()

    def _on_entries_appended(self, entries: Sequence[LogEntry]) -> None:
        """Apply any configurations among the entries that a follower appended."""
        for command, index, _ in entries:
            if command[0] == _MEMBERSHIP_KIND:
                self._configurations.append((index, membership.decode(command[1:])))
                self.apply_configuration()

    def _on_log_truncated(self, index: int) -> None:
        """Undo the configurations at or after `index`."""
        if self._configurations and self._configurations[-1][0] >= index:
            kept = [item for item in self._configurations if item[0] < index]
            self._configurations = kept
            self.apply_configuration()

    def apply_configuration(self) -> None:
        """Update the voters and peers to match the latest configuration."""
        if not self._configurations:
            return
        members = {member.replica_id: member for member in self.members}
        # A new member first replays configurations that predate it. That is not a removal.
        self._was_removed = self.replica_id not in members and any(
            self._is_member_of(known) for _, known in self._configurations
        )
        before, self._voter_ids = self._incarnations, membership.voter_ids(self.members)
        self._incarnations = {name: member.incarnation for name, member in members.items()}
        for node in self._sorted_peers():
            if node.id not in members:
                self._SyncObj__otherNodes.discard(node)
                self._reset_peer(node)
            elif self._incarnations[node.id] not in (
                before.get(node.id, b""),
                self._reported_incarnations.get(node.id, b""),
            ):
                self._reset_peer(node)
        peers = {node.id: node for node in self._SyncObj__otherNodes}
        for name, member in members.items():
            if name == self.replica_id:
                continue
            if name not in peers:
                node = self.register_peer(member)
                self._removed_peers = [item for item in self._removed_peers if item != node]
                self._SyncObj__otherNodes.add(node)
                self._init_progress(node)
        self.on_configuration_changed()

    def register_peer(self, member: RaftMember) -> Any:
        """Register a member with the transport and return its node."""
        raise NotImplementedError

    def is_static_peer(self, node: Any) -> bool:
        """Return whether the local `cluster.toml` lists a node that old entries may omit."""
        raise NotImplementedError

    def on_configuration_changed(self) -> None:
        """React to a configuration change."""

    def _init_progress(self, node: Any) -> None:
        self._SyncObj__raftNextIndex[node] = self._last_index_and_term()[0] + 1
        self._SyncObj__raftMatchIndex[node] = 0
        self._SyncObj__lastResponseTime[node] = self.now()

    def _reset_peer(self, node: Any) -> None:
        """Discard the acknowledgements and votes of a removed or wiped peer."""
        self._reported_incarnations.pop(node.id, None)
        self.mismatched_members.discard(str(node.id))
        self._catch_up_rounds.pop(node.id, None)
        self._acked_rounds.pop(node, None)
        self._votes[1].discard(node)
        if node in self._SyncObj__otherNodes:
            self._init_progress(node)
            return
        self._removed_peers.append(node)
        self._SyncObj__raftNextIndex.pop(node, None)
        self._SyncObj__raftMatchIndex.pop(node, None)
        self._SyncObj__lastResponseTime.pop(node, None)

    def disconnect_removed_peers(self) -> None:
        """Disconnect removed peers once their removal commits, except the current leader."""
        removed = [node for node in self._removed_peers if node != self._SyncObj__raftLeader]
        self._removed_peers = [node for node in self._removed_peers if node not in removed]
        for node in removed:
            self._send_removal_notice(node)
            if not self.is_static_peer(node):
                self._SyncObj__transport.dropNode(node)

    def _send_removal_notice(self, node: Any) -> None:
        """Send an unsolicited removal notice, because a learner never requests pre-votes."""
        notice = self._removal_notice(node)
        if notice:
            response = {
                "type": "pre_vote_answer",
                "term": 0,
                "granted": False,
                "current": 0,
                **notice,
            }
            self._SyncObj__transport.send(node, response)

    def progress(self) -> dict[str, tuple[int, float]]:
        """Return (match index, seconds since last response) for each peer."""
        now, responded_at = self.now(), self._SyncObj__lastResponseTime
        return {
            str(node.id): (
                self._SyncObj__raftMatchIndex.get(node, 0),
                now - responded_at.get(node, now),
            )
            for node in self._sorted_peers()
        }

    # Voting rights

    def _is_voter(self, node: Any) -> bool:
        return self._voter_ids is None or node.id in self._voter_ids

    def _is_self_voter(self) -> bool:
        return self._voter_ids is None or self.replica_id in self._voter_ids

    def _count_voters_with_self(self, nodes: Iterable[Any]) -> int:
        voting = self._voter_ids
        if voting is None:
            return len(list(nodes)) + 1
        return sum([node.id in voting for node in nodes]) + (self.replica_id in voting)

    def _can_campaign(self) -> bool:
        """Return whether this incarnation votes in the latest or the committed configuration.

        Until its removal commits, a voter may hold the longest log and so be the only electable
        replica (Raft dissertation, 4.2.2).
        """
        return self._has_vote_in(self.members) or self._has_vote_in(self.committed_members)

    def _has_vote_in(self, members: Configuration) -> bool:
        return self._is_member_of(members) and self.replica_id in membership.voter_ids(members)

    def _may_vote(self) -> bool:
        """Require a configuration: without one, this replica may have lost earlier votes."""
        return bool(self._configurations)

    def _accept_response(self, node: Any, message: dict[str, Any]) -> bool:
        """Record the sender's incarnation and return whether its response counts."""
        if node not in self._SyncObj__otherNodes:
            return False
        incarnation = message.get("inc", b"")
        if not self._matches_incarnation(node, incarnation):
            self.mismatched_members.add(str(node.id))
            return False
        self.mismatched_members.discard(str(node.id))
        if self._reported_incarnations.setdefault(node.id, incarnation) != incarnation:
            # The learner was wiped again.
            self._reset_peer(node)
            self._reported_incarnations[node.id] = incarnation
        return True

    def _matches_incarnation(self, node: Any, incarnation: bytes) -> bool:
        """Compare with the configured incarnation. An unbound member accepts any."""
        return self._incarnations.get(node.id, b"") in (b"", incarnation)

    # Changes on the leader

    def check_no_pending_change(self) -> None:
        """Raise `Rejected` if the previous change is not committed."""
        conf_index = self._configurations[-1][0] if self._configurations else 0
        if self._is_uncommitted(conf_index):
            raise Rejected(
                CHANGE_UNDER_WAY,
                f"the membership change at index {conf_index} is not committed yet",
                remedy="try again in a moment",
            )

    def _is_uncommitted(self, conf_index: int) -> bool:
        return conf_index > self._SyncObj__raftCommitIndex

    def check_majority_reachable(self, members: Configuration) -> None:
        """Raise `Rejected` if the configuration would have no reachable majority."""
        voters = membership.voter_ids(members)
        since = self.now() - self.conf.raftMaxTimeout
        reachable = {node.id for node, at in self._SyncObj__lastResponseTime.items() if at > since}
        reachable = (reachable | {self.replica_id}) & voters
        if 2 * len(reachable) <= len(voters):
            raise Rejected(
                QUORUM_AT_RISK,
                f"only {len(reachable)} of the {len(voters)} voters after this change are reachable",
                field="replica_id",
                remedy="start the unreachable replicas first",
                numbers={"voters": len(voters), "answering": len(reachable)},
            )

    def append_configuration(self, members: Configuration, callback: ResultCallback | None) -> int:
        """Append and apply a configuration. Leader only, after `check_no_pending_change`."""
        term, index = self._SyncObj__raftCurrentTerm, self._last_index_and_term()[0] + 1
        command = MEMBERSHIP + membership.encode(members)
        self._SyncObj__raftLog.add(command, index, term)
        if callback is not None:
            self.add_apply_callback(index, term, callback)
        self._configurations.append((index, members))
        self.apply_configuration()
        self._SyncObj__sendAppendEntries()
        return index

    def add_apply_callback(self, index: int, term: int, callback: ResultCallback) -> None:
        """Register a callback for when the entry, or one that overwrote it, is applied."""
        raise NotImplementedError

    def reconcile_membership(self) -> None:
        """Promote caught-up learners, or step down if removed. Acts only on the leader."""
        if self._SyncObj__raftState != LEADER or not self._configurations:
            return
        if self._is_uncommitted(self._configurations[-1][0]):
            return
        if self.replica_id not in self._incarnations:
            self._step_down_after_removal()
            return
        if self._voter_ids is not None and len(self._voter_ids) == len(self._incarnations):
            return  # no learners
        if self._term_at(self._SyncObj__raftCommitIndex) != self._SyncObj__raftCurrentTerm:
            return
        if not self._is_self_voter():
            # The leader itself was replaced. It has kept its log and votes, so promotion is safe.
            self._promote(self.replica_id, self.incarnation)
            return
        for node in self._sorted_peers():
            if not self._is_voter(node) and self._has_caught_up(node):
                self._promote(node.id, self._reported_incarnations.get(node.id, b""))
                return

    def _promote(self, replica_id: str, incarnation: bytes) -> None:
        logger.info("replica %s has caught up; promoting it to voter", replica_id)
        self.append_configuration(
            membership.promote_learner(self.members, replica_id, incarnation), None
        )

    def _step_down_after_removal(self) -> None:
        """Transfer leadership and step down after this replica's removal has committed."""
        logger.info("replica %s was removed from the cluster; stepping down", self.replica_id)
        self.send_timeout_now()
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None

    def send_timeout_now(self, to_replica_id: str = "") -> bool:
        """Ask the named voter, or any, to campaign if up to date. Return whether one was asked."""
        last, match = self._last_index_and_term()[0], self._SyncObj__raftMatchIndex
        for node in self._sorted_peers():
            is_wanted = to_replica_id in ("", node.id)
            if is_wanted and self._is_voter(node) and match.get(node, 0) == last:
                message = {"type": "timeout_now", "term": self._SyncObj__raftCurrentTerm}
                return bool(self._SyncObj__transport.send(node, message))
        return False

    def _has_caught_up(self, node: Any) -> bool:
        """Return whether a learner finished a catch-up round within one election timeout."""
        if node.id not in self._reported_incarnations:
            return False
        now, match = self.now(), self._SyncObj__raftMatchIndex[node]
        current = self._catch_up_rounds.get(node.id)
        if current is None or match >= current.target_index:
            if current is not None and now - current.started_at < self.conf.raftMinTimeout:
                return True
            self._catch_up_rounds[node.id] = _CatchUpRound(self._last_index_and_term()[0], now)
        return False

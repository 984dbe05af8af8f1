"""The cluster configurations in the log, and the peers and voters that follow from them.

The latest configuration in the log is in effect, committed or not. Responses count only if they
carry the member's configured incarnation.

A removed replica never receives the entry that removes it. Its peers notify it when that entry
commits and whenever it requests a pre-vote.

If a log predates incarnations, replace each replica in turn to give it one.
"""

import logging
from typing import TYPE_CHECKING, Final

from raftalloc.raft import membership
from raftalloc.raft.membership import MEMBERSHIP, Peer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftalloc.raft.membership import Configuration
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.durability_gate import DurabilityGate
    from raftalloc.raft.protocol.host import Host
    from raftalloc.raft.transport.base import Message
    from raftalloc.raft.wal.journal import Journal
    from raftalloc.raft.wal.log_state import Entry
    from raftalloc.runtime.ports import RaftMember

logger = logging.getLogger(__name__)

RESPONSE_TYPES: Final = ("next_node_idx", "response_vote", "pre_vote_answer", "snapshot_answer")
"""Messages that count towards a quorum and must therefore carry the right incarnation."""

_MEMBERSHIP_KIND: Final = MEMBERSHIP[0]


class Configurations:
    """Tracks the membership as the log changes, and passes it on to the library.

    Attributes:
        peers: The other members by id, sorted. Before bootstrap, the peers in `cluster.toml`.
        voter_ids: The voters, possibly including this replica.
        reported_incarnations: The incarnation in each peer's accepted responses.
        mismatched_members: Members whose latest response carried the wrong incarnation.
        on_peer_reset: Callbacks that discard the state kept for a removed or wiped peer.
    """

    def __init__(
        self,
        raft: Adapter,
        journal: Journal,
        transport: DurabilityGate,
        host: Host,
        peers: Iterable[Peer],
    ) -> None:
        self._raft = raft
        self._journal = journal
        self._transport = transport
        self._host = host
        self._replica_id = raft.self_node.id
        self._history: list[tuple[int, Configuration]] = []
        self._incarnations: dict[str, bytes] = {}
        self._removed_peers: list[Peer] = []
        self._was_removed = False
        self.peers = {node.id: node for node in sorted(peers)}
        self.voter_ids = frozenset((self._replica_id, *self.peers))
        self.reported_incarnations: dict[str, bytes] = {}
        self.mismatched_members: set[str] = set()
        self.on_peer_reset: list[Callable[[Peer], None]] = []
        for node in self.peers.values():
            self._init_progress(node)
        self._publish()

    # The current configuration

    @property
    def members(self) -> Configuration:
        """The configuration in effect; empty before bootstrap."""
        return self._history[-1][1] if self._history else ()

    @property
    def index(self) -> int:
        """The log index of the configuration in effect."""
        return self._history[-1][0] if self._history else 0

    @property
    def committed_members(self) -> Configuration:
        """The latest committed configuration."""
        return self.members_as_of(self._raft.commit_index)

    def members_as_of(self, index: int) -> Configuration:
        """Return the configuration in effect at `index`; empty if there was none."""
        return self._as_of(index)[1]

    def encode_as_of(self, index: int) -> bytes:
        """Encode the configuration as of `index` for a snapshot; empty if there was none."""
        members = self.members_as_of(index)
        return membership.encode(members) if members else b""

    def _as_of(self, index: int) -> tuple[int, Configuration]:
        return next((item for item in reversed(self._history) if item[0] <= index), (0, ()))

    @property
    def is_member(self) -> bool:
        """Whether the configuration accepts this incarnation as a voter or learner."""
        return not self._was_removed and self._is_member_of(self.members)

    @property
    def is_removed(self) -> bool:
        """Whether this replica was removed. False for a leader until it steps down."""
        return self._was_removed and not self._raft.is_leader

    def _is_member_of(self, members: Configuration) -> bool:
        member = membership.find_member(members, self._replica_id)
        return member is not None and member.incarnation in (b"", self._journal.incarnation)

    # Voting rights

    def is_quorum(self, nodes: Iterable[str] = ()) -> bool:
        """Return whether this replica and `nodes` include a majority of the voters."""
        return 2 * len(self.voter_ids & {self._replica_id, *nodes}) > len(self.voter_ids)

    def responsive_peers(self, seconds: float) -> list[Peer]:
        """Return the peers that responded to this leader within the last `seconds`."""
        since = self._raft.now() - seconds
        responded_at = self._raft.responded_at
        return [node for node in self.peers.values() if responded_at[node] > since]

    def was_voter(self, replica_id: str) -> bool:
        """Return whether the known configurations show the member as a voter since it was last added."""
        for _, members in reversed(self._history):
            member = membership.find_member(members, replica_id)
            if member is None:
                return False
            if member.is_voter:
                return True
        return False

    def may_campaign(self) -> bool:
        """Return whether this incarnation votes in the latest or the committed configuration.

        Until its removal commits, a voter may hold the longest log and so be the only electable
        replica (Raft dissertation, 4.2.2).
        """
        return any(
            self._is_member_of(members) and self._replica_id in membership.voter_ids(members)
            for members in (self.members, self.committed_members)
        )

    def may_vote(self) -> bool:
        """Require a configuration: without one, this replica may have lost earlier votes."""
        return bool(self._history)

    def accept_response(self, node: Peer, message: Message) -> bool:
        """Record the sender's incarnation and return whether its response counts."""
        if node not in self.peers:
            return False
        incarnation = message.get("inc", b"")
        if not self._matches_incarnation(node, incarnation):
            self.mismatched_members.add(node.id)
            return False
        self.mismatched_members.discard(node.id)
        if self.reported_incarnations.setdefault(node.id, incarnation) != incarnation:
            # The learner was wiped again.
            self._reset_peer(node)
            self.reported_incarnations[node.id] = incarnation
        return True

    def _matches_incarnation(self, node: Peer, incarnation: bytes) -> bool:
        """Compare with the configured incarnation. An unbound member accepts any."""
        return self._incarnations.get(node.id, b"") in (b"", incarnation)

    # Changes to the log

    def load(self) -> None:
        """Read the configurations from the recovered log. Called once."""
        journal = self._journal
        if journal.base_members:
            self._history = [(journal.first_index - 1, membership.decode(journal.base_members))]
        for command, index, _ in journal[:]:
            if command[:1] == MEMBERSHIP:
                self._history.append((index, membership.decode(command[1:])))
        self._activate()

    def restore(self, index: int, members: bytes) -> None:
        """Replace the configurations up to `index` with one from bootstrap or a snapshot."""
        if members:
            last = self._journal.last_index
            later = [item for item in self._history if index < item[0] <= last]
            self._history = [(index, membership.decode(members)), *later]
            self._activate()

    def on_appended(self, entries: Sequence[Entry]) -> None:
        """Activate any configurations among new entries."""
        for command, index, _ in entries:
            if command[0] == _MEMBERSHIP_KIND:
                self._history.append((index, membership.decode(command[1:])))
                self._activate()

    def on_truncated(self, index: int) -> None:
        """Undo the configurations at or after `index`."""
        if self.index >= index:
            self._history = [item for item in self._history if item[0] < index]
            self._activate()

    def _activate(self) -> None:
        """Update the voters and peers to match the latest configuration."""
        if not self._history:
            return
        members = {member.replica_id: member for member in self.members}
        # A new member first replays configurations that predate it. That is not a removal.
        self._was_removed = self._replica_id not in members and any(
            self._is_member_of(known) for _, known in self._history
        )
        before = self._incarnations
        self.voter_ids = membership.voter_ids(self.members)
        self._incarnations = {name: member.incarnation for name, member in members.items()}
        old_peers = self.peers
        self.peers = {
            name: old_peers.get(name) or self._add_peer(member)
            for name, member in sorted(members.items())
            if name != self._replica_id
        }
        for name, node in old_peers.items():
            known = (before.get(name, b""), self.reported_incarnations.get(name, b""))
            if name not in members or self._incarnations[name] not in known:
                self._reset_peer(node)
        self._publish()
        self._host.driver.set_alone(not self.peers)

    def _publish(self) -> None:
        nodes = self.peers.values()
        voter_ids = self.voter_ids
        self._raft.set_peers(
            [node for node in nodes if node in voter_ids],
            [node for node in nodes if node not in voter_ids],
            votes=self._replica_id in voter_ids,
        )

    def _add_peer(self, member: RaftMember) -> Peer:
        """Register a member with the transport, preferring its address in `cluster.toml`."""
        address = self._host.peers.get(member.replica_id) or membership.parse_address(member.raft)
        node = Peer(member.replica_id, address)
        self._transport.addNode(node)
        self._removed_peers = [removed for removed in self._removed_peers if removed != node]
        self._init_progress(node)
        return node

    def _init_progress(self, node: Peer) -> None:
        raft = self._raft
        raft.next_index[node] = self._journal.last_index + 1
        raft.match_index[node] = 0
        raft.responded_at[node] = raft.now()

    def _reset_peer(self, node: Peer) -> None:
        """Discard the acknowledgements of a removed or wiped peer."""
        self.reported_incarnations.pop(node.id, None)
        self.mismatched_members.discard(node.id)
        for forget in self.on_peer_reset:
            forget(node)
        if node in self.peers:
            self._init_progress(node)
            return
        self._removed_peers.append(node)
        for progress in (self._raft.next_index, self._raft.match_index, self._raft.responded_at):
            progress.pop(node, None)

    # Removal

    def removal_notice(self, node: Peer) -> Message:
        """Return response fields telling a non-member which configuration excludes it."""
        index, members = self._as_of(self._raft.commit_index)
        is_member = not members or membership.find_member(members, node.id) is not None
        return {} if is_member else {"gone": index}

    def on_removal_notice(self, message: Message) -> None:
        """Accept a removal notice only if it is newer than our configuration.

        A lagging peer may not know that this replica has been added. A peer that has just joined also
        notifies the replicas in its `cluster.toml` that have yet to be added.
        """
        was_added = any(
            membership.find_member(members, self._replica_id) for _, members in self._history
        )
        if was_added and message.get("gone", 0) > self.index and not self._was_removed:
            logger.warning("replica %s was removed from the cluster", self._replica_id)
            self._was_removed = True

    def disconnect_removed_peers(self) -> None:
        """Disconnect removed peers once their removal commits, except the current leader."""
        removed = [node for node in self._removed_peers if node != self._raft.leader]
        self._removed_peers = [node for node in self._removed_peers if node not in removed]
        for node in removed:
            if notice := self.removal_notice(node):
                # Unsolicited, because a learner never requests pre-votes.
                denial = {"type": "pre_vote_answer", "term": 0, "granted": False, "current": 0}
                self._transport.send(node, denial | notice)
            # Old entries may omit a current member that `cluster.toml` lists.
            if node.id not in self._host.peers:
                self._transport.dropNode(node)

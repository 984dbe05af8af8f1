"""Flow control around pysyncobj's replication.

The library builds the AppendEntries messages and records each follower's progress, but would send
its whole backlog at once (A8 in the package's docstring). `Replicator` chooses the recipients.
It probes a follower one message at a time until their logs match, then pipelines up to
`WINDOW_BYTES`. A lost message makes the next heartbeat fail its consistency check, which restarts
probing. A follower that needs compacted entries gets a snapshot (`snapshot_send`). Heartbeats are
never held back.

Responses from other terms do not reach the library, and a late one undoes no progress (S3).

The commit index travels with the next entries or heartbeat, never ahead of a reply. Until the
leader has applied a large entry, its messages are marked `busy`. With few cores, replicas finish
such an entry at very different times, so both sides suspend timeouts for `BUSY_ELECTION_TIMEOUTS`.
The same mark announces other long steps, such as a full garbage collection.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.raft.protocol.election import BUSY_ELECTION_TIMEOUTS

if TYPE_CHECKING:
    from raftalloc.raft.membership import Peer
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.configurations import Configurations
    from raftalloc.raft.protocol.durability_gate import DurabilityGate
    from raftalloc.raft.protocol.read_index import ReadIndex
    from raftalloc.raft.protocol.snapshot_send import SnapshotSender
    from raftalloc.raft.transport.base import Message
    from raftalloc.raft.wal.journal import Journal
    from raftalloc.raft.wal.log_state import Entry

WINDOW_BYTES: Final = 8 << 20
"""Limit on unacknowledged entry bytes per follower. The last message may exceed it."""
BATCH_BYTES: Final = 1 << 20
"""Entries are added to a message until it reaches this size."""
LARGE_ENTRY_BYTES: Final = 8 << 10
"""An entry this large (a few hundred requests) may take a heartbeat interval to apply."""
COMMIT_DELAY_SECONDS: Final = 0.005
"""Time for the reply to a large entry, and for new entries to carry its commit index instead."""
INITIAL_INDEX: Final = 1
"""All logs have the same entry at this index, so log repair stops here."""


@dataclass(slots=True)
class Inflights:
    """Flow control state for one follower in one term.

    Attributes:
        is_full: The follower has signalled backpressure.
        probing: The point at which the logs match is not yet known.
        sent: (last index, bytes) of each unacknowledged message, oldest first.
    """

    term: int
    is_full: bool = False
    probing: bool = True
    probe_sent: bool = False
    heartbeat_at: float = 0.0
    size: int = 0
    sent: deque[tuple[int, int]] = field(default_factory=deque)

    @property
    def is_open(self) -> bool:
        """Whether another message with entries may be sent."""
        if self.is_full:
            return False
        return not self.probe_sent if self.probing else self.size < WINDOW_BYTES

    def add(self, last_index: int, size: int) -> None:
        """Record a sent message."""
        self.sent.append((last_index, size))
        self.size += size

    def acknowledge(self, match: int) -> None:
        """Stop probing and free the window up to index `match`."""
        self.probing = False
        sent = self.sent
        while sent and sent[0][0] <= match:
            self.size -= sent.popleft()[1]

    def become_probe(self) -> None:
        """Treat all messages in flight as lost and start probing."""
        self.probing = True
        self.probe_sent = False
        self.sent.clear()
        self.size = 0


class Replicator:
    """Decides which followers the library sends to, and checks their responses."""

    def __init__(
        self,
        raft: Adapter,
        journal: Journal,
        transport: DurabilityGate,
        *,
        configurations: Configurations,
        reads: ReadIndex,
        snapshots: SnapshotSender,
    ) -> None:
        self._raft = raft
        self._journal = journal
        self._transport = transport
        self._configurations = configurations
        self._reads = reads
        self._snapshots = snapshots
        self._inflights: dict[Peer, Inflights] = {}
        self._recipients: set[Peer] = set()
        self._batches: dict[int, tuple[list[Entry], int]] = {}
        self._last_large_entry = (0, 0)  # (term, index)
        self.expects_pause = False
        """Whether this process is about to block its event loop."""
        configurations.on_peer_reset.append(self._forget)

    # Sending

    def broadcast(self) -> None:
        """Start a read round and send each follower entries, or a heartbeat if one is due."""
        self._reads.begin_round()
        now = self._raft.now()
        connected = self._raft.connected
        for node in self._configurations.peers.values():
            if node in connected:
                # Pending reads need an acknowledgement even if no heartbeat is due.
                self._select(node, now, force_heartbeat=bool(self._reads.pending))
            else:
                self._forget(node)
        self._send(is_broadcast=True)

    def _select(self, node: Peer, now: float, *, force_heartbeat: bool = False) -> None:
        """Make a follower a recipient if the library has something that it may be sent."""
        journal = self._journal
        inflights = self._get_inflights(node)
        next_index = self._raft.next_index[node]
        is_behind = next_index <= journal.last_index
        is_compacted = next_index < journal.first_index
        if is_compacted:
            self._snapshots.send(node)
        takes_entries = is_behind and not is_compacted and inflights.is_open
        if not (takes_entries or now >= inflights.heartbeat_at or force_heartbeat):
            return
        inflights.heartbeat_at = now + self._raft.heartbeat_seconds
        if is_behind and not takes_entries:
            self._transmit(node, self._build_heartbeat(node))
        else:
            self._recipients.add(node)

    def _send(self, *, is_broadcast: bool) -> None:
        self._raft.send_entries(self._recipients, is_broadcast=is_broadcast)
        self._recipients.clear()
        self._batches.clear()

    def read_batch(self, first: int) -> list[Entry]:
        """Return the entries for one message. Followers share the list, and so its encoding."""
        if first not in self._batches:
            entries, size = self._batches[first] = self._journal.batch_from(first, BATCH_BYTES)
            if size >= LARGE_ENTRY_BYTES:
                for command, index, term in entries:
                    if len(command) > LARGE_ENTRY_BYTES:
                        self._last_large_entry = max(self._last_large_entry, (term, index))
        return self._batches[first][0]

    def send_append(self, node: Peer, message: Message) -> None:
        """Send the library's message, and stop it from sending more once the window is full."""
        if entries := message["entries"]:
            first = entries[0][1]
            inflights = self._get_inflights(node)
            if inflights.probing:
                inflights.probe_sent = True
                self._raft.next_index[node] = first
            else:
                inflights.add(entries[-1][1], self._batches[first][1])
            if not inflights.is_open:
                self._recipients.discard(node)
        self._transmit(node, message)

    def _transmit(self, node: Peer, message: Message) -> None:
        has_large_entry = self._last_large_entry > (message["term"], self._raft.applied_index)
        if has_large_entry or self.expects_pause:
            message["busy"] = True
        self._transport.send(node, message)

    def on_large_entry_applied(self) -> None:
        """Let the followers apply it soon after the reply, and tolerate their silence meanwhile."""
        raft = self._raft
        now = self._raft.now()
        heartbeat_at = now + COMMIT_DELAY_SECONDS
        assumed_response_at = now + (BUSY_ELECTION_TIMEOUTS - 1) * raft.election_max_seconds
        raft.broadcast_by(heartbeat_at)
        for node, inflights in self._inflights.items():
            inflights.heartbeat_at = min(inflights.heartbeat_at, heartbeat_at)
            raft.responded_at[node] = max(raft.responded_at[node], assumed_response_at)

    def _build_heartbeat(self, node: Peer) -> Message:
        """Build a message without entries, which the library cannot do for a lagging follower."""
        previous = max(self._raft.next_index[node], self._journal.first_index) - 1
        return {
            "type": "append_entries",
            "term": self._raft.term,
            "commit_index": self._raft.commit_index,
            "entries": [],
            "prevLogIdx": previous,
            "prevLogTerm": self._journal.term_at(previous),
        }

    # Responses

    def on_append_response(self, node: Peer, message: Message) -> None:
        """Record a follower's progress, backpressure, read round and request for a snapshot."""
        if not self._is_current(message):
            return
        self._get_inflights(node).is_full = message.get("full", False)
        self._update_progress(node, message["next_node_idx"], success=message["success"])
        self._reads.on_ack(node, message.get("round", 0))
        if needed_index := message.get("wants", 0):
            self._snapshots.on_request(node, needed_index)

    def on_snapshot_response(self, node: Peer, message: Message) -> None:
        """Continue a snapshot transfer, or resume replication after it."""
        if not self._is_current(message):
            return
        self._raft.responded_at[node] = self._raft.now()
        self._snapshots.on_response(node, message)
        if message["taken"]:
            self._update_progress(node, message["next_node_idx"], success=True)

    def _is_current(self, response: Message) -> bool:
        """A response from an earlier term may describe entries that have since been truncated."""
        return self._raft.observe_term(response["term"]) and self._raft.is_leader

    def _update_progress(self, node: Peer, next_index: int, *, success: bool) -> None:
        """Update the progress and the window, then send more entries or the next probe."""
        raft = self._raft
        last_index = self._journal.last_index
        old_next = raft.next_index[node]
        self._record_progress(node, min(next_index, last_index + 1), success=success)
        self._snapshots.on_progress(node)
        if node not in raft.connected:
            return
        inflights = self._get_inflights(node)
        new_next = raft.next_index[node]
        if success:
            inflights.acknowledge(raft.match_index[node])
        elif inflights.probing and new_next == old_next:
            return  # duplicate rejection
        else:
            inflights.become_probe()
        if new_next <= last_index:
            self._select(node, raft.now())
            self._send(is_broadcast=False)

    def _record_progress(self, node: Peer, next_index: int, *, success: bool) -> None:
        """Pass a response to the library, then bound the next index that it has taken from it."""
        raft = self._raft
        old_next = raft.next_index[node]
        raft.receive(
            node,
            {
                "type": "next_node_idx",
                "next_node_idx": next_index,
                "reset": not success,
                "success": success,
            },
        )
        if success:
            # The library would send the entries in flight again.
            raft.next_index[node] = max(old_next, next_index)
        else:
            lowest = max(raft.match_index[node], INITIAL_INDEX) + 1
            raft.next_index[node] = max(lowest, min(old_next, next_index))

    def _get_inflights(self, node: Peer) -> Inflights:
        inflights = self._inflights.get(node)
        term = self._raft.term
        if inflights is None or inflights.term != term:
            inflights = self._inflights[node] = Inflights(term)
        return inflights

    def _forget(self, node: Peer) -> None:
        self._inflights.pop(node, None)

"""Log replication with per-follower flow control.

The leader probes a follower one message at a time until their logs match, then pipelines up to
`WINDOW_BYTES`. A lost message makes the next heartbeat fail its consistency check, which restarts
probing. A follower that needs compacted entries gets a snapshot (`snapshot_send`). Heartbeats are
never held back.

This replaces pysyncobj's replication, which has no window and pickles oversized entries.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from raftalloc.raft.protocol.handlers import HandlersMixin, Message
from raftalloc.raft.protocol.quorum import LEADER

if TYPE_CHECKING:
    from raftalloc.raft.wal.log_state import Entry

WINDOW_BYTES: Final = 8 << 20
"""Limit on unacknowledged entry bytes per follower. The last message may exceed it."""
BATCH_BYTES: Final = 1 << 20
"""Entries are added to a message until it reaches this size."""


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
        self.probing, self.probe_sent = True, False
        self.sent.clear()
        self.size = 0


class ReplicationMixin(HandlersMixin):
    """Sends entries and heartbeats to followers."""

    _SyncObj__connectedNodes: set[Any]
    _SyncObj__newAppendEntriesTime: float

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._inflights: dict[Any, Inflights] = {}
        super().__init__(*arguments, **options)

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        """Start a read round and send each follower entries, or a heartbeat if one is due."""
        self.begin_round()
        now = self.now()
        self._SyncObj__newAppendEntriesTime = now + self.conf.appendEntriesPeriod
        batches: dict[int, tuple[list[Entry], int]] = {}
        for node in tuple(self._SyncObj__otherNodes):
            if node in self._SyncObj__connectedNodes:
                self._replicate_to(node, self._get_inflights(node), now, batches)
            else:
                self._inflights.pop(node, None)

    def _get_inflights(self, node: Any) -> Inflights:
        inflights = self._inflights.get(node)
        term = self._SyncObj__raftCurrentTerm
        if inflights is None or inflights.term != term:
            inflights = self._inflights[node] = Inflights(term)
        return inflights

    def _replicate_to(
        self,
        node: Any,
        inflights: Inflights,
        now: float,
        batches: dict[int, tuple[list[Entry], int]],
    ) -> None:
        """Replicate to one follower. `batches` caches this broadcast's batches by first index."""
        log, next_indexes = self._SyncObj__raftLog, self._SyncObj__raftNextIndex
        has_sent = False
        if next_indexes[node] < log.first_index:
            self._send_snapshot(node)
        else:
            while next_indexes[node] <= log.last_index and self._may_send(inflights):
                first = next_indexes[node]
                if first not in batches:
                    batches[first] = log.batch_from(first, BATCH_BYTES)
                entries, size = batches[first]
                has_sent = True
                if inflights.probing:
                    inflights.probe_sent = True
                else:
                    next_indexes[node] = entries[-1][1] + 1
                    inflights.add(entries[-1][1], size)
                self._send_append(node, first, entries)
                if node not in self._SyncObj__connectedNodes:
                    return
        if has_sent:
            inflights.heartbeat_at = now + self.conf.appendEntriesPeriod
        elif now >= inflights.heartbeat_at or self._pending_reads:
            # Pending reads need an acknowledgement even if no heartbeat is due.
            inflights.heartbeat_at = now + self.conf.appendEntriesPeriod
            self._send_append(node, max(next_indexes[node], log.first_index), [])

    def broadcast_commit(self) -> None:
        """Send the commit index before applying a large entry, so followers apply in parallel.

        They would otherwise miss heartbeats and start an election. With few cores, replicas finish
        at very different times, so both sides suspend timeouts for `BUSY_ELECTION_TIMEOUTS`.
        """
        now, responded_at = self.now(), self._SyncObj__lastResponseTime
        assumed_response_at = self._busy_until() - self.conf.raftMaxTimeout
        for node in tuple(self._SyncObj__otherNodes):
            if node in self._SyncObj__connectedNodes:
                self._get_inflights(node).heartbeat_at = now + self.conf.appendEntriesPeriod
                next_index = self._SyncObj__raftNextIndex[node]
                first = max(next_index, self._SyncObj__raftLog.first_index)
                self._send_append(node, first, [], busy=True)
                if node in responded_at:
                    responded_at[node] = max(responded_at[node], assumed_response_at)

    def _on_append_response(self, node: Any, message: Message) -> None:
        """Track backpressure: a full follower gets only heartbeats until it clears the flag."""
        if self._SyncObj__raftState == LEADER:
            self._get_inflights(node).is_full = message.get("full", False)
        super()._on_append_response(node, message)

    def _may_send(self, inflights: Inflights) -> bool:
        if inflights.is_full:
            return False
        return not inflights.probe_sent if inflights.probing else inflights.size < WINDOW_BYTES

    def _send_append(
        self, node: Any, first: int, entries: list[Entry], *, busy: bool = False
    ) -> None:
        message = {
            "type": "append_entries",
            "term": self._SyncObj__raftCurrentTerm,
            "commit_index": self._SyncObj__raftCommitIndex,
            "entries": entries,
            "prevLogIdx": first - 1,
            "prevLogTerm": self._term_at(first - 1),
        }
        if busy:
            message["busy"] = True
        self._SyncObj__transport.send(node, message)

    def _reset_peer(self, node: Any) -> None:
        super()._reset_peer(node)
        self._inflights.pop(node, None)

    def _send_snapshot(self, node: Any) -> None:
        """Send a snapshot to a follower whose next entry has been compacted."""
        raise NotImplementedError

    def _update_progress(self, node: Any, next_index: int, *, success: bool) -> None:
        """Update the window, then send more entries or the next probe."""
        old_next = self._SyncObj__raftNextIndex[node]
        super()._update_progress(node, next_index, success=success)
        if self._SyncObj__raftState != LEADER or node not in self._SyncObj__connectedNodes:
            return
        inflights = self._get_inflights(node)
        new_next = self._SyncObj__raftNextIndex[node]
        if success:
            inflights.acknowledge(self._SyncObj__raftMatchIndex[node])
        elif inflights.probing and new_next == old_next:
            return  # duplicate rejection
        else:
            inflights.become_probe()
        if new_next <= self._SyncObj__raftLog.last_index:
            self._replicate_to(node, inflights, self.now(), {})

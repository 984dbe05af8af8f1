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

from raftalloc.raft.protocol.handlers import Handlers, Message
from raftalloc.raft.protocol.quorum import LEADER

if TYPE_CHECKING:
    from raftalloc.raft.wal.log_state import Entry

WINDOW_BYTES: Final = 8 << 20
"""Limit on unacknowledged entry bytes per follower. The last message may exceed it."""
BATCH_BYTES: Final = 1 << 20
"""Entries are added to a message until it reaches this size."""


@dataclass(slots=True)
class Flight:
    """Flow control state for one follower in one term.

    Attributes:
        is_full: The follower has signalled backpressure.
        probing: The point at which the logs match is not yet known.
        sent: (last index, bytes) of each unacknowledged message, oldest first.
    """

    term: int
    is_full: bool = False
    probing: bool = True
    probed: bool = False
    heartbeat_at: float = 0.0
    size: int = 0
    sent: deque[tuple[int, int]] = field(default_factory=deque)

    def add(self, last_index: int, size: int) -> None:
        """Record a sent message."""
        self.sent.append((last_index, size))
        self.size += size

    def confirm(self, match: int) -> None:
        """Stop probing and free the window up to index `match`."""
        self.probing = False
        sent = self.sent
        while sent and sent[0][0] <= match:
            self.size -= sent.popleft()[1]

    def probe(self) -> None:
        """Treat all messages in flight as lost and start probing."""
        self.probing, self.probed = True, False
        self.sent.clear()
        self.size = 0


class Sending(Handlers):
    """Sends entries and heartbeats to followers."""

    _SyncObj__connectedNodes: set[Any]
    _SyncObj__newAppendEntriesTime: float

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._flights: dict[Any, Flight] = {}
        super().__init__(*arguments, **options)

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        """Start a read round and send each follower entries, or a heartbeat if one is due."""
        self.begin_round()
        now = self.now()
        self._SyncObj__newAppendEntriesTime = now + self.conf.appendEntriesPeriod
        batches: dict[int, tuple[list[Entry], int]] = {}
        for node in tuple(self._SyncObj__otherNodes):
            if node in self._SyncObj__connectedNodes:
                self._send(node, self._flight_of(node), now, batches)
            else:
                self._flights.pop(node, None)

    def _flight_of(self, node: Any) -> Flight:
        flight = self._flights.get(node)
        term = self._SyncObj__raftCurrentTerm
        if flight is None or flight.term != term:
            flight = self._flights[node] = Flight(term)
        return flight

    def _send(
        self,
        node: Any,
        flight: Flight,
        now: float,
        batches: dict[int, tuple[list[Entry], int]],
    ) -> None:
        """Replicate to one follower. `batches` caches this broadcast's batches by first index."""
        log, ahead = self._SyncObj__raftLog, self._SyncObj__raftNextIndex
        has_sent = False
        if ahead[node] < log.first_index:
            self._send_snapshot(node)
        else:
            while ahead[node] <= log.last_index and self._may_send(flight):
                first = ahead[node]
                if first not in batches:
                    batches[first] = log.batch_from(first, BATCH_BYTES)
                entries, size = batches[first]
                has_sent = True
                if flight.probing:
                    flight.probed = True
                else:
                    ahead[node] = entries[-1][1] + 1
                    flight.add(entries[-1][1], size)
                self._send_append(node, first, entries)
                if node not in self._SyncObj__connectedNodes:
                    return
        if has_sent:
            flight.heartbeat_at = now + self.conf.appendEntriesPeriod
        elif now >= flight.heartbeat_at or self._readers:
            # Pending reads need an acknowledgement even if no heartbeat is due.
            flight.heartbeat_at = now + self.conf.appendEntriesPeriod
            self._send_append(node, max(ahead[node], log.first_index), [])

    def tell_commit(self) -> None:
        """Send the commit index before applying a large entry, so followers apply in parallel.

        They would otherwise miss heartbeats and start an election. With few cores, replicas finish
        at very different times, so both sides suspend timeouts for `BUSY_ELECTION_TIMEOUTS`.
        """
        now, heard = self.now(), self._SyncObj__lastResponseTime
        excused = self._busy_until() - self.conf.raftMaxTimeout
        for node in tuple(self._SyncObj__otherNodes):
            if node in self._SyncObj__connectedNodes:
                self._flight_of(node).heartbeat_at = now + self.conf.appendEntriesPeriod
                ahead = self._SyncObj__raftNextIndex[node]
                first = max(ahead, self._SyncObj__raftLog.first_index)
                self._send_append(node, first, [], busy=True)
                if node in heard:
                    heard[node] = max(heard[node], excused)

    def _on_append_answer(self, node: Any, message: Message) -> None:
        """Track backpressure: a full follower gets only heartbeats until it clears the flag."""
        if self._SyncObj__raftState == LEADER:
            self._flight_of(node).is_full = message.get("full", False)
        super()._on_append_answer(node, message)

    def _may_send(self, flight: Flight) -> bool:
        if flight.is_full:
            return False
        return not flight.probed if flight.probing else flight.size < WINDOW_BYTES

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

    def _forget(self, node: Any) -> None:
        super()._forget(node)
        self._flights.pop(node, None)

    def _send_snapshot(self, node: Any) -> None:
        """Send a snapshot to a follower whose next entry has been compacted."""
        raise NotImplementedError

    def _advance(self, node: Any, next_index: int, *, success: bool) -> None:
        """Update the window, then send more entries or the next probe."""
        before = self._SyncObj__raftNextIndex[node]
        super()._advance(node, next_index, success=success)
        if self._SyncObj__raftState != LEADER or node not in self._SyncObj__connectedNodes:
            return
        flight = self._flight_of(node)
        ahead = self._SyncObj__raftNextIndex[node]
        if success:
            flight.confirm(self._SyncObj__raftMatchIndex[node])
        elif flight.probing and ahead == before:
            return  # duplicate rejection
        else:
            flight.probe()
        if ahead <= self._SyncObj__raftLog.last_index:
            self._send(node, flight, self.now(), {})

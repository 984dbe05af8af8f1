"""Log compaction and the leader's side of InstallSnapshot.

A snapshot is sent in chunks with a small window, while replication and heartbeats continue.
Acknowledged chunks are resent only if the follower loses them. A transfer pins its snapshot and the
entries after it, so compaction cannot restart it (defect A3 in the package's docstring). It is
abandoned if the follower stops responding.

Sending waits until the service has verified the snapshot, so that a diverged state cannot spread. A
follower that lost its state requests a snapshot by setting `wants`, the minimum index, in its
AppendEntries responses.
"""

import hashlib
import logging
import struct
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.runtime.ports import RaftSnapshot

if TYPE_CHECKING:
    from raftalloc.raft.membership import Peer
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.configurations import Configurations
    from raftalloc.raft.protocol.durability_gate import DurabilityGate
    from raftalloc.raft.protocol.host import Host
    from raftalloc.raft.transport.base import Message
    from raftalloc.raft.wal.journal import Journal

logger = logging.getLogger(__name__)

WINDOW_CHUNKS: Final = 4
RESEND_SECONDS: Final = 1.0
"""Initial retransmission timeout, doubled on each retry."""
RESEND_SECONDS_MAX: Final = 8.0
IDLE_TIMEOUT_SECONDS: Final = 30.0
REWIND_SECONDS: Final = 0.05
"""Minimum interval between rewinds to an earlier offset reported by the follower."""
_HEADER: Final = struct.Struct(">II")


@dataclass(frozen=True, slots=True)
class EncodedSnapshot:
    """A snapshot in wire format: manifest length, members length, manifest, members, state."""

    index: int
    term: int
    content: bytes
    digest: bytes

    @classmethod
    def encode(cls, snapshot: RaftSnapshot) -> EncodedSnapshot:
        """Encode a snapshot, copying and hashing its state once."""
        header = _HEADER.pack(len(snapshot.manifest), len(snapshot.members))
        content = b"".join((header, snapshot.manifest, snapshot.members, snapshot.state))
        return cls(snapshot.index, snapshot.term, content, compute_digest(content))

    def decode(self) -> RaftSnapshot:
        """Decode the snapshot. Raises `ValueError` if it is truncated."""
        content = memoryview(self.content)
        if len(content) < _HEADER.size:
            raise ValueError(f"a snapshot of {len(content)} bytes is shorter than its header")
        manifest_size, members_size = _HEADER.unpack_from(content)
        members_at = _HEADER.size + manifest_size
        state_at = members_at + members_size
        if state_at > len(content):
            raise ValueError(
                f"state offset {state_at} is outside a snapshot of {len(content)} bytes"
            )
        return RaftSnapshot(
            index=self.index,
            term=self.term,
            members=bytes(content[members_at:state_at]),
            manifest=bytes(content[_HEADER.size : members_at]),
            state=bytes(content[state_at:]),
        )


def compute_digest(content: bytes | bytearray) -> bytes:
    """Return the 32-byte digest of an encoded snapshot."""
    return hashlib.blake2b(content, digest_size=32).digest()


@dataclass(slots=True)
class SnapshotTransfer:
    """Progress of a snapshot transfer to one follower.

    Attributes:
        index: Index of the snapshot, or 0 while it loads, and then of the follower's log. Later entries are pinned.
        confirmed, sent: Byte offsets.
        is_installed: Whether the follower has the snapshot. The pin then lasts until the idle timeout,
            because a follower that has received the backlog falls behind again while it applies it.
    """

    term: int
    min_index: int
    responded_at: float
    encoded: EncodedSnapshot | None = None
    index: int = 0
    confirmed: int = 0
    sent: int = 0
    resend_at: float = 0.0
    resend_seconds: float = RESEND_SECONDS
    is_verified: bool = False
    is_installed: bool = False
    rewound_at: float = float("-inf")


class SnapshotSender:
    """Compacts the log and sends snapshots to lagging followers."""

    def __init__(
        self,
        raft: Adapter,
        journal: Journal,
        transport: DurabilityGate,
        host: Host,
        configurations: Configurations,
    ) -> None:
        self._raft = raft
        self._journal = journal
        self._transport = transport
        self._host = host
        self._configurations = configurations
        self.transfers: dict[Peer, SnapshotTransfer] = {}
        configurations.on_peer_reset.append(self._forget)

    # Compaction

    def compact(self, index: int) -> None:
        """Discard entries up to a durable snapshot's index, keeping a tail for slow followers."""
        journal = self._journal
        timing = self._host.timing
        pinned = [transfer.index for transfer in self.transfers.values() if transfer.index]
        last = min(index, self._raft.applied_index, journal.durable_index, *pinned)
        first = journal.find_tail_start(last, timing.tail_entries, timing.tail_bytes)
        if first > journal.first_index:
            journal.rebase(
                first, journal.term_at(first - 1), self._configurations.encode_as_of(first - 1)
            )
            self._host.driver.schedule_tick()

    # Snapshot transfer

    def send(self, node: Peer) -> None:
        """Start or continue a transfer to a follower whose next entry has been compacted."""
        transfer = self.transfers.get(node)
        if transfer is None or transfer.term != self._raft.term or transfer.is_installed:
            self._start_transfer(node, 0)
        elif transfer.encoded is not None:
            self._fill_chunk_window(node, transfer, transfer.encoded)

    def _start_transfer(self, node: Peer, min_index: int) -> None:
        """Start sending a snapshot that covers both `min_index` and the compacted log."""
        min_index = max(min_index, self._journal.first_index - 1)
        transfer = SnapshotTransfer(self._raft.term, min_index, self._raft.now())
        self.transfers[node] = transfer
        shared = self._find_loaded_snapshot(min_index)
        if shared is not None:
            self._start_sending_chunks(node, transfer, shared)
        else:
            self._host.spawn(self._load_snapshot(node, transfer))

    def _find_loaded_snapshot(self, min_index: int) -> EncodedSnapshot | None:
        """Find a recent enough snapshot that another transfer has already loaded."""
        loaded = (
            transfer.encoded for transfer in self.transfers.values() if transfer.encoded is not None
        )
        return next((encoded for encoded in loaded if encoded.index >= min_index), None)

    async def _load_snapshot(self, node: Peer, transfer: SnapshotTransfer) -> None:
        snapshot = await self._host.machine.latest_snapshot(transfer.min_index)
        if self.transfers.get(node) is not transfer:
            return
        encoded = self._find_loaded_snapshot(transfer.min_index) or self._encode_snapshot(snapshot)
        if encoded is None or not self._raft.is_leader:
            # No suitable snapshot yet. The next heartbeat retries.
            del self.transfers[node]
            return
        self._start_sending_chunks(node, transfer, encoded)

    def _encode_snapshot(self, snapshot: RaftSnapshot | None) -> EncodedSnapshot | None:
        term = -1 if snapshot is None else self._journal.term_at(snapshot.index)
        if snapshot is None or term < 0:
            return None
        members = self._configurations.encode_as_of(snapshot.index)
        return EncodedSnapshot.encode(
            RaftSnapshot(snapshot.index, term, members, snapshot.manifest, snapshot.state)
        )

    def _start_sending_chunks(
        self, node: Peer, transfer: SnapshotTransfer, encoded: EncodedSnapshot
    ) -> None:
        logger.info(
            "sending %s the snapshot at index %d (%d bytes)",
            node.id,
            encoded.index,
            len(encoded.content),
        )
        transfer.encoded, transfer.index = encoded, encoded.index
        self._fill_chunk_window(node, transfer, encoded)

    def _fill_chunk_window(
        self, node: Peer, transfer: SnapshotTransfer, encoded: EncodedSnapshot
    ) -> None:
        """Fill the send window, retransmitting after a timeout."""
        now = self._raft.now()
        size = len(encoded.content)
        if not transfer.is_verified:
            transfer.responded_at = now
            transfer.is_verified = self._host.machine.can_send_snapshot(encoded.index)
            if not transfer.is_verified:
                return
        if now >= transfer.resend_at and transfer.resend_at:
            transfer.sent = transfer.confirmed
            transfer.resend_seconds = min(2 * transfer.resend_seconds, RESEND_SECONDS_MAX)
            if transfer.sent == size:
                # All bytes are acknowledged. Poll for the installation with an empty chunk.
                self._send_chunk(node, encoded, size)
                transfer.resend_at = now + transfer.resend_seconds
        chunk = self._host.timing.chunk_bytes
        while transfer.sent < min(size, transfer.confirmed + WINDOW_CHUNKS * chunk):
            self._send_chunk(node, encoded, transfer.sent)
            transfer.sent = min(size, transfer.sent + chunk)
            transfer.resend_at = now + transfer.resend_seconds

    def _send_chunk(self, node: Peer, encoded: EncodedSnapshot, offset: int) -> None:
        self._transport.send(
            node,
            {
                "type": "snapshot_chunk",
                "term": self._raft.term,
                "commit_index": self._raft.commit_index,
                "index": encoded.index,
                "index_term": encoded.term,
                "size": len(encoded.content),
                "digest": encoded.digest,
                "offset": offset,
                "data": encoded.content[offset : offset + self._host.timing.chunk_bytes],
            },
        )

    def on_response(self, node: Peer, message: Message) -> None:
        """Handle a follower's acknowledgement of chunks or of the installation."""
        now = self._raft.now()
        transfer = self.transfers.get(node)
        encoded = None if transfer is None else transfer.encoded
        if transfer is None or encoded is None or message["digest"] != encoded.digest:
            return
        transfer.responded_at = now
        if message["taken"]:
            transfer.is_installed = True
            transfer.encoded = None
        else:
            self._record_chunk_ack(transfer, message["offset"], now)
            self._fill_chunk_window(node, transfer, encoded)

    def _record_chunk_ack(self, transfer: SnapshotTransfer, offset: int, now: float) -> None:
        """Record the follower's offset, which can decrease if it restarted."""
        if offset > transfer.confirmed:
            transfer.resend_seconds = RESEND_SECONDS
            transfer.resend_at = now + transfer.resend_seconds
            transfer.sent = max(transfer.sent, offset)
        elif offset < transfer.confirmed:
            if now < transfer.rewound_at + REWIND_SECONDS:
                # Probably a reordered response. Resending a window for each would amplify traffic.
                return
            transfer.sent = offset
            transfer.rewound_at = now
        transfer.confirmed = offset

    def on_request(self, node: Peer, needed_index: int) -> None:
        """Serve a follower that lost its state."""
        transfer = self.transfers.get(node)
        if transfer is None or transfer.is_installed or 0 < transfer.index < needed_index:
            self._start_transfer(node, needed_index)
        elif transfer.encoded is not None:
            self._fill_chunk_window(node, transfer, transfer.encoded)

    def on_progress(self, node: Peer) -> None:
        """Unpin the entries that the follower has received since the installation."""
        transfer = self.transfers.get(node)
        if transfer is not None and transfer.is_installed:
            transfer.index = max(transfer.index, self._raft.match_index[node])

    @property
    def is_sending(self) -> bool:
        return not all(transfer.is_installed for transfer in self.transfers.values())

    def _forget(self, node: Peer) -> None:
        self.transfers.pop(node, None)

    def expire_transfers(self) -> None:
        """Abandon transfers from earlier terms and to unresponsive followers."""
        if not self.transfers:
            return
        term = self._raft.term if self._raft.is_leader else -1
        since = self._raft.now() - IDLE_TIMEOUT_SECONDS
        for node, transfer in list(self.transfers.items()):
            if transfer.term != term or transfer.responded_at < since:
                del self.transfers[node]

"""Hold outgoing messages until the state they report is durable.

Votes, vote requests and acknowledgements wait until the WAL has synced every change made before
they were sent. One sync releases them all. A leader's messages and gossip assert only the sender's
term, so they go out during the sync, provided that term is durable. So does a response that
acknowledges no entry, which keeps a leader in office while its followers' disks are slow.
"""

from collections import deque
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from raftalloc.raft.wal.journal import Journal

HELD_MAX: Final = 100_000
"""Bounds memory while the disk hangs. Further messages are dropped, which Raft tolerates."""
_NOTHING_ACKNOWLEDGED: Final = 1
_TERM_ONLY_TYPES: Final = ("append_entries", "timeout_now", "gossip", "snapshot_chunk")


class DurabilityGate:
    """A transport wrapper that delays `send` and delegates other methods."""

    def __init__(self, transport: Any, journal: Journal) -> None:
        self._transport = transport
        self._journal = journal
        self._held: deque[tuple[int, Any, Any]] = deque()

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        """Send or hold a message. Return False if it was dropped."""
        journal = self._journal
        if message["type"] in _TERM_ONLY_TYPES and journal.durable_vote[0] >= message["term"]:
            return bool(self._transport.send(node, message))
        if not self._held and journal.durable_sequence == journal.change_sequence:
            return bool(self._transport.send(node, message))
        if len(self._held) >= HELD_MAX:
            return False
        # Encode now, in parallel with the sync.
        self._held.append((journal.change_sequence, node, self._transport.pack(message)))
        return True

    def send_keepalive(self, node: Any, response: dict[str, Any]) -> None:
        """Send an AppendEntries response at once, without any acknowledgement.

        It shows only that this replica has seen no later term, which a crash cannot make untrue.
        The index in a rejection is only a hint, which the next consistency check verifies.
        """
        if response["success"]:
            response = response | {"next_node_idx": _NOTHING_ACKNOWLEDGED}
        self._transport.send(node, response)

    def release(self) -> None:
        """Send, in order, the messages whose state is now durable. Call after each sync."""
        durable = self._journal.durable_sequence
        held = self._held
        while held and held[0][0] <= durable:
            _, node, packed = held.popleft()
            self._transport.send_packed(node, packed)

    def destroy(self) -> None:
        """Close the transport and discard held messages."""
        self._held.clear()
        self._transport.destroy()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

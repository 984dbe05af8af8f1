"""Reconstruct the state at an index from the nearest earlier snapshot and later blocks.

This runs in a query worker, which holds one state at a time and reads only snapshots from disk;
`past_states.py` sends it the blocks. As in recovery, the hash chain is verified at every block, so
the result is either exact or an error.
"""

from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from raftalloc.core.codec import entries
from raftalloc.core.state.root import State
from raftalloc.errors import DataDirectoryError
from raftalloc.service.fsm.event_log import extends_chain
from raftalloc.service.fsm.recovery import decode_local_snapshot, hash_state
from raftalloc.service.fsm.replay import fold_block

if TYPE_CHECKING:
    from collections.abc import Sequence

PART_BYTES: Final = 192 << 10
"""Small enough for a message to a peer."""


class SnapshotPart(NamedTuple):
    """A part of a serialized state, with the facts about the whole. Sent to peers by position."""

    log_index: int
    chain: bytes
    state_digest: str
    total_bytes: int
    data: bytes


class SnapshotDirectory(Protocol):
    """Read access to complete snapshots."""

    def indices(self) -> list[int]:
        """Return the snapshot indices, newest first."""

    def load_at(self, index: int) -> tuple[int, bytes, bytes] | None:
        """Return (index, state, manifest) of the newest snapshot at or below `index`."""


class MissingBlocks(Exception):
    """Blocks between the current state and `index` are missing from the store."""

    def __init__(self, index: int) -> None:
        super().__init__(f"blocks are missing before index {index}")
        self.index = index


class StateCursor:
    """A state positioned at the most recently requested index."""

    def __init__(self, snapshots: SnapshotDirectory) -> None:
        self._snapshots = snapshots
        self.state = State.genesis()
        self.chain: bytes = entries.CHAIN_START
        self._serialized: SnapshotPart | None = None
        """The whole serialized state, while `snapshot_part` is reading it."""

    def rewind(self, index: int) -> int:
        """Move to the closest state at or below `index` and return its index, to fold from."""
        current = self.state.index
        nearest = next((each for each in self._snapshots.indices() if each <= index), 0)
        if nearest <= current <= index:
            return current
        self.reset()
        snapshot = self._snapshots.load_at(index)
        if snapshot is not None:
            self._load(*snapshot)
        return self.state.index

    def fold(self, blocks: Sequence[tuple[int, bytes]], until: int) -> None:
        """Apply blocks up to `until`, and check that the following block extends the chain.

        On `MissingBlocks` or `DataDirectoryError`, the state is reset to genesis.
        """
        for index, data in blocks:
            previous = self.chain
            if index > until:
                self._require_no_gap(previous, index, data)
                return
            try:
                self.chain = fold_block(self.state, previous, index, data)
            except DataDirectoryError:
                self._require_no_gap(previous, index, data)
                self.reset()
                raise

    def replace(self, state: bytes, chain: bytes) -> int:
        """Move to a serialized state from the replica, and return its index."""
        self.reset()
        self.state = entries.decode_state(state)
        self.chain = chain
        return self.state.index

    def reset(self) -> None:
        """Discard the state and return to genesis."""
        self.state = State.genesis()
        self.chain = entries.CHAIN_START

    def snapshot_part(self, offset: int) -> SnapshotPart:
        """Return the part of the serialized state that starts at `offset`."""
        whole = self._serialized
        if whole is None or whole.chain != self.chain:
            data = entries.encode_state(self.state)
            whole = SnapshotPart(self.state.index, self.chain, hash_state(data), len(data), data)
        end = offset + PART_BYTES
        self._serialized = whole if end < whole.total_bytes else None
        return whole._replace(data=whole.data[offset:end])

    def _require_no_gap(self, chain: bytes, index: int, data: bytes) -> None:
        if _follows_gap(chain, data):
            self.reset()
            raise MissingBlocks(index)

    def _load(self, index: int, data: bytes, manifest_bytes: bytes) -> None:
        state, manifest = decode_local_snapshot(index, data, manifest_bytes)
        self.state, self.chain = state, bytes.fromhex(manifest.chain)


def _follows_gap(chain: bytes, data: bytes) -> bool:
    """Return whether blocks are missing before this one. An unreadable block is corrupt, so it shows no gap."""
    try:
        return not extends_chain(chain, data)
    except ValueError:
        return False

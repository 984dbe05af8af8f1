"""Recover the state from the newest snapshot and the event blocks after it.

The hash chain is verified at every block, so corrupt or missing blocks are reported with their
index.

If deciding a stored batch again gives different bytes (see `replay`), recovery starts again from
the snapshot and folds the stored events.
"""

import hashlib
import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.base.decoded import checked
from raftalloc.core.codec.entries import CHAIN_START, decode_block, decode_state
from raftalloc.core.state.root import State
from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.memory import gc_paused
from raftalloc.runtime.ports import RaftSnapshot
from raftalloc.service.fsm.replay import DecidedOtherwise, ReplayCost, Replayer
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.runtime.ports import EventStore
    from raftalloc.service.fsm.event_log import Gaps

logger = get_logger(__name__)

FORMAT: Final = 1
PAGE_BLOCKS: Final = 256
CHECKED_INDICES: Final = 256
"""Number of recent indices compared with the entries that Raft redelivers."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """Stored snapshot metadata.

    Attributes:
        chain: Hex hash chain up to `index`.
        state_digest: Digest of the serialized state.
        term: Raft term at `index` if the snapshot came from a peer, otherwise 0.
        members: Hex Raft membership at `index` if the snapshot came from a peer, otherwise empty.
    """

    format: int
    cluster_id: str
    index: int
    chain: str
    state_digest: str
    term: int = 0
    members: str = ""

    @classmethod
    def create(cls, *, cluster_id: str, index: int, chain: bytes, state_digest: str) -> Manifest:
        """Build the manifest for a local snapshot."""
        return cls(FORMAT, cluster_id, index, chain.hex(), state_digest)

    def encode(self) -> bytes:
        """Encode as human-readable JSON."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def decode(cls, data: bytes) -> Manifest:
        """Parse a manifest. Raises `ValueError` for invalid JSON or a newer format."""
        fields = json.loads(data)
        if fields["format"] > FORMAT:
            raise ValueError(f"format {fields['format']}; this build reads up to {FORMAT}")
        manifest = checked(cls(**fields))
        if len(bytes.fromhex(manifest.chain)) != len(CHAIN_START):
            raise ValueError("the manifest's chain hash has the wrong length")
        return manifest


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """The state and hash chain at the last reachable stored index.

    Attributes:
        entries: (index, encoded entry) of the most recent blocks.
        installed_snapshot: Snapshot metadata, without the state, if it came from a peer.
        replay_cost: Work replayed after the snapshot.
    """

    state: State
    chain: bytes
    snapshot_index: int
    entries: tuple[tuple[int, bytes], ...]
    installed_snapshot: RaftSnapshot | None
    replay_cost: ReplayCost


async def recover(store: EventStore, gaps: Gaps, cluster_id: str) -> RecoveryResult:
    """Rebuild the state from the event store.

    If a snapshot installed from a peer is missing, recovery stops before the gap it left. Raises
    `DataDirectoryError` if the store is corrupt, too new or from another cluster.
    """
    state, chain, manifest = await _load_snapshot(store, cluster_id)
    snapshot_index = state.index
    await gaps.load()
    limit = gaps.replay_limit(snapshot_index)
    _, highest = await store.bounds()
    if highest <= max(limit, snapshot_index):
        await gaps.truncate(snapshot_index, chain)
    installed = _peer_snapshot_metadata(manifest)
    if highest < snapshot_index and installed is None:
        raise DataDirectoryError(
            f"the event store ends at index {highest}, before its snapshot at {snapshot_index}; "
            "move the events directory away and restart to rebuild it from the journal"
        )
    replayer = Replayer(state, chain)
    if not await _replay_tail(store, replayer, limit):
        del state, replayer  # Free this state before loading another.
        state, chain, _ = await _load_snapshot(store, cluster_id)
        replayer = Replayer(state, chain, redecide=False)
        await _replay_tail(store, replayer, limit)
    try:
        latest = await store.read(max(1, state.index + 1 - CHECKED_INDICES), CHECKED_INDICES)
    except DataDirectoryError:  # The state does not depend on blocks that its snapshot covers.
        latest = await store.read(state.index, 1)
    entries = tuple(
        (index, decode_block(data).entry) for index, data in latest if index <= state.index
    )
    return RecoveryResult(state, replayer.chain, snapshot_index, entries, installed, replayer.cost)


async def _replay_tail(store: EventStore, replayer: Replayer, limit: int) -> bool:
    """Replay blocks up to `limit`. Return False if a decision mismatch invalidated the state."""
    try:
        while page := await store.read(replayer.state.index + 1, PAGE_BLOCKS):
            with gc_paused():
                for index, data in page:
                    if index > limit:
                        return True
                    replayer.apply_block(index, data)
    except DecidedOtherwise as error:
        logger.warning("stored batch was decided differently by another version", index=error.index)
        return False
    return True


def _peer_snapshot_metadata(manifest: Manifest | None) -> RaftSnapshot | None:
    if manifest is None or not manifest.term:
        return None
    members = bytes.fromhex(manifest.members)
    return RaftSnapshot(manifest.index, manifest.term, members, manifest=b"", state=b"")


async def _load_snapshot(
    store: EventStore, cluster_id: str
) -> tuple[State, bytes, Manifest | None]:
    snapshot = await store.load_snapshot()
    if snapshot is None:
        return State.genesis(), CHAIN_START, None
    state, manifest = decode_snapshot(*snapshot, cluster_id)
    return state, bytes.fromhex(manifest.chain), manifest


def decode_snapshot(
    index: int, data: bytes, manifest_bytes: bytes, cluster_id: str
) -> tuple[State, Manifest]:
    """Decode a snapshot and check its cluster id. Raises `DataDirectoryError`."""
    state, manifest = decode_local_snapshot(index, data, manifest_bytes)
    if manifest.cluster_id != cluster_id:
        raise DataDirectoryError(
            f"the snapshot at index {index} belongs to cluster {manifest.cluster_id!r}, not {cluster_id!r}"
        )
    return state, manifest


def decode_local_snapshot(index: int, data: bytes, manifest_bytes: bytes) -> tuple[State, Manifest]:
    """Decode a snapshot from a directory whose cluster id has already been checked."""
    try:
        manifest = Manifest.decode(manifest_bytes)
        if manifest.state_digest != hash_state(data):
            raise ValueError("its digest does not match the manifest")
        with gc_paused():
            state = decode_state(data)
    except (ValueError, KeyError, TypeError) as error:
        raise DataDirectoryError(
            f"the snapshot at index {index} cannot be read: {error}"
        ) from error
    if not manifest.index == index == state.index:
        raise DataDirectoryError(f"the snapshot at index {index} does not match its manifest")
    return state, manifest


def hash_state(state: bytes) -> str:
    """Return the hex content digest of a serialized state."""
    return hashlib.blake2b(state, digest_size=32).hexdigest()

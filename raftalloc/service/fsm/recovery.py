"""From what the event store holds to the state as it was: a snapshot, and the fold of the blocks behind it.

Every block's chain is checked on the way, so damage or a missing block is found and named, never folded over.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.core.codec.entries import CHAIN_START, decode_block, decode_state
from raftalloc.core.state.root import State
from raftalloc.errors import DataDirectoryError
from raftalloc.memory import uncollected
from raftalloc.ports import Image
from raftalloc.service.fsm.replay import DecidedOtherwise, Folding, Tail
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.ports import EventStore
    from raftalloc.service.fsm.event_log import Gaps

logger = get_logger(__name__)

FORMAT: Final = 1
PAGE_BLOCKS: Final = 256
CHECKED_INDICES: Final = 256
"""How many of the latest indices are compared with what consensus brings again."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """What a snapshot says of itself. chain: hex, up to `index`; state_digest: of the state's bytes.

    term, members (hex): Raft's, as of the index, where the snapshot came from another replica; else 0 and empty.
    """

    format: int
    cluster_id: str
    index: int
    chain: str
    state_digest: str
    term: int = 0
    members: str = ""

    @classmethod
    def of(cls, *, cluster_id: str, index: int, chain: bytes, state_digest: str) -> Manifest:
        """Of a state that is about to be written."""
        return cls(FORMAT, cluster_id, index, chain.hex(), state_digest)

    def encode(self) -> bytes:
        """JSON, for people too."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def decode(cls, data: bytes) -> Manifest:
        """The inverse; raises ValueError."""
        found = json.loads(data)
        if found["format"] > FORMAT:
            raise ValueError(f"format {found['format']}; this build reads up to {FORMAT}")
        return cls(**found)


@dataclass(frozen=True, slots=True)
class Recovered:
    """State and chain at the last stored index that can be reached; `entries`: index and entry of the latest blocks.

    tail: what was carried out behind the snapshot.
    installed: of the snapshot, if it came from another replica, without its state.
    """

    state: State
    chain: bytes
    snapshot_index: int
    entries: tuple[tuple[int, bytes], ...]
    installed: Image | None
    tail: Tail


async def recover(store: EventStore, gaps: Gaps, cluster_id: str) -> Recovered:
    """Read the store. Raises DataDirectoryError where it is damaged, of another cluster, or too new.

    Where the newest snapshot came from another replica and is gone, the state ends before the gap that it left.
    """
    state, chain, manifest = await _load_snapshot(store, cluster_id)
    snapshot_index = state.index
    await gaps.load()
    limit = gaps.limit(snapshot_index)
    _, highest = await store.bounds()
    if highest <= max(limit, snapshot_index):
        await gaps.cut(snapshot_index, chain)
    installed = _installed(manifest)
    if highest < snapshot_index and installed is None:
        raise DataDirectoryError(
            f"the event store ends at index {highest}, before its snapshot at {snapshot_index}; "
            "move the events directory away and restart: it is made again from the journal"
        )
    folding = Folding(state, chain)
    if not await _fold_tail(store, folding, limit):
        del state, folding  # before there is another
        state, chain, _ = await _load_snapshot(store, cluster_id)
        folding = Folding(state, chain, trusting=False)
        await _fold_tail(store, folding, limit)
    latest = await store.read(max(1, state.index + 1 - CHECKED_INDICES), CHECKED_INDICES)
    entries = tuple(
        (index, decode_block(data).entry) for index, data in latest if index <= state.index
    )
    return Recovered(state, folding.chain, snapshot_index, entries, installed, folding.tail)


async def _fold_tail(store: EventStore, folding: Folding, limit: int) -> bool:
    """Bring the state forward up to a limit, or to the end. False: it is spoilt by what this version decides."""
    try:
        while page := await store.read(folding.state.index + 1, PAGE_BLOCKS):
            for index, data in page:
                if index > limit:
                    return True
                folding.take(index, data)
    except DecidedOtherwise as error:
        logger.warning("another version decided a batch otherwise", index=error.index)
        return False
    return True


def _installed(manifest: Manifest | None) -> Image | None:
    if manifest is None or not manifest.term:
        return None
    members = bytes.fromhex(manifest.members)
    return Image(manifest.index, manifest.term, members, manifest=b"", state=b"")


async def _load_snapshot(
    store: EventStore, cluster_id: str
) -> tuple[State, bytes, Manifest | None]:
    found = await store.load_snapshot()
    if found is None:
        return State.genesis(), CHAIN_START, None
    state, manifest = state_of(*found, cluster_id)
    return state, bytes.fromhex(manifest.chain), manifest


def state_of(
    index: int, data: bytes, manifest_bytes: bytes, cluster_id: str
) -> tuple[State, Manifest]:
    """The state in a snapshot, and what it says of itself. Raises DataDirectoryError."""
    state, manifest = own_state_of(index, data, manifest_bytes)
    if manifest.cluster_id != cluster_id:
        raise DataDirectoryError(
            f"the snapshot at index {index} is of cluster {manifest.cluster_id!r}, not {cluster_id!r}"
        )
    return state, manifest


def own_state_of(index: int, data: bytes, manifest_bytes: bytes) -> tuple[State, Manifest]:
    """As `state_of`, where the directory was found to be of the right cluster before."""
    try:
        manifest = Manifest.decode(manifest_bytes)
        if manifest.state_digest != digest_of(data):
            raise ValueError("its bytes are not those that its manifest was made of")
        with uncollected():
            state = decode_state(data)
    except (ValueError, KeyError, TypeError) as error:
        raise DataDirectoryError(
            f"the snapshot at index {index} cannot be read: {error}"
        ) from error
    if not manifest.index == index == state.index:
        raise DataDirectoryError(f"the snapshot at index {index} does not fit its manifest")
    return state, manifest


def digest_of(state: bytes) -> str:
    """Of the bytes of a state: the digest of its content."""
    return hashlib.blake2b(state, digest_size=32).hexdigest()

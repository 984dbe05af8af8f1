"""Fill the event stores of a restored cluster with a backup's blocks and their past states.

A backup holds two states: its last, and the base from which its blocks can be replayed. Replaying
them once here recreates the snapshots in between, so that queries on past states stay quick.
"""

from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.state.root import State
from raftalloc.runtime.system import SystemDisk
from raftalloc.service.fsm.event_log import extends_chain
from raftalloc.service.fsm.indexing import build_index_keys
from raftalloc.service.fsm.recovery import Manifest, hash_state
from raftalloc.service.fsm.thinning import SNAPSHOTS_MAX
from raftalloc.storage.rocks import RocksStore

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.core.model.events import EventRecord
    from raftalloc.storage.directory import DataDirectory

SPACING_BYTES_MIN: Final = 1 << 20
SPACING_STATES_MIN: Final = 8
"""The blocks between two snapshots are at least this many times as large as one of them."""


class Snapshot(NamedTuple):
    """A serialized state, with the hash chain at its index."""

    log_index: int
    chain: bytes
    state: bytes


class _Replay:
    """Folds a backup's blocks from its base, and yields spaced snapshots."""

    def __init__(self, total_block_bytes: int) -> None:
        self.warnings: list[str] = []
        self.snapshots: list[Snapshot] = []
        """The snapshots that the caller has yet to take."""
        self._base_index = 0
        self._base_chain: bytes = entries.CHAIN_START
        self._base_parts: list[bytes] = []
        self._has_passed_base = False
        self._state: State | None = None
        self._spacing_bytes = max(SPACING_BYTES_MIN, total_block_bytes // SNAPSHOTS_MAX)
        self._bytes_until_snapshot = self._spacing_bytes

    def add_base_part(self, index: int, chain: bytes, part: bytes) -> None:
        self._base_index = index
        self._base_chain = chain
        self._base_parts.append(part)

    def add_block(self, data: bytes, block: entries.Block, events: Sequence[EventRecord]) -> None:
        if block.index <= self._base_index:
            return
        try:
            if not self._has_passed_base:
                self._has_passed_base = True
                self._state = self._load_base(data)
            if self._state is None:
                return
            machine.fold(self._state, events, index=block.index, at_ms=block.at_ms)
            self._bytes_until_snapshot -= len(data)
            if self._bytes_until_snapshot <= 0:
                self._keep(Snapshot(block.index, block.chain, entries.encode_state(self._state)))
        except Exception as error:  # noqa: BLE001 - a fault in old events must not stop a restore
            self._state = None
            self.warnings.append(
                f"past states from index {block.index} on cannot be rebuilt ({error!r:.200}); "
                "the current state and the events are complete"
            )

    def _load_base(self, first_block: bytes) -> State | None:
        """Return the state before the first block, or None if the backup lacks it."""
        if not extends_chain(self._base_chain, first_block):
            return None
        if not self._base_parts:
            return State.genesis()
        base = Snapshot(self._base_index, self._base_chain, b"".join(self._base_parts))
        self._base_parts.clear()
        state = entries.decode_state(base.state)
        self._keep(base)
        return state

    def _keep(self, snapshot: Snapshot) -> None:
        self.snapshots.append(snapshot)
        self._bytes_until_snapshot = max(
            self._spacing_bytes, SPACING_STATES_MIN * len(snapshot.state)
        )


async def fill_event_stores(
    directories: Sequence[DataDirectory],
    frames: Iterable[tuple[str, Any]],
    *,
    total_block_bytes: int,
    last: Snapshot,
    restore_block: entries.Block,
    restored_state: bytes,
) -> list[str]:
    """Write a verified backup's frames and then the restore's entry. Return any warnings."""
    replay = _Replay(total_block_bytes)
    stores: list[RocksStore] = []

    async def append(rows: Sequence[tuple[int, bytes, Sequence[str]]]) -> None:
        for store in stores:
            await store.append_all(rows)

    async def save(index: int, chain: bytes, state: bytes) -> None:
        manifest = Manifest.create(
            cluster_id=directories[0].cluster_id,
            index=index,
            chain=chain,
            state_digest=hash_state(state),
        )
        for store in stores:
            await store.save_snapshot(index, state, manifest.encode())

    async with AsyncExitStack() as stack:
        for directory in directories:
            stores.append(_open_store(directory))
            stack.push_async_callback(stores[-1].close)
        for kind, content in frames:
            if kind == "base":
                replay.add_base_part(*content)
            elif kind == "blocks":
                await append([_replay_and_index(replay, data) for _, data in content])
                for snapshot in replay.snapshots:
                    if snapshot.log_index < last.log_index:
                        await save(*snapshot)
                replay.snapshots.clear()
        await save(*last)
        keys = build_index_keys(entries.decode_events(restore_block.events))
        await append([(restore_block.index, entries.encode_block(restore_block), keys)])
        await save(restore_block.index, restore_block.chain, restored_state)
    return replay.warnings


def _open_store(directory: DataDirectory) -> RocksStore:
    return RocksStore(
        SystemDisk(),
        directory.events_path,
        keyring=directory.keyring,
        cluster_id=directory.cluster_id,
    )


def _replay_and_index(replay: _Replay, data: bytes) -> tuple[int, bytes, list[str]]:
    """Replay a block, and return its row for the store."""
    block = entries.decode_block(data)
    events = entries.decode_events(block.events)
    keys = build_index_keys(events)
    replay.add_block(data, block, events)
    return block.index, data, keys

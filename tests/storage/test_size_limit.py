"""Retention by size on RocksDB, where deleted blocks stay on disk until a compaction."""

import os
import time

import pytest

from raftalloc.core.codec.entries import Block, encode_block
from raftalloc.runtime.system import SystemDisk
from raftalloc.service.fsm.retention import Retention
from raftalloc.storage import rocks

BLOCK_BYTES = 8 << 10
LIMIT_BYTES = 8 << 20
BLOCKS_PER_SNAPSHOT = 32
KEYS = [f"agent/{number}" for number in range(10)]
SNAPSHOTS_TO_FILL = LIMIT_BYTES // (BLOCKS_PER_SNAPSHOT * BLOCK_BYTES)


@pytest.fixture
def store(tmp_path, monkeypatch, run):
    """A store whose files and levels are scaled down with the limit."""
    monkeypatch.setattr(rocks, "_FILE_BYTES", 256 << 10)
    monkeypatch.setattr(rocks, "_BASE_LEVEL_BYTES", 1 << 20)
    store = rocks.RocksStore(SystemDisk(), str(tmp_path))
    yield store
    run(store.close())


def random_block(index):
    return encode_block(Block(index, index, os.urandom(BLOCK_BYTES), b"", bytes(32)))


async def snapshot_and_prune(store, bytes_max, blocks=BLOCKS_PER_SNAPSHOT):
    """Append blocks, then run a pass. Return the bytes retained and the bytes in SST files."""
    _, last = await store.bounds()
    indices = range(last + 1, last + blocks + 1)
    await store.append_all([(index, random_block(index), KEYS) for index in indices])
    await store.save_snapshot(indices[-1], b"state", b"manifest")
    await Retention(store, age_ms_max=0, bytes_max=bytes_max).prune(now_ms=0)
    read = store._db.property_int_value
    while read("rocksdb.compaction-pending") or read("rocksdb.num-running-compactions"):
        time.sleep(0.005)  # noqa: ASYNC251 - RocksDB compacts in its own threads
    lowest, highest = await store.bounds()
    return (highest - lowest + 1) * BLOCK_BYTES, read("rocksdb.live-sst-files-size")


async def fill(store):
    for _ in range(SNAPSHOTS_TO_FILL):
        await snapshot_and_prune(store, LIMIT_BYTES)


@pytest.mark.slow
def test_a_full_store_stays_near_its_limit(store, run):
    run(fill(store))
    for _ in range(SNAPSHOTS_TO_FILL):
        retained, on_disk = run(snapshot_and_prune(store, LIMIT_BYTES))
        assert 0.85 * LIMIT_BYTES < retained <= LIMIT_BYTES
        assert on_disk < 1.3 * LIMIT_BYTES


@pytest.mark.slow
def test_a_lower_limit_frees_the_space_and_keeps_the_blocks_that_fit(store, run):
    run(fill(store))
    limit = LIMIT_BYTES // 2
    for _ in range(3):
        retained, on_disk = run(snapshot_and_prune(store, limit, blocks=1))
    assert 0.8 * limit < retained <= limit
    assert on_disk < 1.3 * limit

"""An incoming snapshot is spooled to disk with bounded memory, and verified against its digest."""

import asyncio
import errno
import hashlib
from typing import TYPE_CHECKING

import pytest

from raftalloc.raft.membership import Peer
from raftalloc.raft.protocol.snapshot_spool import (
    OUT_OF_ORDER_CHUNKS_MAX,
    SPOOL_FILE,
    SnapshotSpool,
    remove_stale_spool,
)
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring
from tests.keys import FIRST
from tests.raft.support.logs import new_disk
from tests.raft.support.replicas import RaftCluster
from tests.raft.support.snapshots import SHORT_TAIL, write
from tools.support.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Run
    from tools.simulation.disk import SimulatedDisk

CHUNK = 1000
CONTENT = bytes(range(256)) * 100
SPOOL_PATH = f"raft/{SPOOL_FILE}"


def open_spool(
    disk: SimulatedDisk, content: bytes = CONTENT, keyring: Keyring = NO_ENCRYPTION
) -> tuple[SnapshotSpool, list[OSError | None]]:
    write_results: list[OSError | None] = []
    first = {
        "index": 9,
        "index_term": 2,
        "size": len(content),
        "digest": hashlib.blake2b(content, digest_size=32).digest(),
    }
    spool = SnapshotSpool(
        disk,
        "raft",
        first,
        sender=Peer("a"),
        on_written=lambda _spool, error: write_results.append(error),
        keyring=keyring,
    )
    return spool, write_results


def chunks() -> list[tuple[int, bytes]]:
    return [(at, CONTENT[at : at + CHUNK]) for at in range(0, len(CONTENT), CHUNK)]


def buffered_bytes(spool):
    return sum(map(len, (*spool._pending, *spool._out_of_order.values())))


def read_back(disk: SimulatedDisk, spool: SnapshotSpool) -> bytes | None:
    async def scenario() -> bytes | None:
        reading = asyncio.ensure_future(spool.read_verified())
        while not reading.done():
            await asyncio.sleep(0)
            disk.run_one()
        return reading.result()

    return asyncio.run(scenario())


def test_encrypted_spool_hides_content_and_detects_changes():
    disk = new_disk()
    spool, _ = open_spool(disk, keyring=FIRST)
    for chunk in chunks():
        spool.add_chunk(*chunk)
        disk.run_one()
    stored = disk.files[SPOOL_PATH].content
    assert CONTENT[100:116] not in stored
    assert read_back(disk, spool) == CONTENT
    stored[5_000] ^= 1
    assert read_back(disk, spool) is None


def test_reordered_and_duplicate_chunks_are_written_once():
    disk = new_disk()
    spool, write_results = open_spool(disk)
    parts = chunks()
    for one, other in zip(parts[::2], parts[1::2], strict=True):
        assert spool.add_chunk(*other)
        assert spool.add_chunk(*one)
        assert not spool.add_chunk(*one), "a duplicate is ignored"
        disk.run_one()
        assert buffered_bytes(spool) == 0
        assert spool.written == other[0] + len(other[1])
    assert set(write_results) == {None}
    assert spool.is_verified
    assert read_back(disk, spool) == CONTENT
    spool.discard()
    disk.drain()
    assert not disk.list("raft")


def test_out_of_order_buffer_is_bounded():
    disk = new_disk()
    spool, _ = open_spool(disk)
    first, *rest = chunks()
    accepted = [spool.add_chunk(*chunk) for chunk in rest]
    assert accepted.count(True) == OUT_OF_ORDER_CHUNKS_MAX
    assert buffered_bytes(spool) == OUT_OF_ORDER_CHUNKS_MAX * CHUNK
    assert spool.add_chunk(*first)
    disk.drain()
    assert spool.written == (1 + OUT_OF_ORDER_CHUNKS_MAX) * CHUNK
    assert buffered_bytes(spool) == 0


def test_chunks_waiting_for_a_slow_disk_are_written_together():
    disk = new_disk()
    spool, write_results = open_spool(disk)
    for chunk in chunks()[:4]:
        spool.add_chunk(*chunk)
    assert spool.written == 0, "no chunk is acknowledged before it is written"
    assert disk.run_one()
    assert spool.written == CHUNK
    assert disk.run_one()
    assert spool.written == 4 * CHUNK
    assert write_results == [None, None]


def test_corruption_in_transit_or_on_disk_is_detected():
    for at in (0, 4_711, len(CONTENT) - 1):
        disk = new_disk()
        spool, _ = open_spool(disk)
        for chunk in chunks():
            spool.add_chunk(*chunk)
        disk.drain()
        assert spool.is_verified
        disk.files[SPOOL_PATH].content[at] ^= 1
        assert read_back(disk, spool) is None
        damaged, _ = open_spool(disk)
        for offset, data in chunks():
            position = at - offset
            flipped = (
                data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :]
                if 0 <= position < len(data)
                else data
            )
            damaged.add_chunk(offset, flipped)
        assert not damaged.is_verified
    longer, _ = open_spool(new_disk(), CONTENT[:-1])
    for chunk in chunks():
        longer.add_chunk(*chunk)
    assert not longer.is_verified


def test_full_disk_is_reported_and_discarded_spool_is_silent():
    disk = new_disk()
    disk.fail("create", errno.ENOSPC)
    spool, write_results = open_spool(disk)
    spool.add_chunk(*chunks()[0])
    disk.drain()
    assert [error.errno for error in write_results if error is not None] == [errno.ENOSPC]
    assert spool.written == 0
    disk.repair()
    other, write_results = open_spool(disk)
    other.add_chunk(*chunks()[0])
    other.discard()
    disk.drain()
    assert write_results == []
    assert not disk.list("raft")


def test_spool_of_a_crashed_process_is_removed():
    disk = new_disk()
    spool, _ = open_spool(disk)
    spool.add_chunk(*chunks()[0])
    disk.drain()
    disk.kill()
    assert disk.list("raft") == [SPOOL_FILE]
    remove_stale_spool(disk, "raft")
    assert not disk.list("raft")


@pytest.mark.slow
def test_replica_installs_through_the_spool_and_removes_it(tmp_path: Path, run: Run):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3)
        cluster.enable_snapshots()
        await cluster.start(timing=SHORT_TAIL)
        await cluster.leader()
        await cluster.stop("c")
        spool_file = tmp_path / "c" / SPOOL_FILE
        spool_file.write_bytes(b"left by an earlier run")
        leader = await cluster.leader()
        await write(leader, 100, 12_000)
        cluster.compact(leader.replica_id)
        await cluster.start("c", timing=SHORT_TAIL)
        assert not spool_file.exists()
        was_spooled = False
        machine = cluster.machines["c"]
        async with asyncio.timeout(20):
            while not machine.restored_indices:
                was_spooled = was_spooled or spool_file.exists()
                await asyncio.sleep(0)
        assert was_spooled
        await until(lambda: not spool_file.exists())
        await until(lambda: machine.index == leader.applied_index)
        assert machine.applied == cluster.machines[leader.replica_id].applied
        await cluster.stop()
        assert cluster.fatal == []

    run(scenario())

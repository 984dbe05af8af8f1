"""The ballast keeps a replica's stores writable after another program has filled the disk."""

import os
from unittest.mock import Mock

import pytest

from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.runtime.system import SystemDisk
from raftalloc.server.wiring.ballasted_log import BallastedLogDisk
from raftalloc.server.wiring.context import system_ports
from raftalloc.storage.ballast import Ballast, BallastKeeper
from raftalloc.storage.disk_space import DiskSpaceMeter
from raftalloc.storage.process import open_process_store
from raftalloc.storage.rocks import RocksStore
from tools.support.volumes import MIB, leave_free


@pytest.fixture
def ballast(volume, monkeypatch):
    monkeypatch.setattr("raftalloc.storage.ballast.RELEASE_DELAY_SECONDS", 0)
    ballast = Ballast(str(volume))
    ballast.create(8 * MIB)
    return ballast


@pytest.mark.slow
def test_ballast_goes_on_a_full_disk_and_returns_above_the_resume_threshold(volume, ballast):
    keeper = BallastKeeper(ballast, Mock(monotonic=Mock(side_effect=range(0, 6000, 60))))
    meter = DiskSpaceMeter(str(volume), 64 * MIB)
    observed = []
    for free_mib in (1, 0, 47, 49):
        leave_free(volume, free_mib * MIB)
        for _ in range(2):
            keeper.adjust(meter.measure(0, 0))
        observed.append(ballast.path.exists())
    assert observed == [True, False, False, True]


@pytest.mark.slow
@pytest.mark.parametrize("first_write", ["append", "snapshot", "note", "prune"])
def test_event_store_loses_nothing_on_a_full_disk(run, volume, ballast, first_write):
    blocks = [(index, os.urandom(10_000)) for index in range(1, 4)]

    async def scenario():
        store = RocksStore(SystemDisk(), f"{volume}/events", ballast=ballast)
        await store.append(*blocks[0], [f"agent-{number}" for number in range(1000)])
        await store.append(*blocks[1], [])
        writes = {
            "append": lambda: store.append(*blocks[2], []),
            "snapshot": lambda: store.save_snapshot(2, b"state", b"manifest"),
            "note": lambda: store.set_note(bytes(10_000), []),
            "prune": lambda: store.prune(2),
        }
        leave_free(volume, 0)
        await writes.pop(first_write)()
        assert not ballast.path.exists()
        for write in writes.values():
            await write()
        await store.close()
        store = RocksStore(SystemDisk(), f"{volume}/events")
        assert await store.read(0, 10) == blocks[1:]
        assert await store.load_snapshot() == (2, b"state", b"manifest")
        await store.close()

    run(scenario())


@pytest.mark.slow
def test_log_segment_can_be_larger_than_the_ballast(volume, ballast):
    leave_free(volume, 0)
    file = BallastedLogDisk(SystemLogDisk(), ballast).create(f"{volume}/2.wal.tmp", 64 * MIB)
    file.write_at(MIB, b"renewal")
    file.sync()
    assert file.size() == 64 * MIB
    assert file.read(MIB, 8) == b"renewal\0"
    file.close()


def test_failed_sync_is_not_retried(run, tmp_path, monkeypatch):
    db = Mock(get=Mock(return_value=None))
    db.write.side_effect = Exception("IO error: No space left on device: While fdatasync: 4.log")
    monkeypatch.setattr("raftalloc.storage.rocks.Rdict", Mock(return_value=db))
    store = RocksStore(SystemDisk(), str(tmp_path), ballast=Mock())
    with pytest.raises(OSError, match="fdatasync"):
        run(store.append(1, b"block", []))
    assert db.write.call_count == 1


@pytest.mark.slow
def test_store_process_releases_the_ballast(run, volume, ballast):
    async def scenario():
        store = await open_process_store(system_ports().spawn, f"{volume}/events", ballast=ballast)
        leave_free(volume, 0)
        await store.append(1, bytes(10_000), [])
        assert await store.read(1, 1) == [(1, bytes(10_000))]
        await store.close()

    run(scenario())

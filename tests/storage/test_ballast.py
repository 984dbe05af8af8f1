"""The ballast keeps a replica's stores writable after another program has filled the disk."""

import errno
import os
import zlib
from itertools import count
from unittest.mock import Mock

import pytest

from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.runtime.system import SystemDisk
from raftalloc.server.wiring.ballasted_log import BallastedLogDisk
from raftalloc.server.wiring.context import system_ports
from raftalloc.storage.ballast import FILL_STEP_BYTES, Ballast, BallastKeeper
from raftalloc.storage.disk_space import DiskSpace, DiskSpaceMeter
from raftalloc.storage.process import open_process_store
from raftalloc.storage.rocks import RocksStore
from tools.support.volumes import MIB, leave_free

ROOMY = DiskSpace(free_bytes=12 * MIB, total_bytes=16 * MIB, resume_bytes=4 * MIB)
"""A disk whose ballast has 1 MiB."""
NEARLY_FULL = DiskSpace(free_bytes=4 * MIB + 1, total_bytes=16 * MIB, resume_bytes=4 * MIB)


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


def make_sparse(ballast, size):
    with ballast.path.open("wb") as file:
        file.truncate(size)


def poll(keeper, space, times=1):
    for _ in range(times):
        keeper.adjust(space)


def new_keeper(ballast):
    """Return a keeper whose clock advances by a minute at each poll."""
    return BallastKeeper(ballast, Mock(monotonic=Mock(side_effect=count(0, 60))))


@pytest.fixture
def sparse(tmp_path):
    ballast = Ballast(str(tmp_path))
    make_sparse(ballast, MIB)
    return ballast


@pytest.fixture
def ineffective_preallocate(monkeypatch):
    """Make preallocation set only the size, as on ZFS."""
    preallocate = Mock(side_effect=os.ftruncate)
    monkeypatch.setattr("raftalloc.storage.ballast.preallocate", preallocate)
    return preallocate


@pytest.mark.parametrize("size", [0, MIB // 2, MIB])
def test_ballast_with_too_few_blocks_is_allocated_again(sparse, size):
    make_sparse(sparse, size)
    sparse.fill(0, size // 2)
    poll(new_keeper(sparse), ROOMY)
    assert sparse.allocated_bytes() >= MIB


def test_complete_ballast_is_left_alone(sparse):
    sparse.fill(0, MIB)
    content = sparse.path.read_bytes()
    poll(new_keeper(sparse), ROOMY, times=3)
    assert sparse.path.read_bytes() == content


def test_repair_waits_until_the_disk_has_room(sparse):
    keeper = new_keeper(sparse)
    poll(keeper, NEARLY_FULL, times=3)
    assert sparse.allocated_bytes() < FILL_STEP_BYTES
    poll(keeper, ROOMY)
    assert sparse.allocated_bytes() >= MIB


@pytest.mark.usefixtures("ineffective_preallocate")
@pytest.mark.parametrize("is_new", [False, True])
def test_ballast_is_filled_where_allocating_has_no_effect(sparse, is_new):
    if is_new:
        sparse.path.unlink()
    poll(new_keeper(sparse), ROOMY, times=5)
    assert sparse.path.stat().st_size == MIB
    assert len(zlib.compress(sparse.path.read_bytes())) >= MIB


@pytest.mark.usefixtures("ineffective_preallocate")
def test_filling_takes_one_step_per_poll_and_pauses_on_a_nearly_full_disk(sparse):
    keeper = new_keeper(sparse)
    poll(keeper, ROOMY, times=2)
    poll(keeper, NEARLY_FULL, times=3)
    assert len(sparse.path.read_bytes().strip(b"\0")) == pytest.approx(FILL_STEP_BYTES, abs=16)


def test_ballast_is_written_once_if_its_blocks_are_never_reported(sparse, ineffective_preallocate):
    sparse.allocated_bytes = lambda: 0
    sparse.fill = Mock()
    poll(new_keeper(sparse), ROOMY, times=20)
    assert ineffective_preallocate.call_count == 1
    assert sparse.fill.call_count == MIB // FILL_STEP_BYTES


@pytest.mark.usefixtures("ineffective_preallocate")
def test_failed_filling_frees_the_space_and_is_logged_once(sparse, caplog):
    sparse.fill = Mock(side_effect=OSError(errno.EDQUOT, os.strerror(errno.EDQUOT)))
    poll(new_keeper(sparse), ROOMY, times=20)
    assert not sparse.path.exists()
    assert caplog.text.count("has no ballast") == 1


def test_filling_does_not_create_a_released_ballast(sparse):
    sparse.release()
    with pytest.raises(FileNotFoundError):
        sparse.fill(0, 1)


@pytest.mark.slow
def test_repaired_ballast_frees_space_on_a_full_disk(volume, ballast):
    make_sparse(ballast, 8 * MIB)
    keeper = new_keeper(ballast)
    meter = DiskSpaceMeter(str(volume), 64 * MIB)
    poll(keeper, meter.measure(0, 0))
    leave_free(volume, 0)
    poll(keeper, meter.measure(0, 0), times=2)
    assert meter.measure(0, 0).free_bytes == 8 * MIB

"""The RocksDB store with torn writes, flipped bits and concurrent opens."""

import shutil
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.system import SystemDisk
from raftalloc.storage.rocks import READ_BYTES_MAX, RocksStore

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Run


def open_store(path: Path) -> RocksStore:
    return RocksStore(SystemDisk(), str(path))


async def _fill(path: Path, count: int) -> None:
    store = open_store(path)
    for index in range(1, count + 1):
        await store.append(index, b"block %d " % index * 20, ["agent/a"])
    await store.close()


async def _fill_and_crash(path: Path, count: int) -> Path:
    """Leave the directory as a killed process would. Closing would flush RocksDB's log to a data file."""
    store = open_store(path / "alive")
    for index in range(1, count + 1):
        await store.append(index, b"block %d " % index * 20, ["agent/a"])
    await store.sync()
    shutil.copytree(path / "alive", path / "dead")
    await store.close()
    return path / "dead"


def _newest(path: Path, pattern: str) -> Path:
    return max((path / "db").glob(pattern), key=lambda file: file.name)


def test_torn_log_tail_loses_only_the_last_block(tmp_path: Path, run: Run):
    async def scenario() -> None:
        path = await _fill_and_crash(tmp_path, 50)
        log = _newest(path, "*.log")
        log.write_bytes(log.read_bytes()[:-7])
        store = open_store(path)
        assert await store.bounds() == (1, 49)
        assert len(await store.read(1, 1000)) == 49
        await store.close()

    run(scenario())


def test_damaged_log_is_rejected_with_a_remedy(tmp_path: Path, run: Run):
    async def scenario() -> None:
        path = await _fill_and_crash(tmp_path, 500)
        log = _newest(path, "*.log")
        data = bytearray(log.read_bytes())
        data[len(data) // 3] ^= 0x10
        log.write_bytes(bytes(data))
        with pytest.raises(DataDirectoryError, match="rebuild it from the Raft log"):
            open_store(path)

    run(scenario())


def test_a_flipped_bit_in_a_data_file_is_an_error_and_not_the_end_of_the_data(
    tmp_path: Path, run: Run
):
    async def scenario() -> None:
        await _fill(tmp_path, 2000)
        store = open_store(tmp_path)
        await store.save_snapshot(2000, b"", b"")  # Flushes the data file.
        await store.close()
        file = _newest(tmp_path, "*.sst")
        data = bytearray(file.read_bytes())
        data[len(data) // 3] ^= 0x10
        file.write_bytes(bytes(data))
        store = open_store(tmp_path)
        with pytest.raises(DataDirectoryError, match="damaged"):
            await store.read(1, 5000)
        await store.close()

    run(scenario())


def test_second_open_is_rejected(tmp_path: Path, run: Run):
    async def scenario() -> None:
        store = open_store(tmp_path)
        with pytest.raises(DataDirectoryError, match="in use"):
            open_store(tmp_path)
        await store.close()

    run(scenario())


def test_closed_store_rejects_calls(tmp_path: Path, run: Run):
    async def scenario() -> None:
        store = open_store(tmp_path)
        await store.close()
        await store.close()
        with pytest.raises(DataDirectoryError, match="closed"):
            await store.read(1, 1)

    run(scenario())


def test_page_size_is_limited_in_bytes(tmp_path: Path, run: Run):
    async def scenario() -> None:
        store = open_store(tmp_path)
        for index in range(1, 5):
            await store.append(index, b"x" * (READ_BYTES_MAX // 2), [])
        assert [index for index, _ in await store.read(1, 100)] == [1, 2]
        await store.close()

    run(scenario())


@pytest.mark.parametrize(
    ("text", "diagnosis"),
    [
        ("Corruption: block checksum mismatch", "cannot be opened"),
        (
            "IO error: While open a file for lock: db/LOCK: Read-only file system",
            "cannot be written",
        ),
        ("IO error: While lock file: db/LOCK: Resource temporarily unavailable", "in use"),
    ],
)
def test_only_a_held_lock_is_reported_as_in_use(tmp_path, monkeypatch, text, diagnosis):
    def fail(*_args, **_options):
        raise RuntimeError(text)

    monkeypatch.setattr("raftalloc.storage.rocks.Rdict", fail)
    with pytest.raises(DataDirectoryError, match=diagnosis):
        open_store(tmp_path)


def test_denied_access_is_not_taken_for_damage(tmp_path, monkeypatch):
    denied = Exception("IO error: While open a file for appending: db/LOG: Permission denied")
    monkeypatch.setattr("raftalloc.storage.rocks.Rdict", Mock(side_effect=denied))
    with pytest.raises(DataDirectoryError, match=r"access to every file in it$"):
        RocksStore(SystemDisk(), str(tmp_path))

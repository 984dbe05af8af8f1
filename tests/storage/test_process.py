"""Failures and backpressure in the event store process."""

import asyncio
import os
import resource
import signal
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raftalloc.errors import DataDirectoryError, ReplicaFailed
from raftalloc.runtime.system import SystemDisk, SystemSpawn
from raftalloc.storage import process
from raftalloc.storage.process import open_process_store
from raftalloc.storage.rocks import RocksStore

if TYPE_CHECKING:
    from tests.conftest import Run

pytestmark = pytest.mark.slow


def test_dead_store_process_fails_later_calls(tmp_path: Path, run: Run):
    async def scenario() -> None:
        store = await open_process_store(SystemSpawn(), str(tmp_path))
        await store.append(1, b"kept", [])
        await store.sync()
        os.kill(store.pid, signal.SIGKILL)
        with pytest.raises(ReplicaFailed, match="exited"):
            await store.read(1, 1)
        with pytest.raises(ReplicaFailed):
            await store.append(2, b"lost", [])
        await store.close()
        reopened = await open_process_store(SystemSpawn(), str(tmp_path))
        assert await reopened.read(1, 9) == [(1, b"kept")]
        await reopened.close()

    run(scenario())


def test_appended_blocks_survive_a_signal_to_the_process_group(tmp_path: Path, run: Run):
    async def scenario() -> None:
        store = await open_process_store(SystemSpawn(), str(tmp_path))
        for number in (signal.SIGINT, signal.SIGTERM):
            os.kill(store.pid, number)
        await store.append(1, b"after the signal", [])
        assert await store.read(1, 1) == [(1, b"after the signal")]
        await store.close()

    run(scenario())


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs Linux")
def test_a_store_that_cannot_write_exits_without_a_traceback(tmp_path: Path, run: Run, capfd):
    async def scenario() -> None:
        store = await open_process_store(SystemSpawn(), str(tmp_path))
        resource.prlimit(store.pid, resource.RLIMIT_FSIZE, (1 << 19, 1 << 19))
        await store.append(1, os.urandom(2 << 20), [])
        with pytest.raises(ReplicaFailed, match="too large"):
            await store.sync()
        await store.close()

    run(scenario())
    output = capfd.readouterr().err
    assert "cannot close" in output
    assert "Traceback" not in output


def test_open_failure_reports_its_cause(tmp_path: Path, run: Run):
    (tmp_path / "db").write_bytes(b"no directory")

    async def scenario() -> None:
        with pytest.raises(DataDirectoryError, match="cannot be opened"):
            await open_process_store(SystemSpawn(), str(tmp_path))

    run(scenario())


def test_new_process_waits_for_the_old_one_to_release_the_lock(tmp_path: Path, run: Run):
    async def scenario() -> None:
        old = RocksStore(SystemDisk(), str(tmp_path))
        await old.append(1, b"x", [])
        opening = asyncio.create_task(open_process_store(SystemSpawn(), str(tmp_path)))
        await asyncio.sleep(1.0)
        assert not opening.done()
        await old.close()
        new = await opening
        assert await new.bounds() == (1, 1)
        await new.close()

    run(scenario())


def test_appending_waits_while_the_child_is_behind(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(process, "PENDING_BYTES_MAX", 1000)

    async def scenario() -> None:
        store = await open_process_store(SystemSpawn(), str(tmp_path))
        os.kill(store.pid, signal.SIGSTOP)
        await store.append(1, b"x" * 2000, [])
        waiting = asyncio.create_task(store.append(2, b"y", []))
        await asyncio.sleep(0.1)
        assert not waiting.done()
        os.kill(store.pid, signal.SIGCONT)
        await waiting
        assert await store.bounds() == (1, 2)
        await store.close()

    run(scenario())


@pytest.mark.skipif(not Path("/proc/self/task").is_dir(), reason="needs Linux")
def test_the_store_runs_at_a_low_priority_and_compactions_at_the_lowest(tmp_path: Path, run: Run):
    def read_priorities(pid: int, pool: str) -> set[int]:
        tasks = Path(f"/proc/{pid}/task").iterdir()
        threads = [int(task.name) for task in tasks if pool in (task / "comm").read_text()]
        return {os.getpriority(os.PRIO_PROCESS, thread) for thread in threads}

    async def scenario() -> None:
        store = await open_process_store(SystemSpawn(), str(tmp_path))
        try:
            # A thread lowers its priority at its first job. Each snapshot flushes a file to compact.
            for index in range(1, 100):
                await store.append(index, b"block", ["agent/a"])
                await store.save_snapshot(index, b"state", b"manifest")
                if 19 in read_priorities(store.pid, "rocksdb:low"):
                    break
            assert 19 in read_priorities(store.pid, "rocksdb:low")
            niceness = min(os.nice(0) + process.NICENESS, 19)
            assert read_priorities(store.pid, "rocksdb:high") == {niceness}
            assert os.getpriority(os.PRIO_PROCESS, store.pid) == niceness
        finally:
            await store.close()

    run(scenario())

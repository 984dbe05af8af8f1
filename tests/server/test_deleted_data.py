"""A replica stops when its data is deleted or replaced, and acknowledges no further write."""

import shutil
from contextlib import suppress

import pytest

from raftalloc.errors import OutcomeUnknown, ReplicaFailed
from raftalloc.server.embedded import open_embedded
from raftalloc.server.wiring import directory_watch
from tests.server.support.calls import allocate_request, call_rpc, register
from tools.support.waiting import until


def move(path):
    path.rename(path.with_name("moved"))


def replace_with_copy(path):
    move(path)
    shutil.copytree(path.with_name("moved"), path)


def delete_segment(path):
    max(path.glob("raft/*.wal")).unlink()


@pytest.mark.parametrize("remove", [shutil.rmtree, move, replace_with_copy, delete_segment])
def test_write_to_a_removed_log_is_not_acknowledged(tmp_path, run, monkeypatch, remove):
    monkeypatch.setattr(directory_watch, "POLL_SECONDS", 3_600)

    async def scenario():
        replica = await open_embedded(tmp_path / "data")
        try:
            await register(replica.transport)
            remove(tmp_path / "data")
            with pytest.raises((ReplicaFailed, OutcomeUnknown)):
                await call_rpc(replica.transport, "Allocator/Allocate", allocate_request())
            assert "deleted, moved or replaced" in str(replica.failure)
        finally:
            with suppress(OSError):  # RocksDB cannot flush into a missing directory.
                await replica.close()

    run(scenario())


@pytest.mark.parametrize("name", ["raft", "events"])
def test_idle_replica_stops_when_a_store_is_replaced(tmp_path, run, monkeypatch, name):
    monkeypatch.setattr(directory_watch, "POLL_SECONDS", 0.01)

    async def scenario():
        replica = await open_embedded(tmp_path / "data")
        try:
            replace_with_copy(tmp_path / "data" / name)
            await until(lambda: replica.failure is not None)
            assert "deleted, moved or replaced" in str(replica.failure)
        finally:
            await replica.close()

    run(scenario())

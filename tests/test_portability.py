"""Embedded mode on a simulated macOS: no Linux-only calls, and F_FULLFSYNC for durability."""

import errno
import fcntl
import os
import socket

import pytest

from raftalloc import ResourceManager, ResourceRequest
from raftalloc.runtime import system

F_FULLFSYNC = 51


@pytest.fixture
def macos(monkeypatch):
    for name in ("posix_fallocate", "fdatasync", "sched_getaffinity"):
        monkeypatch.delattr(os, name, raising=False)
    # Python 3.13 chooses this function's implementation when it imports `os`.
    monkeypatch.setattr(os, "process_cpu_count", os.cpu_count, raising=False)
    monkeypatch.delattr(socket, "TCP_USER_TIMEOUT", raising=False)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)


def test_grant_is_flushed_and_survives_a_restart(macos, monkeypatch, tmp_path, run):
    calls = []
    monkeypatch.setattr(fcntl, "fcntl", lambda descriptor, command, *_: calls.append(command))

    async def scenario():
        async with ResourceManager(data_dir=tmp_path) as manager:
            await manager.start_resource_tracking()
            calls.clear()
            await manager.allocate_resources(ResourceRequest(agent_id="a", resources={"cpu": 0.1}))
            assert F_FULLFSYNC in calls
        async with ResourceManager(data_dir=tmp_path) as manager:
            assert (await manager.client.usage.utilization()).active_allocations == 1

    run(scenario())


def test_only_an_unsupported_flush_falls_back_to_fsync(macos, monkeypatch):
    synced, codes = [], [errno.ENOTSUP, errno.EIO]

    def fail(*_):
        raise OSError(codes.pop(0), "failed")

    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", synced.append)
    system.sync_data(7)
    with pytest.raises(OSError, match="failed"):
        system.sync_data(8)
    assert synced == [7]


def test_preallocation_writes_zeros(macos, tmp_path):
    with (tmp_path / "segment").open("w+b") as file:
        system.preallocate(file.fileno(), 1_500_000)
        assert file.read() == bytes(1_500_000)

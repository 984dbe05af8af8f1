"""Idle unauthenticated connections cannot exhaust a replica's file descriptors."""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest.mock import AsyncMock, Mock

import pytest

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.server.transport import descriptors as limits
from raftalloc.server.transport import http
from raftalloc.server.transport.descriptors import (
    CONNECTIONS_MAX,
    RESERVED_DESCRIPTORS,
    connection_limit,
)
from tests.server.support.calls import allocate_request, call_rpc, register
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator


DESCRIPTORS = 512
CONNECTIONS = 700
SEGMENTS = 2


@contextlib.contextmanager
def limited_replica(cluster: LocalCluster) -> Iterator[subprocess.Popen[bytes]]:
    """Run the cluster's only replica with a limit of DESCRIPTORS."""
    cluster.ensure_certificates()
    replica = ("raftalloc.server.start", "--config", cluster.config.path, "--replica", "n1")
    process = subprocess.Popen(
        ["sh", "-c", f'ulimit -n {DESCRIPTORS}; exec "$@"', "sh", sys.executable, "-m", *replica]
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait(10)


@contextlib.asynccontextmanager
async def flooded(*ports: int) -> AsyncIterator[None]:
    """Keep idle connections open, replacing the oldest and those that the server closes."""
    held: dict[int, list[socket.socket]] = {port: [] for port in ports}

    async def flood() -> None:
        while True:
            for port, connections in held.items():
                # The kernel drops a burst beyond the backlog, and its retries come in bursts too.
                for connection in connections[: http.ACCEPT_BACKLOG // 2]:
                    connections.remove(connection)
                    connection.close()
                connections[:] = [
                    connection for connection in connections if not close_if_ended(connection)
                ]
                while len(connections) < CONNECTIONS // len(ports):
                    connections.append(socket.socket())
                    connections[-1].setblocking(False)
                    connections[-1].connect_ex(("127.0.0.1", port))
            await asyncio.sleep(0.05)

    flooding = asyncio.create_task(flood())
    try:
        yield
        assert not flooding.done()
    finally:
        flooding.cancel()
        for connection in (each for connections in held.values() for each in connections):
            connection.close()


def open_files(pid):
    """Return what a process's descriptors refer to. Each socket has a name of its own."""
    found = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found.add(descriptor.readlink())
    return found


def close_if_ended(connection: socket.socket) -> bool:
    """Close the socket and return True if the server has closed the connection."""
    try:
        ended = not connection.recv(1)
    except BlockingIOError:
        ended = False
    except OSError:
        ended = True  # reset
    if ended:
        connection.close()
    return ended


@pytest.mark.cluster
@pytest.mark.parametrize("port", ["grpc", "http"])
@pytest.mark.slow
def test_idle_connections_do_not_stop_the_replica(tmp_path, run, port):
    settings = {"raft": {"segment_bytes": 64 << 10}}
    cluster = LocalCluster.create(tmp_path, replicas=1, any_ports=True, settings=settings)
    replica = cluster.config.replicas[0]
    log = tmp_path / "data" / "n1" / "raft"

    async def write() -> None:
        """Write about 25 KB to the log."""
        agents = (os.urandom(125).hex() for _ in range(100))
        requests = (allocate_request(agent_id=agent, resources={"cpu": 1}) for agent in agents)
        transport = cluster.transport("n1")
        await asyncio.gather(
            *(call_rpc(transport, "Allocator/Allocate", each) for each in requests)
        )

    async def scenario(process: subprocess.Popen[bytes]) -> None:
        await cluster.wait_leader()
        await register(cluster.transport("n1"))
        earlier = open_files(process.pid)
        async with flooded(getattr(replica, port).port):
            await until(lambda: len(open_files(process.pid) - earlier) >= http.CONNECTIONS_MAX)
            before = max(log.glob("*.wal"))
            while int(max(log.glob("*.wal")).stem) < int(before.stem) + SEGMENTS:
                await write()
        assert process.poll() is None
        await cluster.close()

    with limited_replica(cluster) as process:
        run(scenario(process))


@pytest.mark.parametrize(("limit", "is_logged"), [(2, True), (1 << 30, False)])
def test_reached_connection_limit_is_logged(run, monkeypatch, limit, is_logged):
    monkeypatch.setattr(limits, "log", Mock())
    clock = SimpleNamespace(sleep=AsyncMock(side_effect=[None, InterruptedError]))
    with pytest.raises(InterruptedError):
        run(limits.watch_connections(limit, clock))
    assert ("LimitNOFILE" in str(limits.log.warning.call_args)) == is_logged


def test_connection_limit_reserves_descriptors():
    assert connection_limit(1 << 20) == CONNECTIONS_MAX
    assert connection_limit(4_096) == 4_096 - RESERVED_DESCRIPTORS
    assert connection_limit(256) == 128

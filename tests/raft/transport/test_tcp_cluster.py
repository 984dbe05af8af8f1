"""Replicas over TCP on the loopback interface, all in this process."""

import asyncio
import socket
from typing import TYPE_CHECKING

import pytest

from raftalloc.errors import ConfigError
from tests.raft.support.replicas import RaftCluster

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.conftest import Run


@pytest.mark.slow
def test_three_replicas_replicate_fail_over_and_catch_up(
    tmp_path: Path, run: Run, free_ports: Callable[[int], list[int]]
):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        await cluster.start()
        first = await cluster.leader()
        await asyncio.gather(*(first.propose(b"%d" % number) for number in range(100)))
        await first.propose(b"z" * (3 << 20))
        await cluster.converge()
        await cluster.stop(first.replica_id)
        second = await cluster.leader()
        await second.propose(b"after")
        await cluster.start(first.replica_id)
        log = await cluster.converge()
        await cluster.stop()
        expected = [b"%d" % number for number in range(100)] + [b"z" * (3 << 20), b"after"]
        assert [entry for _, entry in log] == expected
        assert cluster.fatal == []

    run(scenario())


def test_port_in_use_is_named_in_the_error(
    tmp_path: Path, run: Run, free_ports: Callable[[int], list[int]]
):
    ports = free_ports(3)

    async def scenario() -> None:
        with socket.create_server(("127.0.0.1", ports[0])):
            cluster = RaftCluster(tmp_path, 3, ports)
            with pytest.raises(ConfigError, match=f"port {ports[0]} on 127.0.0.1 is in use"):
                await cluster.build_replica("a").start()

    run(scenario())


def test_replica_listens_only_on_its_address(
    tmp_path: Path, run: Run, free_ports: Callable[[int], list[int]]
):
    ports = free_ports(1)

    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 1, ports)
        await cluster.start()
        # If it were bound to every interface, another loopback address would answer too.
        with pytest.raises(OSError, match="refused"):
            socket.create_connection(("127.0.0.2", ports[0]), timeout=1)
        await cluster.stop()

    run(scenario())


@pytest.mark.slow
def test_follower_restarts_do_not_stop_the_cluster(
    tmp_path: Path, run: Run, free_ports: Callable[[int], list[int]]
):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        await cluster.start()
        for round_number in range(3):
            leader = await cluster.leader()
            await leader.propose(b"%d" % round_number)
            await cluster.converge()
            other = cluster.others(leader)[0]
            await cluster.stop(other)
            await cluster.start(other)
            await cluster.converge()
        await asyncio.sleep(0.05)
        assert len(await cluster.converge()) == 3
        await cluster.stop()
        assert cluster.fatal == []

    run(scenario())

"""Real replicas with host names, behind forwarded ports and a load balancer."""

import asyncio
import json
import urllib.error
import urllib.request
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.runtime.system import SystemRng
from tests.server.support.lossy_proxy import LossyProxy
from tools.support.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Ports, Run

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def configure(directory: Path, ports: list[int]) -> LocalCluster:
    text = '[cluster]\nid = "nat"\n'
    for number in range(3):
        grpc, raft, http, grpc_listen, raft_listen = ports[5 * number : 5 * number + 5]
        text += f"""[replicas.n{number}]
            grpc = "localhost:{grpc}"
            raft = "localhost:{raft}"
            http = "127.0.0.1:{http}"
            grpc_listen = "127.0.0.1:{grpc_listen}"
            raft_listen = "127.0.0.1:{raft_listen}"
            """
    (directory / "cluster.toml").write_text(text)
    return LocalCluster.from_config(directory, directory / "cluster.toml")


async def forward(stack: AsyncExitStack, port: int, to_port: int) -> LossyProxy:
    proxy = LossyProxy(SystemRng(), to_port)
    proxy.losses = None
    await proxy.start(port)
    stack.push_async_callback(proxy.close)
    return proxy


def readiness(cluster: LocalCluster, replica_id: str) -> str:
    url = f"http://{cluster.config.replica(replica_id).http}/readyz"
    try:
        with urllib.request.urlopen(url, timeout=30) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.read().decode()


def test_a_cluster_works_through_forwarded_ports_and_one_address(
    tmp_path: Path, run: Run, free_ports: Ports, monkeypatch: pytest.MonkeyPatch
):
    balancer, closed, *ports = free_ports(17)
    cluster = configure(tmp_path, ports)
    endpoint = f"127.0.0.1:{balancer}"
    # Commands run on a thread here, where they cannot install signal handlers.
    monkeypatch.setattr("signal.signal", lambda *_: None)
    # The command line can reach only the load balancer.
    monkeypatch.setattr(
        "raftalloc.client.client.GrpcTransport",
        lambda to, *rest: GrpcTransport(
            f"localhost:{balancer if to == endpoint else closed}", *rest
        ),
    )

    async def command(*arguments: str) -> Any:
        environment = {
            "RAFTALLOC_ENDPOINTS": endpoint,
            "RAFTALLOC_TLS_DIRECTORY": cluster.config.tls.directory,
        }
        invoke = CliRunner().invoke
        result = await asyncio.to_thread(invoke, app, [*arguments, "--json"], env=environment)
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    async def scenario() -> None:
        async with AsyncExitStack() as stack, cluster:
            api_ports = {}
            for each in cluster.config.replicas:
                listen = each.listen_addresses()
                await forward(stack, each.raft.port, listen["raft"].port)
                api_ports[each.replica_id] = await forward(
                    stack, each.grpc.port, listen["grpc"].port
                )
            cluster.start()
            await cluster.wait_responsive()
            leader = await cluster.wait_leader()
            follower = next(name for name in cluster.replica_ids if name != leader)
            await forward(stack, balancer, cluster.config.replica(follower).grpc.port)
            await until(lambda: all(readiness(cluster, n) == "ok\n" for n in cluster.replica_ids))

            await command("node", "register", "box", "cpu=4")
            await command("submit", "cpu=1", "--agent", "a")
            status = await command("status", "--strict", "--digest")
            assert (status["replicas_up"], status["digests_differ"]) == (3, False)
            backup = await command("backup", str(tmp_path / "backup"))
            assert backup["blocks"] > 0
            await command("at", "allocations", "--index", str(backup["index"]))

            leader = await cluster.wait_leader()
            follower = next(name for name in cluster.replica_ids if name != leader)
            await api_ports[leader].close()
            await until(
                lambda: "cannot connect to the leader's API" in readiness(cluster, follower)
            )
            await api_ports[leader].start(cluster.config.replica(leader).grpc.port)
            await until(lambda: readiness(cluster, follower) == "ok\n")

    run(scenario(), timeout=170)

"""`raftalloc autoscale` starts real node agents, through its own death and a failover."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from raftalloc.api.v1 import allocator_pb2, pools_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(240)]

HOOK = Path(__file__).parents[2] / "examples" / "local_nodes.sh"
COMMAND = f'echo "$RAFTALLOC_ACTION $RAFTALLOC_NODE_ID" >>calls; {HOOK}'
ELASTIC = {"capacity": {"cpu": 2000}, "max_nodes": 5, "cooldown_ms": 500}


def start_autoscaler(directory, cluster):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {key: value for key, value in os.environ.items() if "RAFTALLOC_" not in key}
    command = ["raftalloc", "autoscale", "--command", COMMAND, "--interval", "0.2s"]
    environment |= {"PATH": path, "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints)}
    return subprocess.Popen(command, cwd=directory, env=environment)


async def until(read):
    async with asyncio.timeout(120):
        while not (found := await read()):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    return found


def test_pool_grows_and_shrinks_and_no_node_is_ordered_twice(tmp_path):
    calls, processes = tmp_path / "calls", []
    calls.touch()

    async def scenario(cluster, client):
        async def pool():
            return await client.pools.get_pool(pools_pb2.GetPoolRequest(name="burst"))

        async def is_ordered():
            return len(list(tmp_path.glob("nodes/*.pid"))) == 2

        async def is_running():
            return (await client.usage.utilization()).active_allocations == 2

        async def is_empty():
            return not (await pool()).managed

        await client.pools.set_pool(
            pools_pb2.SetPoolRequest(spec={"name": "burst", "elastic": ELASTIC})
        )
        await client.allocator.allocate(
            allocator_pb2.AllocateRequest(
                agent_id="a_1",
                resources={"cpu": 2000},
                count=2,
                wait_ms=600_000,
                terms={"pool": "burst"},
            )
        )
        processes.append(start_autoscaler(tmp_path, cluster))
        await until(is_ordered)
        processes[0].kill()
        await cluster.kill(await cluster.wait_leader())
        processes.append(start_autoscaler(tmp_path, cluster))
        await until(is_running)
        node_ids = sorted((await pool()).node_ids)
        for each in (await client.allocator.list(allocator_pb2.ListRequest())).allocations:
            await client.allocator.release(
                allocator_pb2.ReleaseRequest(
                    allocation_id=each.id, fencing_token=each.fencing_token, agent_id="a_1"
                )
            )
        await until(is_empty)
        expected = [
            f"{action} {node_id}" for action in ("create", "delete") for node_id in node_ids
        ]
        assert sorted(calls.read_text().splitlines()) == expected
        assert not (await pool()).node_ids
        processes[1].terminate()
        assert processes[1].wait() == 0

    async def main():
        async with LocalCluster.create(tmp_path / "local", any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            async with Client(cluster.endpoints, tls=cluster.tls, timeout=60.0) as client:
                await scenario(cluster, client)

    try:
        asyncio.run(main())
    finally:
        for process in processes:
            process.kill()
            process.wait()
        for pid_file in tmp_path.glob("nodes/*.pid"):
            with suppress(ProcessLookupError):
                os.kill(int(pid_file.read_text()), signal.SIGKILL)

"""The guide's notebook loses its grant on a fake driver, and keeps its memory."""

import asyncio
import os
import re
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from raftalloc import ResourceManager
from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from tests.agent.fake_nvml import SharedDriver
from tests.cluster.stopping import stop
from tests.cluster.support import COMMAND

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(600)]

GUIDE = Path(__file__).parents[2] / "docs/guides/python.md"
KEEP_RUNNING = "print(gpu.id, flush=True)\nimport time\ntime.sleep(600)"
JOB = "import os; print(os.environ['CUDA_VISIBLE_DEVICES'])"


def notebook_cell():
    section = GUIDE.read_text().partition("## Hold a GPU in a notebook")[2]
    return re.search(r"```python\n(.*?)```", section, re.DOTALL)[1]


async def until(condition):
    while not await condition():  # noqa: ASYNC110 - in other processes
        await asyncio.sleep(0.2)


def test_waiting_job_starts_only_after_the_kernel_of_a_timed_out_notebook_exits(tmp_path):
    async def scenario():
        driver = SharedDriver(tmp_path / "driver")
        driver.set("GPU-a", busy=0)
        async with AsyncExitStack() as stack:
            cluster = LocalCluster.create(tmp_path / "local", replicas=1, any_ports=True)
            await stack.enter_async_context(cluster)
            cluster.start()
            await cluster.wait_leader()
            manager = ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls, timeout=30)
            await stack.enter_async_context(manager)
            await manager.set_quota("default", {}, gpu_idle_timeout="1m")
            environment = os.environ | driver.environment()
            environment["RAFTALLOC_TLS_DIRECTORY"] = str(cluster.config.tls.directory)
            environment["RAFTALLOC_ENDPOINTS"] = ",".join(cluster.endpoints)

            async def spawn(*command):
                process = await asyncio.create_subprocess_exec(
                    *command, env=environment, stdout=asyncio.subprocess.PIPE
                )
                stack.push_async_callback(stop, process)
                return process

            async def output_of(*arguments):
                return (await (await spawn(*COMMAND, *arguments)).communicate())[0].decode()

            async def names_process():
                nodes = await manager.client.fleet.list_nodes(fleet_pb2.ListNodesRequest())
                return nodes.nodes[0].devices[0].process

            await spawn(*COMMAND, "agent", "--node-id", "gpu1")
            await until(manager.list_nodes)
            kernel = await spawn(sys.executable, "-c", notebook_cell() + KEEP_RUNNING)
            assert await kernel.stdout.readline()
            details = [(kernel.pid, "/usr/bin/python3 -m ipykernel", 70_000)]
            driver.set("GPU-a", used_mib=70_000, pids=[kernel.pid], process_details=details)
            options = "gpu=1", "--wait", "10m"
            job = await spawn(*COMMAND, "run", *options, "--", sys.executable, "-c", JOB)

            await until(names_process)
            withheld = f"is withheld until process {kernel.pid} (python3) has left it"
            assert f"card 0 is out of service: {withheld[3:]}" in await output_of(
                "node", "show", "gpu1"
            )
            explanation = " ".join((await output_of("explain", "gpu=1")).split())
            assert f"GPU 0 of node gpu1 {withheld}" in explanation
            assert "in use and 1 out of service" in explanation
            await asyncio.sleep(15)
            listed = await manager.client.allocator.list(allocator_pb2.ListRequest())
            assert not any(each.node_id for each in listed.allocations)
            assert job.returncode is None

            await stop(kernel)
            driver.set("GPU-a", used_mib=0, pids=[], process_details=[])
            assert (await job.communicate())[0] == b"GPU-a\n"

    asyncio.run(scenario())

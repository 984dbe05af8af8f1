"""A worker keeps its memory on a fake driver, loses its grant and acquires again."""

import asyncio
import contextvars
import os
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest

from raftalloc import AllocationLost, Rejected, ResourceManager
from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from tests.agent.fake_nvml import SharedDriver
from tests.cluster.stopping import stop
from tests.cluster.support import COMMAND

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(600)]

PROCESS = f"process {os.getpid()} (python3)"
WITHHELD = f"GPU 0 of node gpu1 is withheld until {PROCESS} has left it"
WENT_BACK = f"GPU 0 of node gpu1 went back to {PROCESS} of agent worker"
RIVAL = """
from raftalloc import Rejected, SyncResourceManager
with SyncResourceManager() as manager:
    try:
        manager.acquire(gpu=1, agent_id="worker", wait={wait})
    except Rejected as error:
        print(error, error.remedy)
"""


async def until(condition):
    async with asyncio.timeout(60):
        while not await condition():  # noqa: ASYNC110 - in other processes
            await asyncio.sleep(0.2)


@asynccontextmanager
async def workstation(directory):
    """Run a replica, and the agent of a node whose card has a resident server."""
    driver = SharedDriver(directory / "driver")

    def fill(*processes):
        details = [(10, "ollama", 5_000), *processes]
        used_mib, pids = sum(each[2] for each in details), [each[0] for each in details]
        driver.set(
            "GPU-a", memory_mib=24_576, used_mib=used_mib, pids=pids, process_details=details
        )

    fill()
    driver.set("GPU-a", busy=0)
    async with AsyncExitStack() as stack:
        cluster = LocalCluster.create(directory / "local", replicas=1, any_ports=True)
        await stack.enter_async_context(cluster)
        cluster.start()
        await cluster.wait_leader()
        environment = os.environ | driver.environment()
        environment["RAFTALLOC_TLS_DIRECTORY"] = str(cluster.config.tls.directory)
        environment["RAFTALLOC_ENDPOINTS"] = ",".join(cluster.endpoints)

        def connect():
            return ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls, timeout=30)

        async def spawn(*command):
            pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
            process = await asyncio.create_subprocess_exec(*command, env=environment, **pipes)
            stack.push_async_callback(stop, process)
            return process

        async def output_of(*command):
            return " ".join((await (await spawn(*command)).communicate())[0].decode().split())

        manager = await stack.enter_async_context(connect())
        await manager.set_queue(preemption="lower_priority", grace="1s", min_run=0)
        await spawn(*COMMAND, "agent", "--node-id", "gpu1")
        reports = events_pb2.ReadRequest(from_index=1, filter={"types": ["CardsWatched"]})

        async def is_watched():
            return (await manager.client.events.read(reports)).events

        await until(is_watched)
        yield SimpleNamespace(
            manager=manager, connect=connect, fill=fill, spawn=spawn, output_of=output_of
        )


async def train_until_lost(box, interrupt=None, **options):
    with pytest.raises(AllocationLost):  # noqa: PT012 - the block is the subject
        async with box.manager.acquire(gpu=1, agent_id="worker", priority="low", **options) as gpu:
            box.fill((os.getpid(), "/usr/bin/python3", 6_000))
            if interrupt:
                await interrupt(gpu.id)
            await asyncio.Event().wait()


async def until_process_is_named(box):
    async def names_process():
        nodes = await box.manager.client.fleet.list_nodes(fleet_pb2.ListNodesRequest())
        return nodes.nodes[0].devices[0].process

    await until(names_process)


def test_worker_recovers_from_its_duration_and_a_termination_while_others_are_refused(tmp_path):
    async def scenario():
        async with workstation(tmp_path) as box:
            await train_until_lost(box, duration="2s")
            await train_until_lost(box, lambda held: box.manager.terminate(held, reason="test"))
            await until_process_is_named(box)

            refusals = [
                await box.output_of(sys.executable, "-c", RIVAL.format(wait=False)),
                await box.output_of(sys.executable, "-c", RIVAL.format(wait=1)),
                await box.output_of(*COMMAND, "submit", "gpu=1"),
                await box.output_of(*COMMAND, "submit", "gpu=1", "--wait", "1s", "--follow"),
                await box.output_of(*COMMAND, "run", "gpu=1", "--wait", "1s", "--", "true"),
            ]
            for refusal in refusals:
                assert WITHHELD in refusal
                assert "until that process has left its GPU" in refusal

            async with box.connect() as other, other.acquire(gpu=1, idempotency_key="k") as gpu:
                assert gpu.devices == (0,)

    asyncio.run(scenario())


def test_worker_recovers_from_a_preemption_while_the_urgent_job_is_told_its_process(tmp_path):
    async def scenario():
        async with workstation(tmp_path) as box:
            urgent = []

            async def preempt(_):
                options = "gpu=1", "--priority", "high", "--wait", "10m"
                urgent.append(
                    await box.spawn(*COMMAND, "run", *options, "--", "echo", "urgent ran")
                )

            await train_until_lost(box, preempt)
            again = box.manager.acquire(gpu=1, agent_id="worker", priority="low", wait=60)
            async with again as gpu:
                waiting = allocator_pb2.ListRequest(state="STATE_WAITING")
                (request,) = (await box.manager.client.allocator.list(waiting)).allocations
                assert WENT_BACK in await box.output_of(*COMMAND, "explain", str(request.id))
                assert WENT_BACK in await box.output_of(*COMMAND, "queue", "list")
                await asyncio.sleep(20)  # Longer than the time between two searches for victims.
                assert not gpu.preempt_at
                box.fill()
            log = " ".join((await urgent[0].communicate())[0].decode().split())
            assert WITHHELD in log
            assert WENT_BACK in log
            assert log.endswith("urgent ran")

    asyncio.run(scenario())


def test_lost_card_is_for_the_whole_process_unless_its_block_is_open(tmp_path):
    async def scenario():
        async with workstation(tmp_path) as box:
            manager = box.manager

            async def acquire():
                return await manager.acquire(gpu=1)

            async def take_away(gpu):
                box.fill((4242, "/usr/bin/python3", 6_000))
                await manager.terminate(gpu.id, reason="test")
                await gpu.wait_lost()

            def beside():
                return asyncio.create_task(acquire(), context=contextvars.Context())

            # A notebook's cells and a web server's requests have no block in common.
            await take_away(await beside())
            gpu = await beside()

            with pytest.raises(AllocationLost):  # noqa: PT012 - the block is the subject
                async with gpu:
                    await take_away(gpu)
                    with pytest.raises(Rejected, match="withheld"):
                        await beside()
                    async with manager.acquire(cpu=1):
                        await take_away(await acquire())
            await (await beside()).release()

    asyncio.run(scenario())

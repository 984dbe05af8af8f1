"""A replica's pings keep an idle long poll alive, and end no client's calls."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import grpc
import pytest

from raftalloc import ResourceManager
from raftalloc.api.v1 import notices_pb2, notices_pb2_grpc
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.handles.cleanup import build_release_request
from raftalloc.config import Address
from raftalloc.server.transport import grpc_server
from tests.marks import release_source
from tests.server.auth.support import HOUR_MS, open_harness, request
from tools.support import releases
from tools.support.releases import LATEST_RELEASE
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

POLLER = Path(__file__).with_name("poller.py")
MANAGER = """
import sys
from raftalloc import SyncResourceManager

with SyncResourceManager(config_path=sys.argv[1]) as manager:
    with manager.acquire(cpu=1, lease_ttl="10m") as held:
        print("waiting", flush=True)
        with manager.acquire(slot=1, lease_ttl="10m", wait=True) as awaited:
            print("granted", len(awaited.members))
        held.renew()
"""


@asynccontextmanager
async def forgetful_relay(target_port, idle_s):
    """Yield the port of a relay that, like a NAT, silently drops a connection after `idle_s`."""
    clock = asyncio.get_running_loop().time
    tasks = []

    async def serve(near_reader, near_writer):
        tasks.append(asyncio.current_task())
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target_port)
        active_at = clock()

        async def copy(reader, writer):
            nonlocal active_at
            while data := await reader.read(1 << 16):
                if clock() - active_at < idle_s:
                    active_at = clock()
                    writer.write(data)

        with suppress(asyncio.CancelledError, ConnectionError):
            await asyncio.gather(copy(near_reader, far_writer), copy(far_reader, near_writer))
        near_writer.close()
        far_writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1")
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks)


def test_poll_outlasts_an_idle_timeout(run, free_ports, monkeypatch):
    idle_s = 2.5
    monkeypatch.setattr(grpc_server, "KEEPALIVE_INTERVAL_MS", 200)

    async def scenario():
        (port,) = free_ports(1)
        async with open_harness() as harness, AsyncExitStack() as stack:
            await harness.add_node("box", cpu=1_000)
            allocator = harness.admin.allocator
            (holder,) = (await allocator.allocate(request("a"))).granted.allocations
            queued = (await allocator.allocate(request("a", wait_ms=HOUR_MS))).queued
            server = grpc_server.GrpcServer(
                harness.replica._replica.dispatcher, message_bytes=1 << 20
            )
            await server.start(Address("127.0.0.1", port))
            stack.push_async_callback(server.stop, 0)
            relay = await stack.enter_async_context(forgetful_relay(port, idle_s))
            channel = await stack.enter_async_context(
                grpc.aio.insecure_channel(f"127.0.0.1:{relay}")
            )
            message = notices_pb2.WaitForGrantRequest(request_id=queued.request_id, wait_ms=600_000)
            poll = notices_pb2_grpc.NoticesStub(channel).WaitForGrant(message, timeout=30)
            await asyncio.sleep(idle_s + 0.5)
            await allocator.release(build_release_request(holder))
            assert (await poll).allocations

    run(scenario())


@pytest.mark.cluster
@pytest.mark.heavy
@pytest.mark.timeout(400)
def test_relayed_paused_and_released_clients_get_their_grants(run, tmp_path):
    idle_s = 45
    pause_s = 100  # One interval until the ping, and then over a minute.

    async def start(stack, *arguments, source=releases.ROOT):
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, *arguments),
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(source)},
            stdout=subprocess.PIPE,
        )
        stack.callback(lambda: process.returncode is None and process.kill())
        assert await process.stdout.readline() == b"waiting\n"
        return process

    async def scenario(cluster, manager, stack):
        await manager.register_node("box", {"cpu": 8, "slot": 8})
        holder = await manager.acquire(slot=8)
        (endpoint,) = cluster.endpoints
        port = int(endpoint.rpartition(":")[2])
        relay = await stack.enter_async_context(forgetful_relay(port, idle_s))
        files = cluster.tls.ca, cluster.tls.key, cluster.tls.certificate
        program = "-c", MANAGER, cluster.config.path
        running = [
            await start(stack, POLLER, f"127.0.0.1:{relay}", *files),
            await start(stack, *program, source=release_source(LATEST_RELEASE)),
        ]
        paused = [
            await start(stack, POLLER, endpoint, *files),
            await start(stack, *program),
            await start(stack, *program, source=release_source(LATEST_RELEASE)),
        ]
        await asyncio.sleep(3)  # Their polls are then open.
        for process in paused:
            process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(pause_s)
        for process in paused:
            process.send_signal(signal.SIGCONT)
        await holder.release()
        for process in running + paused:
            output, _ = await asyncio.wait_for(process.communicate(), WAIT_TIMEOUT_S)
            assert output == b"granted 1\n"
            assert process.returncode == 0

    async def main():
        async with AsyncExitStack() as stack:
            cluster = LocalCluster.create(tmp_path / "local", replicas=1, any_ports=True)
            await stack.enter_async_context(cluster)
            cluster.start()
            manager = ResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S)
            await scenario(cluster, await stack.enter_async_context(manager), stack)

    run(main(), timeout=300)

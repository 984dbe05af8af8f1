"""Both exporters as processes, while they, their servers and the leader are killed under load."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.errors import InvalidRequest
from tests.integrations.export.scenarios import (
    allocate,
    check_allocations,
    check_audit,
    check_stream,
    export,
    postgres_exporter,
    redis_exporter,
    register,
    release,
    replica,
    until,
)
from tests.integrations.export.servers import PASSWORD
from tools.support.waiting import WAIT_TIMEOUT_S, more_than

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(240)]


@contextmanager
def exporter_process(cluster, name, server):
    environment = {
        **os.environ,
        "RAFTALLOC_TLS_DIRECTORY": cluster.config.tls.directory,
        "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
    }
    command = [sys.executable, "-m", "raftalloc.cli.main", "export", name, server.url]
    with (cluster.directory / f"{name}.log").open("a") as log:
        process = subprocess.Popen(
            [*command, "--interval", "0.2s", "--json"], env=environment, stdout=log, stderr=log
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def statuses(cluster, name):
    text = (cluster.directory / f"{name}.log").read_text()
    assert PASSWORD not in text
    return [json.loads(line)["status"] for line in text.splitlines()]


async def wait_current(client, postgres, redis):
    index = (await client.usage.utilization()).index
    await until(lambda: int(redis.client.hget("raftalloc:status", "events_index") or 0) >= index)
    await until(lambda: postgres.value("SELECT to_regclass('export_status')"))
    now = postgres.value("SELECT now()")
    await until(lambda: postgres.value("SELECT current_at > %s FROM export_status", now))


@pytest.mark.heavy
def test_nothing_is_lost_or_repeated_through_kills(run, tmp_path, postgres, redis):
    servers, granted = {"postgres": postgres, "redis": redis}, []

    async def load(client):
        while True:
            granted.append(await allocate(client))
            if len(granted) % 5:
                await release(client, granted[-1])
            await asyncio.sleep(0.03)

    async def keep_allocating():
        await more_than(lambda: len(granted), len(granted) + 10)

    async def scenario(cluster, client, processes):
        def start():
            return [
                processes.enter_context(exporter_process(cluster, *each))
                for each in servers.items()
            ]

        await register(client)
        worker = asyncio.create_task(load(client))
        first = start()
        await wait_current(client, postgres, redis)

        for server in servers.values():
            await asyncio.to_thread(server.kill)
        await until(lambda: all("retrying" in statuses(cluster, name) for name in servers))
        await keep_allocating()
        for server in servers.values():
            await asyncio.to_thread(server.start)
        await wait_current(client, postgres, redis)

        second = start()
        await cluster.kill(await cluster.wait_leader())
        await keep_allocating()
        await wait_current(client, postgres, redis)
        assert [process.poll() for process in first] == [None, None]
        for process in first:
            process.kill()
        await keep_allocating()

        assert not worker.done()
        worker.cancel()
        await allocate(client, "last_1")
        await wait_current(client, postgres, redis)
        await check_allocations(client, postgres)
        await check_audit(client, postgres)
        await check_stream(client, redis)
        assert {each.id for each in granted} <= {
            each for (each,) in postgres.query("SELECT id FROM allocations")
        }
        assert "resynchronized" not in statuses(cluster, "postgres")
        assert statuses(cluster, "redis").count("resynchronized") == 2  # The start and the kill.
        for process in second:
            process.terminate()
            assert await asyncio.to_thread(process.wait) == 0

    async def main():
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            async with Client(cluster.endpoints, tls=cluster.tls, timeout=WAIT_TIMEOUT_S) as client:
                with ExitStack() as processes:
                    await scenario(cluster, client, processes)

    run(main(), timeout=220)


def test_another_cluster_is_refused(run, tmp_path, postgres, redis):
    async def scenario():
        async with LocalCluster.create(
            tmp_path / "old", replicas=1, cluster_id="prod", any_ports=True
        ) as cluster:
            cluster.start()
            await cluster.wait_leader()
            async with Client(cluster.endpoints, tls=cluster.tls, timeout=WAIT_TIMEOUT_S) as client:
                await export(postgres_exporter(client, postgres))
                await export(redis_exporter(client, redis))
        async with replica(tmp_path / "embedded") as client:
            for exporter in (postgres_exporter(client, postgres), redis_exporter(client, redis)):
                with pytest.raises(InvalidRequest, match="to cluster 'prod'"):
                    await export(exporter)

    run(scenario(), timeout=220)

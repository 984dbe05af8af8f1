"""`raftalloc replay` survives and reports a leader failure on three real replicas."""

import asyncio
import json
import os
import sys

import pytest

from raftalloc.cli.local_cluster import LocalCluster

ROWS = 240
SECONDS = 8
REPLAY = "from raftalloc.cli.main import main; main()"


@pytest.mark.cluster
@pytest.mark.heavy
@pytest.mark.timeout(240)
def test_replay_continues_after_failover_and_reports_it(run, tmp_path, trace_file):
    rows = [f"j{n},{n * 10},{20 + n % 50},u{n % 7},,,{1 + n % 3},500,256,,,," for n in range(ROWS)]
    path = trace_file(*rows)

    async def scenario():
        async with LocalCluster.create(tmp_path / "group", replicas=3, any_ports=True) as cluster:
            cluster.start()
            leader = await cluster.wait_leader()
            arguments = ["replay", path, "--nodes", "uniform:20,cpu=8,memory=8", "--json"]
            arguments += ["--speed", str(ROWS * 10 / SECONDS)]
            for endpoint in cluster.endpoints:
                arguments += ["--endpoint", endpoint]
            replaying = await asyncio.create_subprocess_exec(
                sys.executable,
                "-c",
                REPLAY,
                *arguments,
                stdout=asyncio.subprocess.PIPE,
                env={**os.environ, "RAFTALLOC_TLS_DIRECTORY": cluster.config.tls.directory},
            )
            await until_allocations(cluster, leader, at_least=20)
            await cluster.kill(leader)
            output, _ = await replaying.communicate()
            return replaying.returncode, json.loads(output)

    code, report = run(scenario(), timeout=230)
    members = sum(1 + n % 3 for n in range(ROWS))
    assert code == 0, report
    assert (report["placed"], report["acknowledged"]) == (members, members)
    assert (report["lost"], report["duplicated"], report["unacknowledged"]) == (0, 0, 0)
    assert report["nodes_left"] == {}
    assert report["failovers"] >= 1
    assert report["retries"] >= 1


async def until_allocations(cluster, leader, *, at_least):
    """Wait until the cluster has made this many grants."""
    while (await cluster.status(leader)).grants_total < at_least:  # noqa: ASYNC110 - in another process
        await asyncio.sleep(0.05)

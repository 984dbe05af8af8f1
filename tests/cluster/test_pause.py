"""A pause of every replica ends nothing that the user's processes keep renewing."""

import asyncio
import contextlib
import os
import re
import signal
import subprocess

import pytest

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from tests.cluster.support import COMMAND, watch_events
from tools.support.metrics import fetch_metrics
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

LEASE_S = 6
PAUSE_S = 2 * LEASE_S
"""Also longer than the default heartbeat timeout."""


@contextlib.contextmanager
def command(cluster, line):
    environment = {**os.environ, "RAFTALLOC_TLS_DIRECTORY": cluster.config.tls.directory}
    name, *arguments = line.split()
    with subprocess.Popen(
        [*COMMAND, name, "-e", ",".join(cluster.endpoints), *arguments],
        stdin=subprocess.PIPE,
        env=environment,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def job(cluster, agent):
    options = f"--agent {agent} --lease {LEASE_S}s --wait 5m --survive-outage"
    return command(cluster, f"run cpu=1 {options} -- cat")


async def pause(cluster):
    for name in cluster.replica_ids:
        cluster.signal(name, signal.SIGSTOP)
    try:
        await asyncio.sleep(PAUSE_S)
    finally:
        for name in cluster.replica_ids:
            cluster.signal(name, signal.SIGCONT)


async def stalled_seconds(cluster):
    text = await asyncio.to_thread(fetch_metrics, cluster.config, "n1")
    return float(re.search(r"^raftalloc_leader_stall_seconds_total (.+)", text, re.MULTILINE)[1])


@pytest.mark.parametrize("replicas", [1, 3])
def test_pause_ends_only_the_lease_of_a_killed_holder(tmp_path, run, replicas):
    async def check(cluster, client, events, stack):
        stack.enter_context(command(cluster, "agent --capacity cpu=2"))
        assert (await anext(events)).type == "NodeRegistered"
        holder = stack.enter_context(job(cluster, "holder"))
        assert (await anext(events)).type == "Granted"
        killed = stack.enter_context(job(cluster, "killed"))
        killed_grant = await anext(events)
        waiter = stack.enter_context(job(cluster, "waiter"))
        # Its first renewal shows that the waiter has received its place in the queue.
        async with contextlib.aclosing(watch_events(client, "WaitRenewed")) as renewals:
            await anext(renewals)

        killed.kill()
        await pause(cluster)

        ended = await anext(events)
        assert (ended.type, ended.subject) == ("Ended", killed_grant.subject)
        assert "LEASE_EXPIRED" in ended.detail_json
        granted = await anext(events)
        assert (granted.type, granted.agent_id) == ("Granted", "waiter")
        if replicas == 1:  # Three replicas may hold an election instead.
            assert await stalled_seconds(cluster) >= PAUSE_S - 1
        for process in (holder, waiter):
            process.stdin.close()
            assert await asyncio.to_thread(process.wait) == 0

    async def scenario():
        types = "NodeRegistered", "NodeStateChanged", "Granted", "Withdrawn", "Ended"
        async with LocalCluster.create(tmp_path, replicas=replicas, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_responsive(seconds=WAIT_TIMEOUT_S)
            async with (
                Client(cluster.endpoints, tls=cluster.tls, timeout=WAIT_TIMEOUT_S) as client,
                contextlib.aclosing(watch_events(client, *types)) as events,
            ):
                with contextlib.ExitStack() as stack:
                    await check(cluster, client, events, stack)

    run(scenario(), timeout=170)

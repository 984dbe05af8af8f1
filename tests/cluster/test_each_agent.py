"""Fifty agents in four processes each get their own rate while the leader is killed."""

import asyncio
import contextlib
import json
import sys
from pathlib import Path
from subprocess import PIPE

import pytest

from raftalloc import ResourceManager
from raftalloc.cli.local_cluster import LocalCluster

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(240)]

AGENTS = [f"customer-{number}" for number in range(50)]
FLOODER = AGENTS[0]
"""It calls from every process, with 200 callers in each."""
PROCESSES = 4
RATE = BURST = 10
SECONDS_PER_LEADER = 20
CLOCK_SLACK_S = 0.1
"""A caller reads the clock only when its task next runs, which may be well after its admission."""


@contextlib.asynccontextmanager
async def start_processes(directory):
    script, processes = Path(__file__).with_name("customer_agents.py"), []
    try:
        for number in range(PROCESSES):
            agents = [f"{FLOODER}=200", *(f"{each}=1" for each in AGENTS[1:][number::PROCESSES])]
            command = [sys.executable, script, directory, *agents]
            processes.append(
                await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
            )
        assert [await each.stdout.readline() for each in processes] == [b"ready\n"] * PROCESSES
        yield processes
    finally:
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()


def peak_excess(times):
    """Return the maximum of `calls - RATE * W` over all intervals."""
    excess = peak = 0
    for previous, at in zip(times[:1] + times, times, strict=False):
        excess = max(0, excess - RATE * (at - previous)) + 1
        peak = max(peak, excess)
    return peak


async def call_through_failover(cluster, processes):
    """Return each agent's sorted times of admission, and the start and end of the run."""
    clock = asyncio.get_running_loop().time
    start = clock()
    for process in processes:
        process.stdin.write(b"\n")
    await asyncio.sleep(SECONDS_PER_LEADER)
    leader = await cluster.wait_leader()
    await cluster.kill(leader)
    await cluster.wait_leader(other_than=leader)
    await asyncio.sleep(SECONDS_PER_LEADER)
    end = clock()
    outputs = await asyncio.gather(*(process.communicate(b"\n") for process in processes))
    found = [json.loads(output) for output, _ in outputs]
    times = {agent: sorted(at for each in found for at in each.get(agent, ())) for agent in AGENTS}
    return times, start, end


def test_every_agent_gets_its_rate_and_no_more(tmp_path, run):
    async def scenario():
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            async with ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls) as manager:
                await manager.set_quota("customer", {})
                await manager.set_rate_limit(
                    "crm", requests=f"{RATE}/s", quota="customer", each_agent=True
                )
            async with start_processes(tmp_path) as processes:
                return await call_through_failover(cluster, processes)

    times, start, end = run(scenario(), timeout=200)
    allowed = BURST + RATE * (end - start)
    shares = {agent: sum(at <= end for at in each) / allowed for agent, each in times.items()}
    peak = max(map(peak_excess, times.values()))
    print(
        f"agents got {min(shares.values()):.1%} to {max(shares.values()):.1%} of their bound, "
        f"and the flooder {shares[FLOODER]:.1%}; the largest burst was {peak:.1f} of {BURST}"
    )
    assert min(shares.values()) >= 0.9
    assert max(shares.values()) <= 1
    assert peak <= BURST + RATE * CLOCK_SLACK_S

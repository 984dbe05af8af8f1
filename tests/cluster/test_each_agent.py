"""Fifty agents in four processes each get their own rate while the leader is killed.

`tests/client/throttle/test_each_agent.py` checks the throughput and every interval's bound, on a virtual clock.
"""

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
CALLS_PER_LEADER = 5 * BURST
"""For each agent in each process."""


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


async def await_calls(processes):
    for process in processes:
        process.stdin.write(b"%d\n" % CALLS_PER_LEADER)
    assert [await each.stdout.readline() for each in processes] == [b"done\n"] * PROCESSES


async def call_through_failover(cluster, processes):
    """Return each agent's sorted times of admission, and the start and end of the run."""
    clock = asyncio.get_running_loop().time
    start = clock()
    await await_calls(processes)
    leader = await cluster.wait_leader()
    await cluster.kill(leader)
    await cluster.wait_leader(other_than=leader)
    await await_calls(processes)
    end = clock()
    for process in processes:
        process.stdin.close()
    outputs = await asyncio.gather(*(process.communicate() for process in processes))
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
    print(f"agents got {min(shares.values()):.1%} to {max(shares.values()):.1%} of their bound")
    for admissions in times.values():
        assert len(admissions) >= 2 * CALLS_PER_LEADER
        # A caller that reads the clock late only raises its bound.
        assert all(count <= BURST + RATE * (at - start) for count, at in enumerate(admissions, 1))

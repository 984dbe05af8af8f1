"""A process whose agents call as fast as their limit allows.

Usage: python customer_agents.py CLUSTER_DIRECTORY AGENT_ID=CALLERS...

It prints "ready", and starts with the first line of input. Each line is a number of further calls, and it prints
"done" when every agent has made them. At the end of the input, it prints each agent's times of admission as JSON,
on the system's monotonic clock.
"""

import asyncio
import json
import sys
from pathlib import Path

from raftalloc import ResourceManager
from raftalloc.cli.local_cluster import LocalCluster


async def call_repeatedly(limiter, times):
    while True:
        async with limiter.acquire():
            times.append(asyncio.get_running_loop().time())


async def await_calls(times, count):
    expected = {agent_id: len(each) + count for agent_id, each in times.items()}
    while any(len(times[agent_id]) < total for agent_id, total in expected.items()):  # noqa: ASYNC110
        await asyncio.sleep(0.1)


async def main(directory, *agents):
    cluster = LocalCluster.find(Path(directory))
    callers = dict(each.split("=") for each in agents)
    times = {agent_id: [] for agent_id in callers}
    async with ResourceManager(
        endpoints=cluster.endpoints, tls=cluster.tls, timeout=120
    ) as manager:
        await manager.list_rate_limits()
        print("ready", flush=True)
        line = await asyncio.to_thread(sys.stdin.readline)
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(
                    call_repeatedly(
                        manager.rate_limiter("crm", agent_id=agent_id, agent_type="customer"),
                        times[agent_id],
                    )
                )
                for agent_id, count in callers.items()
                for _ in range(int(count))
            ]
            while line:
                await await_calls(times, int(line))
                print("done", flush=True)
                line = await asyncio.to_thread(sys.stdin.readline)
            for task in tasks:
                task.cancel()
    print(json.dumps(times), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

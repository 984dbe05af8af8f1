"""Agent processes race for one budget while leaders are killed."""

import asyncio
import contextlib
import sys
from pathlib import Path
from subprocess import PIPE

import pytest

from raftalloc import ResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from tests.marks import campaign

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(480)]

AGENTS = campaign(short=5, long=20)
KILLS = 3
CALLS_PER_LEADER = 20
# A call costs 6 to 10 cents, so the budget outlasts the last kill.
BUDGET_CENTS = AGENTS * KILLS * CALLS_PER_LEADER * 10
PRICES = {"mock": {"large": {"input_tokens": 10_000, "output_tokens": 50_000}}}


@contextlib.asynccontextmanager
async def start_agents(directory):
    script, agents = Path(__file__).with_name("budget_agent.py"), []
    try:
        for number in range(AGENTS):
            command = [sys.executable, script, directory, f"research_{number}"]
            agents.append(await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE))
        yield agents
    finally:
        for agent in agents:
            with contextlib.suppress(ProcessLookupError):
                agent.kill()
            agent.stdin.close()
            await agent.communicate()


async def race(cluster, agents):
    """Kill each leader in the middle of a round of calls, and return the cents that were spent."""

    async def read(calls):
        return sum([int(await agent.stdout.readline()) for agent in agents for _ in range(calls)])

    def allow(calls):
        for agent in agents:
            agent.stdin.write(b"%d\n" % calls)

    allow(1)
    cents = await read(1)
    for _ in range(KILLS):
        await cluster.wait_responsive()
        leader = await cluster.wait_leader()
        allow(CALLS_PER_LEADER)
        cents += await read(4)
        await cluster.kill(leader)
        await cluster.wait_leader(other_than=leader)
        cluster.start(leader)
        cents += await read(CALLS_PER_LEADER - 4)
    allow(BUDGET_CENTS)
    for agent in agents:
        while (line := await agent.stdout.readline()) != b"refused\n":
            cents += int(line)
    return cents


def test_racing_agents_spend_nearly_all_of_a_budget_and_no_more(tmp_path, run):
    async def scenario():
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            async with ResourceManager(
                endpoints=cluster.endpoints, tls=cluster.tls, timeout=120
            ) as manager:
                await manager.set_rate_limit("mock", requests="10000/s", fallback_percent=50)
                await manager.set_prices({}, token_rates=PRICES)
                await manager.set_quota(
                    "research", {}, budgets={"cost": f"{BUDGET_CENTS / 100}/5h"}
                )
                async with start_agents(tmp_path) as agents:
                    cents = await race(cluster, agents)
                print(f"{AGENTS} agents spent {cents} of {BUDGET_CENTS} cents")
                assert 0.95 * BUDGET_CENTS <= cents <= BUDGET_CENTS
                (budget,) = (await manager.get_quota_usage("research")).budgets
                assert (budget.spent, budget.committed) == (cents / 100, 0)

    run(scenario(), timeout=450)

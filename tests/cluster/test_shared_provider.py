"""Agent processes share one provider's rate limit while leaders are killed.

`tests/client/throttle/test_state.py` checks the throughput across failovers, on a virtual clock.
"""

import asyncio
import contextlib
import sys
from pathlib import Path
from subprocess import PIPE

import pytest

from raftalloc import ResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from tests.marks import campaign
from tools.support.mock_provider.account import Bucket
from tools.support.mock_provider.server import MockProvider
from tools.support.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(480)]

AGENTS = campaign(short=4, long=8)
KILLS = campaign(short=2, long=5)
# More than a burst, so that every leader must hand out refilled tokens.
CALLS_PER_LEADER = campaign(short=160, long=240)
RATE = 20
# Refill is not lost during an election of up to five seconds.
BURST = 5 * RATE
# The bound is on admission, so allow a call two seconds to reach the provider.
PROVIDER_BURST = BURST + 2 * RATE
# A call counts up to 20 tokens, because OpenAI counts `max_tokens`. The request limit binds first.
TOKEN_RATE = 25 * RATE
TOKEN_BURST = 30 * BURST


@contextlib.asynccontextmanager
async def start_agents(directory, url):
    script = Path(__file__).with_name("llm_agent.py")
    agents = []
    try:
        for number, sdk in enumerate(["openai", "anthropic"] * (AGENTS // 2)):
            command = [sys.executable, script, directory, url, sdk, f"agent_{number}"]
            agents.append(await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE))
        assert [await agent.stdout.readline() for agent in agents] == [b"ready\n"] * AGENTS
        yield agents
    finally:
        for agent in agents:
            with contextlib.suppress(ProcessLookupError):
                agent.kill()
            agent.stdin.close()
            await agent.communicate()


def advance(agents):
    for agent in agents:
        agent.stdin.write(b"\n")


async def await_calls(provider):
    expected = provider.statuses[200] + CALLS_PER_LEADER
    await until(lambda: provider.statuses[200] >= expected)


async def kill_leaders(cluster, provider):
    for _ in range(KILLS):
        await await_calls(provider)
        await cluster.wait_responsive()
        leader = await cluster.wait_leader()
        await cluster.kill(leader)
        await cluster.wait_leader(other_than=leader)
        cluster.start(leader)
    await await_calls(provider)


def test_agents_use_the_limit_and_get_no_429(tmp_path, run):
    async def scenario(provider):
        clock = asyncio.get_running_loop().time
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            async with ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls) as manager:
                await manager.set_rate_limit(
                    "mock",
                    requests=f"{RATE}/s",
                    tokens=f"{TOKEN_RATE}/s",
                    burst={"requests": BURST, "tokens": TOKEN_BURST},
                )
            async with start_agents(tmp_path, provider.url) as agents:
                started = clock()
                advance(agents)
                await kill_leaders(cluster, provider)
                advance(agents)
                lines = [await agent.stdout.readline() for agent in agents]
                seconds = clock() - started
                assert all(lines), "an agent failed; see its stderr"
                calls = [int(line) for line in lines]
                allowed = PROVIDER_BURST + RATE * seconds
                print(f"{sum(calls)} of {allowed:.0f} calls in {seconds:.1f} s; by agent: {calls}")
                assert provider.statuses == {200: AGENTS + sum(calls)}
                # A slower machine only raises the upper bound.
                assert (KILLS + 1) * CALLS_PER_LEADER <= sum(calls) <= BURST + RATE * seconds
                assert min(calls) >= sum(calls) / AGENTS / 2

                # Control: without the limiter, the same agents overrun the provider.
                advance(agents)
                await until(lambda: provider.statuses[429] >= 100)

    requests, tokens = Bucket(RATE, PROVIDER_BURST), Bucket(TOKEN_RATE, TOKEN_BURST)
    with MockProvider(requests=requests, tokens=tokens) as provider:
        run(scenario(provider), timeout=450)

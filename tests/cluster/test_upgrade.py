"""Rolling upgrades of three replicas, under load, from the previous release to the working tree."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from importlib.metadata import version

import pytest

from raftalloc import ErrorScope, Priority, Rejected
from raftalloc.api.v1.analytics_pb2 import EditPricesRequest
from raftalloc.cli.commands.demo import collect, oracle
from raftalloc.cli.commands.demo.oracle import Acknowledgements
from raftalloc.cli.local_cluster import GroupError, LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.model.prices import parse_discounts
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.client.throttle.registry import Identity, LimiterRegistry
from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.core.state.root import RULES_VERSION
from tests.cluster.support import register_fleet, run_workload, wait_for_grants
from tests.marks import release_source
from tools.support import releases
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]

CURRENT = version("raftalloc")
PREVIOUS = next(name for name, rules in releases.RULES_VERSIONS.items() if rules == PREVIOUS_RULES)
HOLD = "RAFTALLOC_UPGRADE_RULES"


@pytest.fixture
def start_release(tmp_path, monkeypatch):
    """Return a function that starts replicas on the released code."""
    source = release_source(PREVIOUS)
    monkeypatch.chdir(tmp_path)  # `python -m` searches the working directory first.

    def start(cluster, *replica_ids):
        with monkeypatch.context() as patched:
            patched.setenv("PYTHONPATH", str(source))
            cluster.start(*replica_ids)

    return start


async def stop_replica(cluster, replica_id):
    assert cluster.signal(replica_id, signal.SIGTERM)
    assert await cluster.wait_exited(replica_id, seconds=WAIT_TIMEOUT_S) == []


async def running_versions(cluster):
    """Return the distinct pairs of software version and rules version."""
    statuses = [await cluster.status(replica_id) for replica_id in cluster.replica_ids]
    return {(status.version, status.rules_version) for status in statuses}


async def wait_for_versions(cluster, *expected):
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while await running_versions(cluster) != {expected}:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def assert_consistent(cluster, acks):
    digests = await collect.fetch_digests(cluster)
    logs = await collect.fetch_logs(cluster, digests.index)
    assert digests.equal
    assert digests.invariant_status == "ok"
    assert oracle.find_lost(acks, logs) == []
    assert oracle.find_duplicates(acks, logs) == []
    assert oracle.find_disagreements(logs) == []


AGENT = """
import asyncio, sys
from raftalloc import ResourceManager, ResourceRequest

async def main():
    async with ResourceManager(config_path=sys.argv[1], timeout=60) as manager:
        def allocate(**options):
            request = ResourceRequest(agent_id="a", resources={"cpu": 1}, lease_ttl=3600, **options)
            return manager.allocate_resources(request)

        await manager.register_node("box", {"cpu": 1})
        first = await allocate(duration=1)
        second = await allocate(wait=60)
        while not first.lost:
            await asyncio.sleep(0.05)
        print(first.lost.code, second.success)

asyncio.run(main())
"""


@pytest.mark.parametrize("side", ["server", "client"])
def test_grants_and_ends_arrive_beside_the_previous_release(side, start_release, tmp_path, run):
    async def scenario():
        async with LocalCluster.create(tmp_path / "cluster", replicas=1, any_ports=True) as cluster:
            (start_release if side == "server" else LocalCluster.start)(cluster)
            await cluster.wait_leader()
            source = release_source(PREVIOUS) if side == "client" else releases.ROOT
            result = await asyncio.to_thread(
                subprocess.check_output,
                [sys.executable, "-c", AGENT, cluster.config.path],
                env={**os.environ, "PYTHONPATH": str(source)},
                timeout=WAIT_TIMEOUT_S,
            )
            assert result.split() == [b"DURATION_ENDED", b"True"]

    run(scenario(), timeout=280)


async def make_limited_call(client):
    """Use the options of the SDK wrapper."""
    await client.throttle.set_limit(
        build_set_rate_limit_request("llm", tokens="1000/s"), timeout=WAIT_TIMEOUT_S
    )
    registry = LimiterRegistry(client.throttle, outage_timeout=WAIT_TIMEOUT_S)
    limiter = registry.limiter(Identity("llm", "a", "", Priority.MEDIUM))
    for _ in range(2):
        permit = await limiter.acquire(tokens=5000, model="large", prepaid=True)
        permit.report_remaining(tokens=990)
        permit.settle(tokens=10, retry_after=0.01, scope=ErrorScope.MODEL)
    await registry.close()


RELEASED_AGENT = """
import select, sys
from raftalloc import SyncResourceManager

with SyncResourceManager(config_path=sys.argv[1], timeout=60) as manager:
    print("ready", flush=True)
    grants = 0
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        with manager.acquire(cpu=0.1, agent_id="released", wait=60):
            grants += 1
    print(grants)
"""


@asynccontextmanager
async def under_load(cluster):
    """Run agents of both releases, and check that no call fails and no write is lost."""
    acks, stop = Acknowledgements(), asyncio.Event()
    async with Client(cluster.endpoints, tls=cluster.tls) as client:
        await register_fleet(client)
        released = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", RELEASED_AGENT, cluster.config.path),
            env={**os.environ, "PYTHONPATH": str(release_source(PREVIOUS))},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        try:
            assert await released.stdout.readline() == b"ready\n"
            async with asyncio.TaskGroup() as agents:
                for number in range(3):
                    agents.create_task(run_workload(client, number, acks, stop, pause_s=0.02))
                await wait_for_grants(acks, 20)
                yield client, acks
                stop.set()
        finally:
            output, _ = await released.communicate(b"stop\n")
    assert released.returncode == 0
    assert int(output) > 0
    await assert_consistent(cluster, acks)


async def roll(cluster, acks, start):
    """Restart each replica with `start`, the leader last."""
    leader = await cluster.wait_leader()
    for replica_id in sorted(cluster.replica_ids, key=lambda each: each == leader):
        await stop_replica(cluster, replica_id)
        start(cluster, replica_id)
        await cluster.wait_responsive(replica_id)
        await wait_for_grants(acks, acks.count() + 10)


@asynccontextmanager
async def released_cluster(directory, start_release):
    async with LocalCluster.create(directory / "cluster", any_ports=True) as cluster:
        start_release(cluster)
        await cluster.wait_responsive()
        await cluster.wait_leader()
        yield cluster


def test_rolling_upgrade_raises_the_rules_and_loses_no_write(start_release, tmp_path, run):
    async def scenario():
        async with released_cluster(tmp_path, start_release) as cluster:
            async with under_load(cluster) as (client, acks):
                assert await running_versions(cluster) == {(PREVIOUS, PREVIOUS_RULES)}
                await make_limited_call(client)
                await roll(cluster, acks, LocalCluster.start)
                await wait_for_versions(cluster, CURRENT, RULES_VERSION)
                await make_limited_call(client)

            # A downgraded replica names the rules that it lacks, and the others keep serving.
            leader = await cluster.wait_leader()
            await stop_replica(cluster, leader)
            start_release(cluster, leader)
            with pytest.raises(GroupError, match=f"rules (version )?{RULES_VERSION}"):
                await cluster.wait_responsive(leader)
            assert await cluster.wait_leader(other_than=leader)

    run(scenario(), timeout=280)


@pytest.mark.heavy
def test_held_cluster_rolls_back_and_loses_no_write(start_release, tmp_path, run, monkeypatch):
    async def scenario():
        async with (
            released_cluster(tmp_path, start_release) as cluster,
            under_load(cluster) as (client, acks),
        ):
            # Only now, because the previous release would hold the rules of the one before it.
            await wait_for_versions(cluster, PREVIOUS, PREVIOUS_RULES)
            monkeypatch.setenv(HOLD, "hold")
            await roll(cluster, acks, LocalCluster.start)
            await make_limited_call(client)
            await asyncio.sleep(3)  # Without the hold, the rules would rise within a second.
            assert await running_versions(cluster) == {(CURRENT, PREVIOUS_RULES)}
            await roll(cluster, acks, start_release)
            assert await running_versions(cluster) == {(PREVIOUS, PREVIOUS_RULES)}

    run(scenario(), timeout=280)


@pytest.mark.heavy
@pytest.mark.parametrize("victims", ["leader", "all"])
def test_replicas_that_are_killed_as_the_rules_rise_recover(victims, start_release, tmp_path, run):
    async def scenario():
        async with (
            released_cluster(tmp_path, start_release) as cluster,
            under_load(cluster) as (_, acks),
        ):
            for replica_id in cluster.replica_ids:
                await stop_replica(cluster, replica_id)
                cluster.start(replica_id)
                if replica_id != cluster.replica_ids[-1]:
                    await cluster.wait_responsive(replica_id)
            # The leader proposes the switch as soon as it awaits nobody.
            leader = await cluster.wait_leader()
            while (await cluster.status(leader)).rules_awaited:
                pass
            killed = [leader] if victims == "leader" else cluster.replica_ids
            await asyncio.gather(*map(cluster.kill, killed))
            cluster.start(*killed)
            await cluster.wait_responsive()
            await wait_for_versions(cluster, CURRENT, RULES_VERSION)
            await wait_for_grants(acks, acks.count() + 10)

    run(scenario(), timeout=280)


RELEASED_OPERATOR = """
import sys
from raftalloc import SyncResourceManager, TokenUsage

with SyncResourceManager(config_path=sys.argv[1], timeout=60) as manager:
    manager.set_rate_limit("llm", requests="600/min")
    manager.set_prices({}, token_rates={"llm": {"input_tokens": float(sys.argv[2])}})
    manager.rate_limiter("llm").acquire().settle(usage=TokenUsage(cache_write=1_000_000))
    print(manager.analyze_cost().total)
"""


@pytest.mark.heavy
def test_new_prices_await_the_rules_and_leave_earlier_bills(
    start_release, tmp_path, run, monkeypatch
):
    discount = EditPricesRequest(patch={"token_rates": parse_discounts({"llm": "15%"})})

    async def restart(cluster, rules):
        for replica_id in cluster.replica_ids:
            await stop_replica(cluster, replica_id)
        cluster.start()
        await cluster.wait_responsive()
        await wait_for_versions(cluster, CURRENT, rules)

    async def bill_a_cache_write(cluster, input_price):
        """Use a client of the previous release, and return the bill of all calls."""
        command = [sys.executable, "-c", RELEASED_OPERATOR, cluster.config.path, str(input_price)]
        environment = os.environ | {"PYTHONPATH": str(release_source(PREVIOUS))}
        return float(await asyncio.to_thread(subprocess.check_output, command, env=environment))

    async def scenario():
        async with released_cluster(tmp_path, start_release) as cluster:
            assert await bill_a_cache_write(cluster, 4) == 4
            await restart(cluster, PREVIOUS_RULES)
            assert await bill_a_cache_write(cluster, 8) == 4 + 8
            async with cluster.client() as client:
                with pytest.raises(Rejected, match="rules"):
                    await client.analytics.edit_prices(discount, timeout=WAIT_TIMEOUT_S)
            monkeypatch.delenv(HOLD)
            await restart(cluster, RULES_VERSION)
            assert await bill_a_cache_write(cluster, 8) == 4 + 8 + 10
            async with cluster.client() as client:
                await client.analytics.edit_prices(discount, timeout=WAIT_TIMEOUT_S)

    monkeypatch.setenv(HOLD, "hold")
    run(scenario(), timeout=280)

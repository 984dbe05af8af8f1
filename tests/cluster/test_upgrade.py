"""Rolling upgrades of three replicas, under load, from each release to the working tree."""

import asyncio
import os
import signal
import subprocess
import sys
from importlib.metadata import version

import pytest

from raftalloc import ErrorScope, GangRole, Priority, ResourceManager, Terms
from raftalloc.api.v1 import admin_pb2
from raftalloc.cli.commands.demo import collect, oracle
from raftalloc.cli.commands.demo.oracle import Acknowledgements
from raftalloc.cli.local_cluster import GroupError, LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.client.throttle.registry import Identity, LimiterRegistry
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.errors import Rejected
from tests.cluster.support import register_fleet, run_workload, wait_for_grants
from tests.manager.fleet import until_pending
from tests.marks import campaign, release_source, upgrade_sources
from tools.support import releases
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]

CURRENT = version("raftalloc")
RAISE_RULES = admin_pb2.RaiseRulesRequest(version=RULES_VERSION)


@pytest.fixture
def start_release(release, tmp_path, monkeypatch):
    """Return a function that starts replicas on the released code."""
    source = release_source(release)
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


async def raise_rules(client):
    """Retry until every replica has reported its support to the leader."""
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while True:
            try:
                return await client.admin.raise_rules(RAISE_RULES)
            except Rejected:
                await asyncio.sleep(0.2)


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


@pytest.mark.parametrize(
    ("release", "side"),
    [(release, "server") for release in upgrade_sources()]
    + [(release, "client") for release in upgrade_sources() if release != "0.1.0"],
)
def test_grants_and_ends_arrive_beside_a_release(release, side, start_release, tmp_path, run):
    async def scenario():
        async with LocalCluster.create(tmp_path / "cluster", replicas=1, any_ports=True) as cluster:
            (start_release if side == "server" else LocalCluster.start)(cluster)
            await cluster.wait_leader()
            source = release_source(release) if side == "client" else releases.ROOT
            result = await asyncio.to_thread(
                subprocess.check_output,
                [sys.executable, "-c", AGENT, cluster.config.path],
                env={**os.environ, "PYTHONPATH": str(source)},
                timeout=WAIT_TIMEOUT_S,
            )
            assert result.split() == [b"DURATION_ENDED", b"True"]

    run(scenario(), timeout=280)


@pytest.mark.parametrize("release", upgrade_sources())
def test_gang_roles_are_granted_or_rejected_but_never_ignored(
    release, start_release, tmp_path, run
):
    terms = Terms(roles=[GangRole(2, {"cpu": 8})])

    async def scenario():
        async with LocalCluster.create(tmp_path / "cluster", replicas=1, any_ports=True) as cluster:
            start_release(cluster)
            await cluster.wait_leader()
            async with ResourceManager(config_path=cluster.config.path) as manager:
                await manager.register_node("box", {"cpu": 32})
                gang = manager.acquire(cpu=1, agent_id="a", count=3, gang=True, terms=terms)
                if release not in ("0.1.0", "0.2.0"):
                    async with gang:
                        assert await used_cores(manager) == 17
                    return
                with pytest.raises(Rejected, match=r"terms\.roles requires rules version 3"):
                    async with gang:
                        pass
                assert await used_cores(manager) == 0
                labelled = Terms(labels={"job": "a"})
                async with manager.acquire(cpu=1, agent_id="a", terms=labelled):
                    assert await used_cores(manager) == 1

    run(scenario(), timeout=280)


async def used_cores(manager):
    (cpu,) = (await manager.client.usage.utilization()).kinds
    return cpu.used / 1000


async def make_limited_call(client):
    """Use the options of the SDK wrapper, which older servers and rules do not have."""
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


def last_release_with_older_rules():
    return [name for name, rules in releases.RULES_VERSIONS.items() if rules < RULES_VERSION][-1]


@pytest.mark.parametrize("release", sorted({*upgrade_sources(), last_release_with_older_rules()}))
def test_rolling_upgrade_loses_no_write(release, start_release, tmp_path, run):
    rules = releases.RULES_VERSIONS[release]

    async def upgrade(cluster, client, acks):
        leader = await cluster.wait_leader()
        followers = [each for each in cluster.replica_ids if each != leader]
        count = await wait_for_grants(acks, 50)
        assert await running_versions(cluster) == {(release, rules)}
        if rules > 1:
            await make_limited_call(client)
        for replica_id in (*followers, leader):
            if rules < RULES_VERSION:
                with pytest.raises(Rejected) as rejected:
                    await client.admin.raise_rules(RAISE_RULES, timeout=20.0)
                assert rejected.value.code == "RULES_UNKNOWN"
            await stop_replica(cluster, replica_id)
            cluster.start(replica_id)
            await cluster.wait_responsive(replica_id)
            count = await wait_for_grants(acks, count + 20)
        assert await running_versions(cluster) == {(CURRENT, rules)}

        limit = build_set_rate_limit_request("openai", requests="600/min")
        if rules == 1:
            with pytest.raises(Rejected, match="requires rules version 2"):
                await client.throttle.set_limit(limit)
        else:
            await make_limited_call(client)
        await raise_rules(client)
        await client.throttle.set_limit(limit)
        await wait_for_grants(acks, acks.count() + 20)

    async def scenario():
        async with LocalCluster.create(tmp_path / "cluster", any_ports=True) as cluster:
            start_release(cluster)
            await cluster.wait_responsive()
            await cluster.wait_leader()
            acks, stop = Acknowledgements(), asyncio.Event()
            async with Client(cluster.endpoints, tls=cluster.tls) as client:
                await register_fleet(client)
                async with asyncio.TaskGroup() as agents:
                    for number in range(4):
                        agents.create_task(run_workload(client, number, acks, stop))
                    await upgrade(cluster, client, acks)
                    stop.set()
            await assert_consistent(cluster, acks)
            assert await running_versions(cluster) == {(CURRENT, RULES_VERSION)}

            leader = await cluster.wait_leader()
            await stop_replica(cluster, leader)
            start_release(cluster, leader)
            if rules == RULES_VERSION:
                await cluster.wait_responsive(leader)
                await assert_consistent(cluster, acks)
                return
            # A downgraded replica names the rules that it lacks, and the others keep serving.
            with pytest.raises(GroupError, match=f"rules (version )?{RULES_VERSION}"):
                await cluster.wait_responsive(leader)
            assert await cluster.wait_leader(other_than=leader)

    run(scenario(), timeout=280)


@pytest.mark.parametrize("release", campaign(short=["0.1.0"], long=["0.1.0", "0.2.0"]))
def test_acquire_waits_without_a_lease_on_older_servers_and_rules(start_release, tmp_path, run):
    async def check(cluster):
        async with ResourceManager(cluster.config.path, timeout=WAIT_TIMEOUT_S) as manager:

            async def use():
                async with manager.acquire(cpu=1, agent_id="a", wait="1h"):
                    pass

            await manager.register_node("box", {"cpu": 1})
            async with manager.acquire(cpu=1, agent_id="holder"):
                waiters = asyncio.gather(*(use() for _ in range(4)))
                assert (await until_pending(manager, "a")).expires_ms == 0
            await waiters
            with pytest.raises(Rejected, match="rules version 3"):
                await manager.acquire(cpu=1, agent_id="a", node_id="box")

    async def scenario():
        async with LocalCluster.create(tmp_path / "local", replicas=1, any_ports=True) as cluster:
            start_release(cluster)
            await check(cluster)
            await stop_replica(cluster, "n1")
            cluster.start()
            await check(cluster)

    run(scenario())

"""Local replica processes: failover under load, restarts and start-up errors."""

import asyncio
import json
import signal

import pytest

from raftalloc.api.v1 import fleet_pb2
from raftalloc.cli.commands.demo import collect, oracle
from raftalloc.cli.commands.demo.oracle import Acknowledgements
from raftalloc.cli.local_cluster import GroupError, LocalCluster
from raftalloc.client.client import Client
from raftalloc.errors import DataDirectoryError
from tests.cluster.support import register_fleet, run_workload, wait_for_grants

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(180)]


def test_failover_under_load_loses_and_duplicates_nothing(tmp_path, run):
    async def scenario() -> None:
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            leader = await cluster.wait_leader()
            acks, stop = Acknowledgements(), asyncio.Event()
            async with Client(cluster.endpoints, tls=cluster.tls) as client:
                await register_fleet(client)
                workers = [
                    asyncio.create_task(run_workload(client, number, acks, stop))
                    for number in range(6)
                ]
                before = await wait_for_grants(acks, 50)
                await cluster.kill(leader)
                new_leader = await cluster.wait_leader(other_than=leader)
                between = await wait_for_grants(acks, before + 20)
                cluster.start(leader)
                await cluster.wait_responsive(leader)
                await wait_for_grants(acks, between + 20)
                stop.set()
                await asyncio.gather(*workers)
            assert new_leader != leader
            found = await collect.fetch_digests(cluster)
            logs = await collect.fetch_logs(cluster, found.index)
            assert oracle.find_lost(acks, logs) == []
            assert oracle.find_duplicates(acks, logs) == []
            assert oracle.find_over_capacity(logs) == []
            assert oracle.find_disagreements(logs) == []
            assert found.equal
            assert found.invariant_status == "ok"
            assert all(log for log in logs.values())

    run(scenario(), timeout=150)


@pytest.mark.slow
def test_cluster_can_be_found_and_stopped_by_its_directory(tmp_path, run):
    async def scenario() -> None:
        started = LocalCluster.create(tmp_path, replicas=1, any_ports=True)
        assert started.start() == ["n1"]
        try:
            await started.wait_leader()
            found = LocalCluster.find(tmp_path)
            assert found is not None
            assert found.endpoints == started.endpoints
            assert found.running() == ["n1"]
            assert found.start() == [], "running replicas are not restarted"
            assert await found.stop() == [], "SIGTERM was enough"
            assert started.running() == []
            assert LocalCluster.find(tmp_path) is None
        finally:
            await started.stop()

    run(scenario(), timeout=90)


@pytest.mark.slow
def test_state_survives_sigterm_and_sigkill(tmp_path, run):
    async def scenario() -> None:
        async with LocalCluster.create(tmp_path, replicas=1, any_ports=True) as cluster:
            for number, end in enumerate((signal.SIGTERM, signal.SIGKILL, None)):
                cluster.start()
                await cluster.wait_leader()
                async with Client(cluster.endpoints, tls=cluster.tls) as client:
                    nodes = (await client.fleet.list_nodes()).nodes
                    assert [node.node_id for node in nodes] == [
                        f"n-{each}" for each in range(number)
                    ]
                    node = fleet_pb2.RegisterNodeRequest(
                        node_id=f"n-{number}", capacity={"cpu": 1000}, static=True
                    )
                    await client.fleet.register_node(node)
                if end is not None:
                    assert cluster.signal("n1", end)
                    assert await cluster.wait_exited("n1") == []

    run(scenario(), timeout=120)


def test_a_port_in_use_is_named_and_nothing_is_started(tmp_path, run):
    async def scenario() -> None:
        async with LocalCluster.create(tmp_path / "a", replicas=1, any_ports=True) as cluster:
            taken = cluster.config.replica("n1").grpc
            assert taken is not None
            server = await asyncio.start_server(lambda *_: None, taken.host, taken.port)
            async with server:
                with pytest.raises(GroupError, match=f"{taken}, the grpc address of n1, is in use"):
                    cluster.start()
            assert cluster.running() == []

    run(scenario())


@pytest.mark.slow
def test_start_failure_names_the_replica(tmp_path, run):
    async def scenario() -> None:
        async with LocalCluster.create(tmp_path, replicas=1, any_ports=True) as cluster:
            # A file blocks the creation of the data directory.
            (tmp_path / "data").write_text("in the way")
            cluster.start()
            with pytest.raises(GroupError, match="replica n1 exited with code"):
                await cluster.wait_leader(seconds=30)

    run(scenario(), timeout=60)


def test_reused_pid_is_not_signalled(tmp_path, run):
    cluster = LocalCluster.create(tmp_path, replicas=1, any_ports=True)
    # Process 1 runs on every machine, and was not started when this record says.
    record = {
        "config": cluster.config.path,
        "replicas": {"n1": {"pid": 1, "started_ticks": 12345678}},
    }
    (tmp_path / "run.json").write_text(json.dumps(record))
    found = LocalCluster.find(tmp_path)
    assert found is not None
    assert found.running() == []
    assert not found.signal("n1", signal.SIGTERM)


def test_damaged_run_file_is_rejected_with_a_remedy(tmp_path):
    (tmp_path / "run.json").write_text("{")
    with pytest.raises(DataDirectoryError, match="remove it if none of its replicas"):
        LocalCluster.find(tmp_path)

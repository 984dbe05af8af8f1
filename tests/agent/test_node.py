import asyncio
import json
import os
import signal
import subprocess
import sys
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.agent.__main__ import main
from raftalloc.agent.machine import Machine
from raftalloc.agent.node import NodeAgent, heartbeat_interval
from raftalloc.agent.registration import merge_locally
from raftalloc.api.v1 import fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.errors import InvalidRequest, NoLeader, RaftallocError, Rejected
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from google.protobuf.message import Message

    from tests.conftest import Run

MACHINE = Machine("host", {"cpu": 4000, "memory": 1024}, ("A100",), {"os": "linux"})


class FakeFleet:
    """A transport that records registrations and heartbeats, after raising any queued `faults`."""

    def __init__(self) -> None:
        self.registered: list[fleet_pb2.RegisterNodeRequest] = []
        self.heartbeats: asyncio.Queue[str] = asyncio.Queue()
        self.measured: list[list[tuple[str, dict[str, int]]]] = []
        self.unknown = False
        self.faults: list[RaftallocError] = []

    async def unary(
        self,
        method: str,
        request: Message,
        response_type: type[Any],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Any, Mapping[str, str | bytes]]:
        if method.endswith("OpenSession"):
            return response_type(session=1), {}
        if self.faults:
            raise self.faults.pop(0)
        if isinstance(request, fleet_pb2.RegisterNodeRequest):
            request = merge_locally(request)
            self.registered.append(request)
            self.unknown = False
            return response_type(node={"capacity": request.capacity}, heartbeat_timeout_ms=60), {}
        assert isinstance(request, fleet_pb2.HeartbeatRequest)
        self.heartbeats.put_nowait(request.node_ids[0])
        self.measured.append([(use.node_id, dict(use.shares)) for use in request.measured])
        return response_type(unknown_node_ids=request.node_ids if self.unknown else []), {}

    def stream(self, *arguments: Any, **options: Any) -> Any:
        raise NotImplementedError

    duplex = stream

    async def close(self) -> None:
        """Nothing is open."""

    async def wait_for_heartbeats(self, count: int) -> None:
        for _ in range(count):
            await asyncio.wait_for(self.heartbeats.get(), 5)


def test_agent_registers_once_and_sends_heartbeats(run: Run) -> None:
    async def scenario() -> None:
        fleet = FakeFleet()
        agent = NodeAgent(
            Client(transport=fleet),
            attributes={"zone": "a"},
            capacity={"disk": 2048, "memory": 0},
            discover_machine=lambda: MACHINE,
        )
        assert agent.node_id == ""
        await agent.start()
        assert agent.node_id == "host"
        assert fleet.registered == [
            fleet_pb2.RegisterNodeRequest(
                node_id="host",
                capacity={"cpu": 4000, "disk": 2048},
                devices=["A100"],
                attributes={"os": "linux", "zone": "a"},
            )
        ]
        await fleet.wait_for_heartbeats(3)
        await agent.stop()
        assert len(fleet.registered) == 1

    run(scenario())


def test_heartbeats_report_utilization(run: Run) -> None:
    async def scenario() -> None:
        fleet, shares = FakeFleet(), [{}, {"cpu": 250}]

        def sample(capacity: Mapping[str, int], _now: float) -> dict[str, int]:
            assert dict(capacity) == MACHINE.capacity
            return shares.pop() if len(shares) > 1 else shares[0]

        agent = NodeAgent(
            Client(transport=fleet), discover_machine=lambda: MACHINE, sample_utilization=sample
        )
        await agent.start()
        await fleet.wait_for_heartbeats(3)
        await agent.stop()
        assert fleet.measured[0] == [("host", {"cpu": 250})]
        assert fleet.measured[1] == []

    run(scenario())


def test_unknown_node_registers_again(run: Run) -> None:
    async def scenario() -> None:
        fleet = FakeFleet()
        agent = NodeAgent(Client(transport=fleet), node_id="n", discover_machine=lambda: MACHINE)
        await agent.start()
        fleet.unknown = True
        await fleet.wait_for_heartbeats(3)
        await agent.stop()
        assert [each.node_id for each in fleet.registered] == ["n", "n"]

    run(scenario())


@pytest.mark.slow
def test_agent_survives_an_outage_and_logs_it_once(
    run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        fleet = FakeFleet()
        client = Client(transport=fleet, timeout=0.05)
        agent = NodeAgent(client, discover_machine=lambda: MACHINE)
        await agent.start()
        fleet.faults = [NoLeader("none")] * 20
        await fleet.wait_for_heartbeats(2)
        await agent.stop()
        assert len([each for each in caplog.records if "heartbeat for node" in each.message]) == 1

    run(scenario())


def test_rejection_stops_the_agent(run: Run) -> None:
    async def scenario() -> None:
        fleet = FakeFleet()
        agent = NodeAgent(Client(transport=fleet), discover_machine=lambda: MACHINE)
        await agent.start()
        fleet.faults = [Rejected("LIMIT_REACHED", "too many")]
        with pytest.raises(Rejected):
            await asyncio.wait_for(agent.wait(), 5)
        await agent.stop()
        fleet.faults = [Rejected("LIMIT_REACHED", "too many")]
        with pytest.raises(Rejected):
            await NodeAgent(Client(transport=fleet), discover_machine=lambda: MACHINE).start()

    run(scenario())


def test_changed_machine_registers_again(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftalloc.agent.node.DISCOVERY_INTERVAL_S", 0.0)

    async def scenario() -> None:
        machines = [MACHINE]
        fleet = FakeFleet()
        agent = NodeAgent(Client(transport=fleet), discover_machine=lambda: machines[0])
        await agent.start()
        await fleet.wait_for_heartbeats(2)
        machines[0] = Machine("host", {"cpu": 2000})
        await fleet.wait_for_heartbeats(3)
        await agent.stop()
        assert [dict(each.capacity)["cpu"] for each in fleet.registered] == [4000, 2000]

    run(scenario())


@pytest.mark.parametrize("node_id", ["a\nb", "x" * 300])
def test_invalid_node_id_is_rejected(node_id: str) -> None:
    with pytest.raises(InvalidRequest, match="node_id"):
        NodeAgent(Client(transport=FakeFleet()), node_id=node_id)


def test_show_prints_the_registration(capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["--show", "--node-id", "me", "--attribute", "zone=a", "--capacity", "disk=1.5"]
    assert main([*arguments, "--capacity", "network=0"]) == 0
    preview = json.loads(capsys.readouterr().out)
    assert preview["node_id"] == "me"
    assert preview["capacity"]["disk"] == "1536"
    assert "network" not in preview["capacity"]
    assert preview["attributes"]["zone"] == "a"


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--show", "--capacity", "disk"], "use --capacity key=value"),
        (["--show", "--capacity", "disks=4"], "not a valid resource kind"),
        (["--show", "--capacity", "cpu=-4"], "too small"),
        (["--endpoints", "nowhere"], "not a valid address"),
    ],
)
def test_invalid_arguments_are_explained(
    capsys: pytest.CaptureFixture[str], arguments: list[str], text: str
) -> None:
    assert main(arguments) == 2
    assert text in capsys.readouterr().err


@pytest.mark.cluster
@pytest.mark.slow
def test_agent_process_keeps_its_node_ready_until_sigterm(run: Run, tmp_path: Path) -> None:
    cluster = LocalCluster.create(
        tmp_path, replicas=1, any_ports=True, settings={"fleet": {"heartbeat_timeout_ms": 2000}}
    )

    async def state(client: Client) -> str:
        nodes = (await client.fleet.list_nodes()).nodes
        return fleet_pb2.Node.State.Name(nodes[0].state) if nodes else ""

    async def until(client: Client, wanted: str) -> None:
        for _ in range(1200):
            if await state(client) == wanted:
                return
            await asyncio.sleep(0.05)
        raise AssertionError(f"expected {wanted}, last saw {await state(client)}")

    async def scenario() -> None:
        await cluster.wait_leader()
        endpoints = ",".join(cluster.endpoints)
        command = ["-m", "raftalloc.agent", "--endpoints", endpoints, "--node-id", "box"]
        environment = {**os.environ, "RAFTALLOC_TLS_DIRECTORY": cluster.config.tls.directory}
        process = await asyncio.create_subprocess_exec(
            sys.executable, *command, stderr=subprocess.DEVNULL, env=environment
        )
        async with Client(cluster.endpoints, tls=cluster.tls) as client:
            await until(client, "STATE_READY")
            await asyncio.sleep(3)
            assert await state(client) == "STATE_READY"
            (node,) = (await client.fleet.list_nodes()).nodes
            assert {"memory", "disk"} <= set(node.measured), "heartbeats report utilization"
            assert all(0 <= share <= 1000 for share in node.measured.values())
            process.send_signal(signal.SIGTERM)
            assert await asyncio.wait_for(process.wait(), WAIT_TIMEOUT_S) == 0
            await until(client, "STATE_LOST")
        await cluster.close()

    cluster.start()
    try:
        run(scenario())
    finally:
        run(cluster.stop())


@pytest.mark.parametrize(("timeout", "interval"), [(1.5, 0.5), (8, 4), (10, 6), (60, 36)])
def test_heartbeats_leave_time_for_a_retry(timeout, interval):
    assert heartbeat_interval(timeout) == interval

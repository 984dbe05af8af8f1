"""With connections dropped at random, the outcomes that callers see agree with the log."""

import asyncio
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import pytest

from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.client.client import Client
from raftalloc.core.codec import entries
from raftalloc.core.model.events import Granted
from raftalloc.errors import OutcomeUnknown, Unavailable
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.runtime.system import SystemClock, SystemRng
from raftalloc.server.transport.grpc_server import GrpcServer
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.replica import open_replica
from tests.server.support.cluster import cluster_config
from tests.server.support.lossy_proxy import LossyProxy
from tools.support.waiting import until

if TYPE_CHECKING:
    from raftalloc.server.wiring.replica import RunningReplica

CALLERS = 8
MIN_CALLS = 30
MIN_CUTS = 3


class Outcomes:
    """The outcomes that callers saw: applied (with allocation ids), not applied, or unknown."""

    def __init__(self) -> None:
        self.calls = 0
        self.applied: dict[str, tuple[int, ...]] = {}
        self.not_applied: list[str] = []
        self.unknown: list[str] = []

    async def allocate(self, client: Client, name: str, timeout: float) -> None:
        request = allocator_pb2.AllocateRequest(
            agent_id="a", workflow_id=name, resources={"cpu": 1}, count=2
        )
        self.calls += 1
        try:
            response = await client.allocator.allocate(request, timeout=timeout)
        except OutcomeUnknown:
            self.unknown.append(name)
        except Unavailable:
            self.not_applied.append(name)
        else:
            self.applied[name] = tuple(each.id for each in response.granted.allocations)


async def granted(replica: RunningReplica) -> dict[str, list[int]]:
    """Return the ids of all grants in the log, by workflow."""
    found: dict[str, list[int]] = {}
    await replica._engine.wait_stored(replica._engine.index)
    position = 1
    while blocks := await replica._engine._store.read(position, 256):
        for _, data in blocks:
            for item in entries.decode_events(entries.decode_block(data).events):
                if isinstance(item.event, Granted):
                    found.setdefault(item.event.workflow_id, []).append(item.event.allocation_id)
        position = blocks[-1][0] + 1
    return found


@pytest.mark.slow
def test_reported_outcomes_match_the_log(run, tmp_path, free_ports):
    async def scenario():
        ports = free_ports(12)
        config, backend_ports = cluster_config(tmp_path, ports), ports[9:]
        clock = SystemClock()
        outcomes, rng = Outcomes(), SystemRng()
        async with AsyncExitStack() as stack:
            replicas, proxies = [], []
            system = system_ports(clock=clock, net=LocalNetwork(clock))
            for replica, port in zip(config.replicas, backend_ports, strict=True):
                running = await open_replica(
                    config,
                    replica.replica_id,
                    ports=system,
                    directory=config.data_directory(replica.replica_id),
                    on_fatal=lambda _error: None,
                )
                stack.push_async_callback(running.close)
                server = GrpcServer(running.dispatcher, message_bytes=1 << 20)
                await server.start(type(replica.grpc)("127.0.0.1", port))
                stack.push_async_callback(server.stop, 0)
                # Calls from clients and from other replicas both pass through the proxy.
                proxy = LossyProxy(rng, port)
                proxy.losses, losses = None, proxy.losses
                await proxy.start(replica.grpc.port)
                stack.push_async_callback(proxy.close)
                replicas.append(running)
                proxies.append((proxy, losses))
            client = Client([str(replica.grpc) for replica in config.replicas], attempt_timeout=1.0)
            stack.push_async_callback(client.close)
            await until(lambda: any(each.sample().is_leader for each in replicas))
            node = fleet_pb2.RegisterNodeRequest(
                node_id="n", capacity={"cpu": 1_000_000}, static=True
            )
            await client.fleet.register_node(node)
            for proxy, losses in proxies:
                proxy.losses = losses

            def lost_enough() -> bool:
                requests = sum(proxy.cuts["requests"] for proxy, _ in proxies)
                responses = sum(proxy.cuts["responses"] for proxy, _ in proxies)
                return min(requests, responses) >= MIN_CUTS and client.faults > 10

            async def caller(number: int) -> None:
                step = 0
                # Concurrent calls share messages, so a fixed number of them may meet no fault.
                while step < MIN_CALLS or not lost_enough():
                    # A short timeout may leave the outcome unknown.
                    timeout = 0.03 if step % 8 == 7 else 30.0
                    await outcomes.allocate(client, f"w-{number}-{step}", timeout)
                    step += 1

            await asyncio.gather(*map(caller, range(CALLERS)))
            for proxy, _ in proxies:
                proxy.losses = None
            await outcomes.allocate(client, "last", 30.0)
            await until(lambda: len({each._engine.index for each in replicas}) == 1)
            log = await granted(replicas[0])
        _compare(outcomes, log)

    run(scenario(), timeout=110)


def _compare(outcomes: Outcomes, log: dict[str, list[int]]) -> None:
    total = outcomes.calls
    assert len(outcomes.applied) + len(outcomes.not_applied) + len(outcomes.unknown) == total
    assert len(outcomes.applied) > total * 0.8, "calls with long timeouts should succeed"
    for name, ids in outcomes.applied.items():
        assert log.pop(name) == list(ids), f"{name}: the caller received {ids}"
    assert [name for name in outcomes.not_applied if name in log] == [], "a failed call was applied"
    for name in outcomes.unknown:
        assert len(log.pop(name, [])) in (0, 2), f"{name} was applied more than once"
    assert log == {}, "the log has grants that were never requested"

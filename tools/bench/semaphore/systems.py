"""Start a semaphore's servers and contenders, and measure one round on them."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftalloc.agent.registration import register_this_machine
from raftalloc.api.v1 import fleet_pb2
from tools.bench.agents.steady import Results
from tools.bench.figures import quantiles_ms
from tools.bench.peers.peer import Peer
from tools.bench.profiling.machine import precise_cpu_seconds
from tools.bench.semaphore import contenders
from tools.bench.semaphore.holds import summarize
from tools.bench.support import trees
from tools.bench.support.children import ROOT, Child
from tools.bench.support.harness import BenchCluster

PROCESSES: Final = 4
_FILL_SECONDS: Final = 0.4
"""The time in which the queue fills at the start of a round."""


@dataclass(frozen=True, slots=True)
class System:
    """Running servers, and the processes that contend for their slots."""

    server_pids: Sequence[int]
    clients: Sequence[Child]

    async def contend(self, hold_seconds: float, seconds: float) -> list[tuple[float, float]]:
        """Run the threads for `seconds`, drain the queue, and return the times of all holds."""
        end = time.perf_counter() + seconds
        calls = (each.call("contend", seconds=hold_seconds, end=end) for each in self.clients)
        return [hold for holds in await asyncio.gather(*calls) for hold in holds]

    async def measure(self, hold_seconds: float, seconds: float) -> Results:
        """Run a round, and measure the `seconds` in which its queue is full."""
        lead = _FILL_SECONDS + hold_seconds
        start = time.perf_counter() + lead
        holds, before, after = await asyncio.gather(
            self.contend(hold_seconds, lead + seconds),
            self._cpu_after(lead),
            self._cpu_after(lead + seconds),
        )
        usage = summarize(holds, contenders.SLOTS, start, start + seconds)
        return {
            "slots_in_use": (100 * usage.share_in_use, "%"),
            "grants": (usage.grants / seconds, "1/s"),
            "release_to_grant_p50": (quantiles_ms(usage.handover_seconds)[0], "ms"),
            **{
                name: (1_000 * (after[name] - before[name]) / usage.grants, "ms/grant")
                for name in before
            },
        }

    async def _cpu_after(self, seconds: float) -> dict[str, float]:
        await asyncio.sleep(seconds)
        return {
            "server_cpu": sum(map(precise_cpu_seconds, self.server_pids)),
            "client_cpu": sum(precise_cpu_seconds(each.pid) for each in self.clients),
        }


@asynccontextmanager
async def start_raftalloc(directory: Path, tree: Path, replicas: int) -> AsyncIterator[System]:
    """Set up the README's example with the server and the client in `tree`."""
    cluster = trees.cluster_type(tree).create(directory, replicas=replicas, any_ports=True)
    async with cluster:
        cluster.start()
        await cluster.wait_responsive()
        running = BenchCluster(cluster, await cluster.wait_leader())
        database = fleet_pb2.RegisterNodeRequest(
            node_id="postgres",
            provider=True,
            static=True,
            capacity={"db_connections": 1_000 * contenders.SLOTS},  # In thousandths.
        )
        async with cluster.client() as client:
            await register_this_machine(client)
            await client.fleet.register_node(database)
        await running.wait_compiled()
        await running.start_rollups()
        async with _start_clients(directory, tree, config=cluster.config.path) as clients:
            yield System([cluster.pid(name) for name in cluster.replica_ids], clients)


@asynccontextmanager
async def start_peer(directory: Path, peer: Peer) -> AsyncIterator[System]:
    await asyncio.to_thread(directory.mkdir)
    async with (
        peer.started(directory) as running,
        _start_clients(directory, ROOT, peer=peer.name, port=running.ports[0]) as clients,
    ):
        yield System(running.pids, clients)


@asynccontextmanager
async def _start_clients(
    directory: Path, tree: Path, **options: str | int
) -> AsyncIterator[list[Child]]:
    async with AsyncExitStack() as stack:
        clients = []
        for _ in range(PROCESSES):
            child = await Child.start(
                contenders.__name__, directory / "clients.log", tree, **options
            )
            stack.push_async_callback(child.kill)
            clients.append(child)
        for child in clients:
            source = Path(await child.call("source"))
            assert source.parents[1] == tree, f"the client runs {source}, not that of {tree}"
        yield clients

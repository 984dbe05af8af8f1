"""The cost of 1,000 nodes that report eight cards each, beside the same heartbeats on the previous release.

Every card is held, half of them are idle, and a timeout is set but not reached. Both clusters run at
the same time, because the machine's speed drifts by more than the difference.
"""

import asyncio
import time
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final

from raftalloc.api.gpu_cards import card_attributes
from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2, quotas_pb2
from tools.bench.large.large import BASELINE, list_trees
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.registry import Bench, Context
from tools.bench.support import trees

if TYPE_CHECKING:
    from raftalloc.cli.local_cluster import LocalCluster
    from raftalloc.client.client import Client
    from tools.bench.figures import Figures

NAME: Final = "cards"
NODES: Final = 1_000
CARDS: Final = 8
HEARTBEAT_SECONDS: Final = 6
ROUNDS: Final = 20
_HOUR_MS: Final = 3_600_000


async def measure(context: Context) -> None:
    async with AsyncExitStack() as stack:
        runs = []
        for suffix, tree in list_trees(context).items():
            directory = context.directory / f"{NAME}-{tree.name}"
            cluster = trees.cluster_type(tree).create(directory, replicas=1, any_ports=True)
            await stack.enter_async_context(cluster)
            cluster.start()
            await cluster.wait_leader()
            client = await stack.enter_async_context(cluster.client())
            runs.append(_measure_tree(context, cluster, client, suffix))
        await asyncio.gather(*runs)


async def _measure_tree(
    context: Context, cluster: LocalCluster, client: Client, suffix: str
) -> None:
    names = [f"node-{number}" for number in range(NODES // 20 if context.quick else NODES)]
    rounds = 1 if context.quick else ROUNDS
    reports_idleness = not suffix
    await _load(client, names, has_timeout=reports_idleness)
    await _send_rounds(client, names, rounds // 4, reports_idleness=reports_idleness)
    pid = cluster.pid(cluster.replica_ids[0])
    cpu_before = cpu_seconds(pid, children=False)
    first_index = (await client.queue.get_queue()).index
    await _send_rounds(client, names, rounds, reports_idleness=reports_idleness)
    cpu = cpu_seconds(pid, children=False) - cpu_before
    context.figures.add(NAME, f"leader{suffix}", cpu, "CPU s")
    context.figures.add(NAME, f"log{suffix}", await _count_log_bytes(client, first_index + 1), "B")


async def _count_log_bytes(client: Client, index: int) -> int:
    """Return the size of the events from an index on, in the form of the API."""
    total = 0
    while True:
        page = await client.events.read(events_pb2.ReadRequest(from_index=index, page_size=1))
        total += sum(each.ByteSize() for each in page.events)
        if (index := page.next_index) > page.head_index:
            return total


async def _load(client: Client, names: list[str], *, has_timeout: bool) -> None:
    quota: dict[str, object] = {"name": "lab"}
    if has_timeout:
        quota["allowance"] = {"gpu_idle_timeout_ms": _HOUR_MS}
    await client.quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[quota]))
    request = allocator_pb2.AllocateRequest(agent_id="lab_1", resources={"gpu": 1_000}, count=CARDS)
    for name in names:
        node = fleet_pb2.RegisterNodeRequest(
            node_id=name,
            static=True,
            devices=["A100"] * CARDS,
            attributes=card_attributes(list(map(str, range(CARDS))), _uuids(name)),
        )
        await client.fleet.register_node(node)
        await client.allocator.allocate(request)


def _uuids(name: str) -> list[str]:
    return [f"GPU-{name}-{number}".ljust(40, "0") for number in range(CARDS)]


async def _send_rounds(
    client: Client, names: list[str], rounds: int, *, reports_idleness: bool
) -> None:
    began = time.perf_counter()
    calls = []
    for number in range(rounds * len(names)):
        await asyncio.sleep(began + number * HEARTBEAT_SECONDS / len(names) - time.perf_counter())
        name = names[number % len(names)]
        request = fleet_pb2.HeartbeatRequest(node_ids=[name])
        use = request.measured.add(
            node_id=name, shares={"gpu": 500 - number // len(names) % 2 * 100}
        )
        use.busy_devices.extend(range(CARDS))
        if reports_idleness:
            use.idle_ms.extend([0, _HOUR_MS // 2] * (CARDS // 2))
            use.idle_cards = ",".join(_uuids(name))
        calls.append(asyncio.create_task(client.fleet.heartbeat(request)))
    await asyncio.gather(*calls)


def relate(figures: Figures) -> None:
    """The target is at most 1.1 for both."""
    for name in ("leader", "log"):
        under = [(NAME, f"{name}, {BASELINE}", 1.0)]
        figures.relate(f"{name} with reports of idle GPUs / {BASELINE}", (NAME, name), under)


BENCH: Final = Bench(NAME, "reports of idle GPUs from 1,000 nodes", measure, relate)

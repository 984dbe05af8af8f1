"""Compare grants per CPU second on a realistic fleet with those of simple requests.

The fleet is 90% full. `fleet_workload` adds GPU requests, a queue and preemption in stages. The
CPU time is that of a replica's event loop, which includes gRPC, Raft, the releases and the searches
for planned starts and victims.
"""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.peers.kube_scheduler_fleet import assignments_per_cpu_second
from tools.bench.registry import Bench, Context
from tools.bench.replica.probe import Caller
from tools.bench.scheduling import fleet_workload as workload
from tools.bench.support.harness import BenchCluster
from tools.support.choices import SeededRandom
from tools.support.kubernetes.plane import missing_programs

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tools.bench.figures import Figures
    from tools.bench.scheduling.fleet_workload import Stage, Task

NAME: Final = "fleet"
PEER: Final = "kube-scheduler"
SIZES: Final = (1_000, 10_000)
QUICK_SIZES: Final = (200,)
_HOUR_MS: Final = 3_600_000
_ROWS_MAX: Final = 1_000
_TASKS: Final = (*workload.SIMPLE, workload.WITH_GPU)


def _request(task: Task, **fields: Any) -> dict[str, Any]:
    resources = {"cpu": task.cores * 1000, "memory": task.memory_mib}
    return {
        "agent_id": f"{task.tenant}_1",
        "resources": resources | ({"gpu": task.gpus * 1000} if task.gpus else {}),
        "priority": "PRIORITY_CRITICAL" if task.is_urgent else "PRIORITY_LOW",
        "duration_ms": _HOUR_MS,
        **fields,
    }


class _Driver:
    """Sends the workload to one replica."""

    def __init__(self, caller: Caller, pid: int) -> None:
        self._caller, self._pid = caller, pid
        self._rng = SeededRandom(1)
        self._live: list[tuple[int, int, int]] = []
        self._forms = [_request(task) for task in _TASKS]
        self._agents = [form["agent_id"] for form in self._forms]

    async def fill(self, nodes: int) -> None:
        """Register the nodes, fill them completely, then release tasks at random."""
        node = {
            "capacity": {"cpu": workload.CORES * 1000, "memory": workload.MEMORY_MIB},
            "devices": ["A100"] * workload.GPUS,
            "static": True,
        }
        await self._caller.call_all(
            "Fleet/RegisterNode",
            (
                {"node_id": f"n{n}", "attributes": {"zone": f"z{n % workload.ZONES}"}, **node}
                for n in range(nodes)
            ),
        )
        slots = nodes * workload.TASKS_PER_NODE
        while missing := min(slots - len(self._live), _ROWS_MAX):
            await self._grant([n % len(workload.SIMPLE) for n in range(missing)])
        while len(self._live) > slots * workload.UTILIZATION:
            await self._release()

    async def run(self, stage: Stage) -> float:
        """Return the stage's grants per CPU second."""
        call, rng = self._caller.call, self._rng
        if stage.waiting:
            requests = [_request(task, wait_ms=9 * _HOUR_MS) for task in stage.waiting]
            await call("Allocator/AllocateBatch", requests=requests)
        if stage.urgent:
            await call("Queue/SetQueue", preemption="PREEMPTION_LOWER_PRIORITY", min_run_ms=0)
        began = self._loop_seconds()
        for _ in range(workload.ROUNDS):
            if stage.urgent:
                await call("Allocator/Allocate", **_request(stage.urgent, wait_ms=_HOUR_MS))
            await self._release()
            await self._grant(
                [_TASKS.index(workload.draw_task(rng, stage)) for _ in range(workload.TURNOVER)]
            )
        return workload.ROUNDS * workload.TURNOVER / (self._loop_seconds() - began)

    async def waiting_count(self) -> int:
        return int((await self._caller.call("Usage/Utilization")).waiting_requests)

    async def _grant(self, tasks: Sequence[int]) -> None:
        response = await self._caller.call(
            "Allocator/Apply", forms=self._forms, form=[task + 1 for task in tasks]
        )
        assert not response.others, "not all were granted"
        self._live += zip(response.allocation_id, response.fencing_token, tasks, strict=True)

    async def _release(self) -> None:
        live = self._live
        chosen = [live.pop(self._rng.choice(range(len(live)))) for _ in range(workload.TURNOVER)]
        ids, tokens, tasks = zip(*chosen, strict=True)
        await self._caller.call(
            "Allocator/Apply",
            agents=self._agents,
            form=[0] * len(ids),
            agent=tasks,
            allocation_id=ids,
            fencing_token=tokens,
        )

    def _loop_seconds(self) -> float:
        """Return the CPU time of the replica's main thread. `stat` counts only in 10 ms ticks."""
        schedstat = Path(f"/proc/{self._pid}/task/{self._pid}/schedstat")
        return int(schedstat.read_text(encoding="ascii").split()[0]) / 1e9


async def measure(context: Context) -> None:
    sizes = QUICK_SIZES if context.quick else SIZES
    for nodes in sizes:
        for run in range(context.runs):
            context.log(f"{nodes:,} nodes, run {run + 1}")
            await _measure_replica(context, nodes, run)
    if context.peers and (missing := missing_programs()):
        context.log(f"{PEER} is skipped: {', '.join(missing)} not on PATH")
    elif context.peers:
        # Kubernetes supports at most 5,000 nodes, so it gets only the smaller fleet.
        for run in range(context.runs):
            context.log(f"{PEER}, {sizes[0]:,} nodes, run {run + 1}")
            rate = await asyncio.to_thread(assignments_per_cpu_second, sizes[0])
            context.figures.add(NAME, f"{sizes[0]} nodes, {PEER}", rate, "grants/CPU s")


async def _measure_replica(context: Context, nodes: int, run: int) -> None:
    directory = context.directory / f"{NAME}-{nodes}-{run}"
    async with LocalCluster.create(directory, replicas=1, any_ports=True) as cluster:
        cluster.start()
        await cluster.wait_responsive()
        await BenchCluster(cluster, "").wait_compiled()
        leader = await cluster.wait_leader()
        driver = _Driver(Caller(cluster, leader), cluster.pid(leader))
        await driver.fill(nodes)
        for stage in workload.STAGES:
            rate = await driver.run(stage)
            context.figures.add(NAME, f"{nodes} nodes, {stage.name}", rate, "grants/CPU s")
        context.figures.add(
            NAME, f"{nodes} nodes, waiting", await driver.waiting_count(), "requests"
        )


def relate(figures: Figures) -> None:
    simple, *others = workload.STAGES
    for nodes in (*QUICK_SIZES, *SIZES):
        for stage in others:
            figures.relate(
                f"{nodes} nodes: cost of a grant, {stage.name} / {simple.name}",
                (NAME, f"{nodes} nodes, {simple.name}"),
                [(NAME, f"{nodes} nodes, {stage.name}", 1.0)],
            )
        figures.relate(
            f"{nodes} nodes: grants per CPU second, {others[-1].name} / {PEER}",
            (NAME, f"{nodes} nodes, {others[-1].name}"),
            [(NAME, f"{nodes} nodes, {PEER}", 1.0)],
        )


BENCH: Final = Bench(
    NAME, "a fleet with GPUs, a queue and preemption, against simple requests", measure, relate
)

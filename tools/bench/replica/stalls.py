"""Measure how long the largest legal calls keep a replica's event loop from running Raft.

Each case runs at a tenth of its size and at full size, on three replicas (one with `--quick`).
The bench fails if a step or the growth in CPU time exceeds its target, if the term changes, or if
a case records no step.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message_factory import GetMessageClass

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.server.rpc import SERVICES
from tools.bench.figures import Figures
from tools.bench.profiling.stopwatch import pauses
from tools.bench.registry import Bench, Context
from tools.bench.replica.crowd_cases import TIME_OUT
from tools.bench.replica.stall_cases import CASES, HEARTBEAT_TIMEOUT_MS
from tools.bench.support.harness import BenchCluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
    from pathlib import Path

NAME: Final = "stalls"
STEP_MS_MAX: Final = 100
GROWTH_MAX: Final = 15
NOISE_MS: Final = 10
"""Smaller CPU times are rounded up to this before they are compared."""
CALL_SECONDS: Final = 600


class TimedCluster(LocalCluster):
    """Replicas that record the duration of their event loop steps."""

    compiled = True

    def steps_file(self, replica_id: str) -> Path:
        return self.log(replica_id).with_suffix(".steps")

    def program(self, replica_id: str) -> tuple[str, ...]:
        stopwatch = "tools.bench.profiling.stopwatch", str(self.steps_file(replica_id))
        wrapper = () if self.compiled else ("tools.bench.support.without_numba",)
        return *stopwatch, *wrapper, *super().program(replica_id)


class Caller:
    """Calls the leader by RPC name, with the request's fields as arguments."""

    def __init__(self, cluster: LocalCluster, leader: str) -> None:
        self._transport = cluster.transport(leader)

    async def call(self, rpc: str, /, **fields: Any) -> Any:
        service, name = f"raftalloc.api.v1.{rpc}".split("/")
        method = SERVICES[service].methods_by_name[name]
        response, _ = await self._transport.unary(
            f"/{service}/{name}",
            GetMessageClass(method.input_type)(**fields),
            GetMessageClass(method.output_type),
            timeout=CALL_SECONDS,
        )
        return response

    async def call_all(
        self, rpc: str, requests: Iterable[dict[str, Any]], concurrency: int = 64
    ) -> None:
        pending = iter(requests)

        async def work() -> None:
            for fields in pending:
                await self.call(rpc, **fields)

        await asyncio.gather(*(work() for _ in range(concurrency)))

    async def release(self, allocations: Sequence[Any]) -> None:
        """Release allocations in one call."""
        response = await self.call(
            "Allocator/Apply",
            form=[0] * len(allocations),
            agents=[each.agent_id for each in allocations],
            agent=range(len(allocations)),
            allocation_id=[each.id for each in allocations],
            fencing_token=[each.fencing_token for each in allocations],
        )
        assert not response.others, "not all were released"


class Probe(Caller):
    """Calls the leader and records the longest step and the CPU time of each named operation."""

    def __init__(self, cluster: TimedCluster, leader: str) -> None:
        super().__init__(cluster, leader)
        self.step_ms: dict[str, float] = {}
        self.cpu_ms: dict[str, float] = {}
        self.elections = 0
        self._cluster, self._leader = cluster, leader

    @asynccontextmanager
    async def measure(self, operation: str) -> AsyncIterator[None]:
        term = await self._wait_applied()
        seen = {
            file: len(pauses(file))
            for file in map(self._cluster.steps_file, self._cluster.replica_ids)
        }
        before = self._leader_cpu_ms()
        yield
        self.cpu_ms[operation] = self._leader_cpu_ms() - before
        self.elections += await self._wait_applied() - term
        steps = [step.cpu_ms for file, count in seen.items() for step in pauses(file)[count:]]
        self.step_ms[operation] = max(steps, default=0)

    def _leader_cpu_ms(self) -> float:
        # The clock that clock_getcpuclockid(3) returns; /proc counts only in ticks of 10 ms.
        return 1000 * time.clock_gettime(~self._cluster.pid(self._leader) << 3 | 2)

    async def _wait_applied(self) -> int:
        """Wait until every replica has applied what is committed, and return the term."""
        status = await self.call("Admin/Status")
        index = status.commit_index
        for name in self._cluster.replica_ids:
            while True:
                status = await self._cluster.status(name, seconds=CALL_SECONDS)
                if status.applied_index >= index:
                    break
                await asyncio.sleep(0.02)
        return int(status.term)


async def measure(context: Context) -> None:
    missed: list[str] = []
    for name in context.cases or CASES:
        for run in range(context.runs):
            size = CASES[name].size
            context.log(f"{name}: sizes {size // 10:,} and {size:,}")
            small, large = [
                await _run_case(context, name, each, run) for each in (size // 10, size)
            ]
            missed += _record(context, name, small, large)
    assert not missed, "; ".join(missed)


async def _run_case(context: Context, name: str, size: int, run: int) -> Probe:
    async with TimedCluster.create(
        context.directory / f"{NAME}-{name}-{size}-{run}",
        replicas=1 if context.quick else 3,
        any_ports=True,
        settings={
            "timeouts": {"call_ms": CALL_SECONDS * 1000},
            "fleet": {"heartbeat_timeout_ms": HEARTBEAT_TIMEOUT_MS},
        },
    ) as cluster:
        cluster.compiled = CASES[name].compiled
        cluster.start()
        await cluster.wait_responsive()
        await BenchCluster(cluster, "").wait_compiled()
        probe = Probe(cluster, await cluster.wait_leader())
        await CASES[name].run(probe, size)
        return probe


def _record(context: Context, name: str, small: Probe, large: Probe) -> Iterator[str]:
    """Add a case's figures, and describe each missed target."""
    add = context.figures.add
    for operation, cpu_ms in large.cpu_ms.items():
        label = f"{name}: {operation}"
        step_ms = max(small.step_ms[operation], large.step_ms[operation])
        growth = max(cpu_ms, NOISE_MS) / max(small.cpu_ms[operation], NOISE_MS)
        add(f"{NAME}, longest step", label, step_ms, "CPU ms")
        add(f"{NAME}, total at full size", label, cpu_ms, "CPU ms")
        add(f"{NAME}, CPU for 10 times the size", label, growth, "times")
        if step_ms > STEP_MS_MAX:
            yield f"{label} has a step of {step_ms:.0f} ms"
        if growth > GROWTH_MAX:
            yield f"{label} grows {growth:.0f} times"
    if not any(large.step_ms.values()):
        yield f"{name} recorded no step, so the stopwatch does not see the event loop"
    if not context.quick:
        add(f"{NAME}, elections", name, small.elections + large.elections, "terms")
    if small.elections or large.elections:
        yield f"{name} changed the term"


def relate(figures: Figures) -> None:
    """Compare the CPU time of a crowd's time-outs with and without victim searches."""
    totals = f"{NAME}, total at full size"
    for setting in "preemption", "reclaim":
        figures.relate(
            f"CPU as {TIME_OUT}, with {setting} / without",
            (totals, f"crowd_{setting}: {TIME_OUT}"),
            [(totals, f"crowd: {TIME_OUT}", 1)],
        )


BENCH: Final = Bench(
    NAME,
    "the largest legal calls: longest event loop step, growth and elections",
    measure,
    relate,
)

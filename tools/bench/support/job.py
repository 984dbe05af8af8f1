"""The common job on which raftalloc and other systems are measured.

Choose one of 1,000 nodes with enough CPU and memory, check the agent's quota, record the allocation
and answer once it is durable. Each caller repeatedly allocates and releases.
"""

import asyncio
import time
from collections import defaultdict
from dataclasses import dataclass
from random import Random  # noqa: TID251 - seeded
from typing import TYPE_CHECKING, Any, Final, Protocol

from tools.bench.figures import quantiles_ms
from tools.bench.profiling import parts

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tools.bench.figures import Figures

NODES: Final = 1_000
AGENTS: Final = 256
CPU: Final = (500, 1_000, 2_000, 4_000)
MEMORY: Final = (1_024, 2_048, 4_096, 8_192)
NODE_CPU: Final = (8_000, 64_000)
NODE_MEMORY: Final = (16_384, 262_144)
QUOTA: Final = 1_000_000_000
"""Each agent's limit for each resource: always checked, never reached."""
WARM_SECONDS: Final = 0.5
_SAMPLE: Final = 5_000


def nodes(count: int = NODES) -> list[tuple[int, int]]:
    """Return each node's millicores and MiB of memory. Every system gets the same fleet."""
    rng = Random(1)
    return [(rng.randint(*NODE_CPU), rng.randint(*NODE_MEMORY)) for _ in range(count)]


def sizes(agent: int) -> tuple[int, int]:
    """Return the CPU and memory that an agent requests in batches."""
    return CPU[agent % len(CPU)], MEMORY[agent // len(CPU) % len(MEMORY)]


def group_by_size(count: int, agents: Sequence[int]) -> dict[tuple[int, int], list[int]]:
    """Fill a batch from these agents in turn, and group them by requested size."""
    by_size = defaultdict(list)
    for row in range(count):
        agent = agents[row % len(agents)]
        by_size[sizes(agent)].append(agent)
    return by_size


def shares(callers: int) -> list[range]:
    """Divide the agents among the callers."""
    share = AGENTS // callers
    return [range(number * share, (number + 1) * share) for number in range(callers)]


class Job(Protocol):
    """A system that performs the job. `number` identifies the caller, from 0 to `callers` - 1."""

    async def allocate(self, number: int, agent: int, cpu: int, memory: int) -> Any:
        """Allocate durably, and return the value to pass to `release`."""

    async def release(self, number: int, held: Any) -> None:
        """Release durably."""


class Batched(Protocol):
    """A system that performs the job in batches."""

    async def cycle(self, number: int, held: Any, *, last: bool = False) -> Any:
        """Release `held`, which is None at first, and allocate another batch unless `last` is set.

        Return the new allocations once they are durable.
        """


@dataclass(slots=True)
class _Interval:
    """The measured interval."""

    since: float
    until: float


async def drive(job: Job, callers: int, seconds: float) -> dict[str, Any]:
    """Run concurrent callers, and return the grant count, sampled latencies and client CPU time."""
    clock = time.perf_counter
    latencies: list[float] = []
    began = clock() + min(WARM_SECONDS, seconds)
    count = _Interval(began, began + seconds)

    async def one(number: int) -> None:
        rng = Random(number)
        agent = number % AGENTS
        while (sent_at := clock()) < count.until:
            held = await job.allocate(number, agent, rng.choice(CPU), rng.choice(MEMORY))
            received_at = clock()
            if sent_at >= count.since and received_at < count.until:
                latencies.append(received_at - sent_at)
            await job.release(number, held)

    async def cpu() -> float:
        await asyncio.sleep(count.since - clock())
        before = time.process_time()
        await asyncio.sleep(count.until - clock())
        return time.process_time() - before

    spent, *_ = await asyncio.gather(cpu(), *(one(number) for number in range(callers)))
    every = max(1, len(latencies) // _SAMPLE)
    return {
        "grants": len(latencies),
        "seconds": seconds,
        "sample": latencies[::every],
        "cpu": spent,
    }


async def drive_batches(job: Batched, size: int, callers: int, seconds: float) -> dict[str, Any]:
    """Run like `drive`, with batches of `size` allocations. Latencies are per batch.

    A batch counts if it finishes within the interval. Requiring it to start there too would
    penalize slower systems.
    """
    clock = time.perf_counter
    latencies: list[float] = []
    since = clock() + min(WARM_SECONDS, seconds)
    until = since + seconds

    async def one(number: int) -> None:
        held = await job.cycle(number, None)
        while (sent_at := clock()) < until:
            held = await job.cycle(number, held)
            if since <= (received_at := clock()) < until:
                latencies.append(received_at - sent_at)
        await job.cycle(number, held, last=True)

    before = time.process_time()
    await asyncio.gather(*map(one, range(callers)))
    spent = (time.process_time() - before) * seconds / (clock() - since + WARM_SECONDS)
    return {"grants": len(latencies) * size, "seconds": seconds, "sample": latencies, "cpu": spent}


def record(
    figures: Figures, bench: str, case: str, result: dict[str, Any], cpu: dict[str, float]
) -> None:
    """Record a result. `cpu` is the servers' time including warm-up, as `parts.record` takes it."""
    grants, seconds = result["grants"], result["seconds"]
    figures.add(bench, f"{case}_rate", grants / seconds, "1/s")
    if not grants:
        return
    p50, p99 = quantiles_ms(result["sample"])
    figures.add(bench, f"{case}_p50", p50, "ms")
    figures.add(bench, f"{case}_p99", p99, "ms")
    measured = seconds / (seconds + min(WARM_SECONDS, seconds))
    spent = {name: each * measured for name, each in cpu.items()}
    parts.record(figures, bench, f"{case}_", {"client": result["cpu"], **spent}, grants, "us/grant")

"""The job that we and others are measured at, the same for all.

Of 1,000 nodes choose one with room for some cores and memory, check the agent's quota, record the allocation, answer
when that is durable; later give it back. Callers do so one after the other: allocate, release, again.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

from raftalloc.cli.commands.demo.rng import SplitMix64
from tests.bench import parts
from tests.bench.figures import quantiles_ms

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.bench.figures import Figures

NODES: Final = 1_000
AGENTS: Final = 256
CPU: Final = (500, 1_000, 2_000, 4_000)
MEMORY: Final = (1_024, 2_048, 4_096, 8_192)
NODE_CPU: Final = (8_000, 64_000)
NODE_MEMORY: Final = (16_384, 262_144)
QUOTA: Final = 1_000_000_000
"""Of each kind for each agent: checked, and never in the way."""
WARM_SECONDS: Final = 0.5
_SAMPLE: Final = 5_000


def nodes(count: int = NODES) -> list[tuple[int, int]]:
    """Cores and memory of each, in thousandths and MiB: the same fleet for all."""
    dice = SplitMix64(1)
    return [(dice.randint(*NODE_CPU), dice.randint(*NODE_MEMORY)) for _ in range(count)]


def sizes(agent: int) -> tuple[int, int]:
    """Cores and memory that an agent asks for again and again, where many ask together."""
    return CPU[agent % len(CPU)], MEMORY[agent // len(CPU) % len(MEMORY)]


def together(count: int, agents: Sequence[int]) -> dict[tuple[int, int], list[int]]:
    """What these agents ask for in a batch of so many, in turns: the agents by the size that they want."""
    asked = defaultdict(list)
    for row in range(count):
        agent = agents[row % len(agents)]
        asked[sizes(agent)].append(agent)
    return asked


def shares(callers: int) -> list[range]:
    """The agents, shared out among the callers."""
    share = AGENTS // callers
    return [range(number * share, (number + 1) * share) for number in range(callers)]


class Job(Protocol):
    """One who does it. `number`: the caller's, 0 to `callers` - 1; what a call answers is what `release` is given."""

    async def allocate(self, number: int, agent: int, cpu: int, memory: int) -> Any:
        """Answers when it is durable."""

    async def release(self, number: int, held: Any) -> None:
        """Likewise."""


class Batched(Protocol):
    """One who does it for many at a time."""

    async def turn(self, number: int, held: Any, *, last: bool = False) -> Any:
        """Give back what this caller's turn before was granted, None at first, and unless it is the last ask for as
        many. Answers what is held when it is durable.
        """


@dataclass(slots=True)
class _Count:
    """Until when it counts, and since when."""

    since: float
    until: float


async def drive(job: Job, callers: int, seconds: float) -> dict[str, Any]:
    """`callers` at a time for so long: how many allocations in which time, how long some of them took, our own CPU."""
    clock = time.perf_counter
    taken: list[float] = []
    began = clock() + min(WARM_SECONDS, seconds)
    count = _Count(began, began + seconds)

    async def one(number: int) -> None:
        dice = SplitMix64(number)
        agent = number % AGENTS
        while (asked := clock()) < count.until:
            held = await job.allocate(number, agent, dice.choice(CPU), dice.choice(MEMORY))
            answered = clock()
            if asked >= count.since and answered < count.until:
                taken.append(answered - asked)
            await job.release(number, held)

    async def cpu() -> float:
        await asyncio.sleep(count.since - clock())
        before = time.process_time()
        await asyncio.sleep(count.until - clock())
        return time.process_time() - before

    spent, *_ = await asyncio.gather(cpu(), *(one(number) for number in range(callers)))
    every = max(1, len(taken) // _SAMPLE)
    return {"grants": len(taken), "seconds": seconds, "sample": taken[::every], "cpu": spent}


async def drive_batches(job: Batched, size: int, callers: int, seconds: float) -> dict[str, Any]:
    """As drive, with turns of `size` allocations; the times are those of turns.

    What is answered in time counts, whenever it was asked: a turn takes long, and else the slower would lose more.
    """
    clock = time.perf_counter
    taken: list[float] = []
    since = clock() + min(WARM_SECONDS, seconds)
    until = since + seconds

    async def one(number: int) -> None:
        held = await job.turn(number, None)
        while (asked := clock()) < until:
            held = await job.turn(number, held)
            if since <= (answered := clock()) < until:
                taken.append(answered - asked)
        await job.turn(number, held, last=True)

    before = time.process_time()
    await asyncio.gather(*map(one, range(callers)))
    spent = (time.process_time() - before) * seconds / (clock() - since + WARM_SECONDS)
    return {"grants": len(taken) * size, "seconds": seconds, "sample": taken, "cpu": spent}


def record(
    figures: Figures, bench: str, case: str, found: dict[str, Any], cpu: dict[str, float]
) -> None:
    """Add what came of it. cpu: seconds as `parts.record` takes them, of others than the caller, who warmed up too."""
    grants, seconds = found["grants"], found["seconds"]
    figures.add(bench, f"{case}_rate", grants / seconds, "1/s")
    if not grants:
        return
    p50, p99 = quantiles_ms(found["sample"])
    figures.add(bench, f"{case}_p50", p50, "ms")
    figures.add(bench, f"{case}_p99", p99, "ms")
    measured = seconds / (seconds + min(WARM_SECONDS, seconds))
    spent = {name: each * measured for name, each in cpu.items()}
    parts.record(figures, bench, f"{case}_", {"client": found["cpu"], **spent}, grants, "us/grant")

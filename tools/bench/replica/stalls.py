"""Measure how long the largest legal calls keep a replica's event loop from running Raft.

Each case runs at a tenth of its size and at full size, on three replicas (one with `--quick`).
The bench fails if a step or the growth in CPU time exceeds its target, if the term changes, or if
a case records no step.
"""

from typing import TYPE_CHECKING, Final

from tools.bench.figures import Figures
from tools.bench.registry import Bench, Context
from tools.bench.replica.crowd_cases import TIME_OUT
from tools.bench.replica.probe import CALL_SECONDS, Probe, TimedCluster
from tools.bench.replica.stall_cases import CASES, HEARTBEAT_TIMEOUT_MS
from tools.bench.support.harness import BenchCluster

if TYPE_CHECKING:
    from collections.abc import Iterator

NAME: Final = "stalls"
STEP_MS_MAX: Final = 100
GROWTH_MAX: Final = 15
NOISE_MS: Final = 10
"""Smaller CPU times are rounded up to this before they are compared."""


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

"""The README's example under contention: 32 threads in four processes share four slots.

Each case is a hold time. `--case 10ms` is also the comparison with the last release, which runs its
own server and client. Only raftalloc uses TLS. CPU per grant includes the cost of idling.
"""

import asyncio
import math
from pathlib import Path
from typing import Final, NamedTuple

from tools.bench.agents.steady import Results
from tools.bench.peers import PEERS
from tools.bench.registry import Bench, Context
from tools.bench.semaphore.systems import System, start_peer, start_raftalloc
from tools.bench.support import trees
from tools.support import releases


class Case(NamedTuple):
    hold_seconds: float
    round_seconds: float
    rounds_per_run: float


NAME: Final = "semaphore"
BASELINE: Final = releases.LATEST_RELEASE
CASES: Final = {
    "10ms": Case(0.01, round_seconds=1.5, rounds_per_run=1),
    "100ms": Case(0.1, round_seconds=1.5, rounds_per_run=1),
    "1s": Case(1, round_seconds=8, rounds_per_run=1 / 3),  # Each thread gets one turn.
}
CLUSTERS: Final = {"one replica": 1, "three replicas": 3}
SEMAPHORE_PEERS: Final = ("etcd", "redis")
_COMPARED_CASE: Final = "10ms"
_RATIOS: Final = {
    "grants": "x (target: at least 1.4)",
    "client_cpu": "x (target: at most 0.75)",
    "server_cpu": "x",
}
_PAUSE_SECONDS: Final = 0.3


async def measure(context: Context) -> None:
    cases = [case for case in CASES if case in context.cases or not context.cases]
    if not cases:
        return
    baseline = _find_baseline(context) if _COMPARED_CASE in cases else None
    for label in CLUSTERS:
        await _measure_cluster(context, label, cases, baseline)
    for name in SEMAPHORE_PEERS if context.peers else ():
        if missing := PEERS[name].missing():
            context.log(f"{name} is skipped: {missing}")
            continue
        async with start_peer(context.directory / f"{NAME}-{name}", PEERS[name]) as system:
            await _warm_up(context, system)
            for case in cases:
                await _measure_case(context, name, system, case)


def _find_baseline(context: Context) -> Path | None:
    reason = "this is a quick run" if context.quick else releases.unavailable_reason(BASELINE)
    if reason:
        context.log(f"the comparison with {BASELINE} is skipped: {reason}")
        return None
    return trees.release_tree(BASELINE, context.directory.parent)


async def _measure_cluster(
    context: Context, label: str, cases: list[str], baseline: Path | None
) -> None:
    replicas = CLUSTERS[label]
    directory = context.directory / f"{NAME}-{replicas}"
    async with start_raftalloc(directory / "current", releases.ROOT, replicas) as current:
        await _warm_up(context, current)
        for case in cases:
            if baseline and case == _COMPARED_CASE:
                async with start_raftalloc(directory / "released", baseline, replicas) as released:
                    await _warm_up(context, released)
                    await _compare(context, label, current, released)
            else:
                await _measure_case(context, label, current, case)


async def _warm_up(context: Context, system: System) -> None:
    await system.contend(CASES[_COMPARED_CASE].hold_seconds, context.seconds / 2)


async def _measure_case(context: Context, label: str, system: System, case: str) -> None:
    context.log(f"{label}: {case}")
    for _ in range(math.ceil(context.runs * CASES[case].rounds_per_run)):
        await _measure_round(context, label, system, case)


async def _compare(context: Context, label: str, current: System, released: System) -> None:
    """Record the ratios of adjacent rounds. The order A B B A cancels a drift in the machine's speed."""
    context.log(f"{label}: {_COMPARED_CASE}, in turns with {BASELINE}")
    released_label = f"{label} of {BASELINE}"
    turns = [(label, current), (released_label, released)]
    for _ in range(2 * context.runs):
        results = {}
        for name, system in turns:
            await asyncio.sleep(_PAUSE_SECONDS)  # The other cluster finishes its rollups.
            results[name] = await _measure_round(context, name, system, _COMPARED_CASE)
        turns.reverse()
        for figure, unit in _RATIOS.items():
            ratio = results[label][figure][0] / results[released_label][figure][0]
            bench = f"{NAME}, {label} / {BASELINE}"
            context.figures.add(bench, f"{_COMPARED_CASE}_{figure}", ratio, unit)


async def _measure_round(context: Context, label: str, system: System, case: str) -> Results:
    hold_seconds, seconds, _ = CASES[case]
    if context.quick:
        seconds = max(context.seconds, hold_seconds)
    results = await system.measure(hold_seconds, seconds)
    for figure, (value, unit) in results.items():
        context.figures.add(f"{NAME}, {label}", f"{case}_{figure}", value, unit)
    return results


BENCH: Final = Bench(
    NAME, "32 threads share four slots, beside the last release", measure, lambda _: None
)

"""The entry point of `scripts/bench`. It reports measurements; none of them is a timed test."""

import argparse
import asyncio
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.cli.output import Exit
from raftalloc.cli.signals import run_until_signal
from raftalloc.errors import RaftallocError
from raftalloc.runtime.memory import keep_freed_memory
from tools.bench import guard
from tools.bench.aged import aged, names
from tools.bench.agents import agents
from tools.bench.busy import busy
from tools.bench.consensus import floor
from tools.bench.core import kernel, scale
from tools.bench.counts import counts
from tools.bench.figures import Figures
from tools.bench.large import gpu_reports, large
from tools.bench.observability import analytics, audit, history, telemetry, ui
from tools.bench.peers.peer import PeerFailed
from tools.bench.profiling import machine
from tools.bench.registry import Bench, Context
from tools.bench.replayed import recording, replayed
from tools.bench.replica import (
    catchup,
    commands,
    disk,
    failover,
    first_minute,
    idle,
    idle_polls,
    memory,
    refusals,
    restart,
    stall_cases,
    stalls,
    steady,
)
from tools.bench.rpc import batch, mixed, reads, security, unary, watch
from tools.bench.scheduling import fleet, kubernetes, kubernetes_gpus, quality
from tools.bench.semaphore import semaphore
from tools.bench.support.children import ChildFailed
from tools.bench.throttling import each_agent, http_leases, limit_changes, proxy, throttle, waiters
from tools.support.reporting import say, write

if TYPE_CHECKING:
    from collections.abc import Awaitable, Sequence

_MODULES: Final = (
    floor,
    agents,
    busy,
    counts,
    replayed,
    semaphore,
    fleet,
    unary,
    batch,
    mixed,
    reads,
    watch,
    kernel,
    scale,
    failover,
    idle,
    idle_polls,
    first_minute,
    memory,
    disk,
    refusals,
    steady,
    restart,
    commands,
    catchup,
    aged,
    names,
    quality,
    audit,
    history,
    throttle,
    waiters,
    each_agent,
    limit_changes,
    proxy,
    http_leases,
    security,
    ui,
    large,
    gpu_reports,
    analytics,
    stalls,
    kubernetes,
    kubernetes_gpus,
    telemetry,
    guard,
)
BENCHES: Final[dict[str, Bench]] = {each.BENCH.name: each.BENCH for each in _MODULES}
METHODS: Final[dict[str, str]] = {each.BENCH.name: each.__doc__ or "" for each in _MODULES}
"""The help of each benchmark, which is its module's docstring."""
STANDARD: Final = (
    "fleet", "kernel", "unary", "batch", "mixed", "watch", "steady", "restart", "catchup", "scale", "reads",
    "memory", "security",
)  # fmt: skip
"""The default benchmarks. Most of them also measure `floor`."""
FAILURES: Final = (RaftallocError, ChildFailed, PeerFailed, AssertionError, OSError)
"""Errors that fail one benchmark without stopping the others."""
RUNS: Final = 3
SECONDS: Final = 3.0
QUICK_SECONDS: Final = 0.5


def main() -> int:
    """Run the benchmarks and return the exit code. Partial results are reported after a failure."""
    arguments = parse()
    keep_freed_memory()  # as raftallocd does
    arguments.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="bench-", dir=arguments.directory)).resolve()
    figures, hardware = Figures(), machine.describe(directory)
    context = Context(
        figures=figures,
        directory=directory,
        runs=1 if arguments.quick else arguments.runs,
        seconds=QUICK_SECONDS if arguments.quick else SECONDS,
        peers=arguments.peers,
        quick=arguments.quick,
        log=say,
        cases=tuple(arguments.case),
    )
    benches = [BENCHES[name] for name in arguments.benches]
    try:
        exit_code = _measure(context, benches)
    finally:
        for bench in benches:
            bench.relate(figures)
        say(", ".join(f"{name} {value}" for name, value in hardware.items()))
        for line in figures.table():
            say(line)
        write(arguments.json, {**figures.to_json(), "machine": hardware})
    if exit_code is not Exit.LOCAL:
        shutil.rmtree(directory)
    return int(exit_code)


def _measure(context: Context, benches: list[Bench]) -> Exit:
    """Run the benchmarks in order, continuing after failures. A signal stops all of them."""
    failed: list[str] = []
    for bench in benches:
        context.log(f"{bench.name}: {bench.description}")
        try:
            if not _run_bench(bench, context):
                return Exit.INTERRUPTED
        except FAILURES as error:
            context.log(f"{bench.name} failed: {type(error).__name__}: {error}")
            failed.append(bench.name)
    if not failed:
        return Exit.OK
    context.log(f"failed: {', '.join(failed)}; the data is kept in {context.directory}")
    return Exit.LOCAL


def _run_bench(bench: Bench, context: Context) -> bool:
    """Run a benchmark, and return False if a signal interrupted it."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        coroutine = bench.measure(context)
        return coroutine is None or bool(
            asyncio.run(run_until_signal(_run_to_completion(coroutine)))
        )
    except KeyboardInterrupt:
        return False


async def _run_to_completion(coroutine: Awaitable[None]) -> bool:
    """Return True, because `run_until_signal` returns None after a signal."""
    await coroutine
    return True


def parse(argv: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse `words`, or the command line."""
    parser = argparse.ArgumentParser(
        prog="bench",
        description="Run benchmarks, and report their results and the ratios between them.",
        epilog="\n".join(f"  {bench.name:<10} {bench.description}" for bench in BENCHES.values()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        add_help=False,
    )
    parser.add_argument(
        "-h", "--help", action="store_true", help="show this help, or the method of each BENCH"
    )
    parser.add_argument(
        "benches",
        nargs="*",
        type=_bench_name,
        default=STANDARD,
        metavar="BENCH",
        help=f"benchmarks from the list below; default: {' '.join(STANDARD)}",
    )
    parser.add_argument("--json", default="", metavar="FILE", help="write JSON; - is stdout")
    parser.add_argument("--peers", action="store_true", help="also measure installed peer systems")
    parser.add_argument(
        "--case",
        action="append",
        default=[],
        choices=(
            *agents.CASES,
            *busy.CASES,
            *large.CASES,
            *recording.CASES,
            *semaphore.CASES,
            *quality.CASES,
            *stall_cases.CASES,
            *analytics.CASES,
        ),
        help="run only this case of a benchmark that has cases; repeatable",
    )
    parser.add_argument("--quick", action="store_true", help="one short run of each")
    parser.add_argument("--runs", type=int, default=RUNS, help=f"runs per case (default {RUNS})")
    parser.add_argument(
        "--directory", type=Path, default=Path("local"), help="data directory (default local)"
    )
    arguments = parser.parse_args(argv)
    if arguments.help:
        if arguments.benches is STANDARD:
            parser.print_help()
        else:
            print("\n\n".join(f"{name}: {METHODS[name].strip()}" for name in arguments.benches))
        parser.exit()
    if arguments.runs < 1:
        parser.error("--runs must be at least 1")
    return arguments


def _bench_name(name: str) -> str:
    """Validate a name. argparse's `choices` would reject the default list."""
    if name not in BENCHES:
        raise argparse.ArgumentTypeError(
            f"unknown benchmark {name}; choose from {' '.join(BENCHES)}"
        )
    return name


if __name__ == "__main__":
    sys.exit(main())

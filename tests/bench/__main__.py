"""The command behind `scripts/bench`; `--help` says the rest. Nothing here is a timed test: it measures and prints."""

from __future__ import annotations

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
from raftalloc.memory import keep_freed_memory
from tests.bench import (
    analytics,
    audit,
    batch,
    catchup,
    failover,
    fleet,
    floor,
    guard,
    idle,
    kernel,
    kubernetes,
    machine,
    memory,
    mixed,
    placement,
    preemption,
    queue,
    quota,
    raft,
    reads,
    replay,
    reservations,
    restart,
    scale,
    security,
    stall_cases,
    stalls,
    steady,
    stream,
    telemetry,
    throttle,
    ui,
    unary,
    watch,
    wire,
)
from tests.bench.children import ChildFailed
from tests.bench.figures import Figures
from tests.bench.registry import Bench, Context
from tests.reporting import say, write

if TYPE_CHECKING:
    from collections.abc import Awaitable, Sequence

BENCHES: Final[dict[str, Bench]] = {
    each.BENCH.name: each.BENCH
    for each in (
        floor,
        fleet,
        unary,
        batch,
        stream,
        mixed,
        reads,
        watch,
        wire,
        kernel,
        scale,
        replay,
        raft,
        failover,
        idle,
        memory,
        steady,
        restart,
        catchup,
        placement,
        queue,
        preemption,
        quota,
        audit,
        reservations,
        throttle,
        security,
        ui,
        analytics,
        stalls,
        kubernetes,
        telemetry,
        guard,
    )
}
STANDARD: Final = (
    "fleet", "kernel", "raft", "unary", "batch", "stream", "mixed", "watch", "steady", "restart", "catchup", "scale",
    "replay", "reads", "memory", "security",
)  # fmt: skip
"""What is measured where nothing is named; `floor` comes with most of them."""
FAILURES: Final = (RaftallocError, ChildFailed, AssertionError, OSError)
"""What one bench may fail by, and the others go on: a program that is missing or ended, an answer that is wrong."""
RUNS: Final = 3
SECONDS: Final = 3.0
QUICK_SECONDS: Final = 0.5


def main() -> int:
    """Parse, measure, report; the exit code. What was measured is reported whatever happens."""
    arguments = parse()
    keep_freed_memory()  # as raftallocd does
    arguments.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="bench-", dir=arguments.directory)).resolve()
    figures, found = Figures(), machine.described(directory)
    context = Context(
        figures=figures,
        directory=directory,
        runs=1 if arguments.quick else arguments.runs,
        seconds=QUICK_SECONDS if arguments.quick else SECONDS,
        peers=arguments.peers,
        quick=arguments.quick,
        say=say,
        cases=tuple(arguments.case),
    )
    benches = [BENCHES[name] for name in arguments.benches]
    try:
        end = _measure(context, benches)
    finally:
        for bench in benches:
            bench.relate(figures)
        say(", ".join(f"{name} {value}" for name, value in found.items()))
        for line in figures.table():
            say(line)
        write(arguments.json, {**figures.plain(), "machine": found})
    if end is not Exit.LOCAL:
        shutil.rmtree(directory)
    return int(end)


def _measure(context: Context, benches: list[Bench]) -> Exit:
    """One after the other, also past those that fail; a signal ends them all."""
    failed: list[str] = []
    for bench in benches:
        context.say(f"{bench.name}: {bench.says}")
        try:
            if not _finished(bench, context):
                return Exit.INTERRUPTED
        except FAILURES as error:
            context.say(f"{bench.name} failed: {type(error).__name__}: {error}")
            failed.append(bench.name)
    if not failed:
        return Exit.OK
    context.say(f"failed: {', '.join(failed)}; the data is kept in {context.directory}")
    return Exit.LOCAL


def _finished(bench: Bench, context: Context) -> bool:
    """Whether no signal came first: one interrupts what computes, and cancels what awaits."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        course = bench.measure(context)
        return course is None or bool(asyncio.run(run_until_signal(_to_its_end(course))))
    except KeyboardInterrupt:
        return False


async def _to_its_end(course: Awaitable[None]) -> bool:
    """True, as None says that a signal came first."""
    await course
    return True


def parse(words: Sequence[str] | None = None) -> argparse.Namespace:
    """The command line, or other words."""
    parser = argparse.ArgumentParser(
        prog="bench",
        description="Measures, and prints beside it what else was measured in the same run.",
        epilog="\n".join(f"  {bench.name:<10} {bench.says}" for bench in BENCHES.values()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "benches",
        nargs="*",
        type=_known,
        default=STANDARD,
        metavar="BENCH",
        help=f"see below; without any: {' '.join(STANDARD)}",
    )
    parser.add_argument("--json", default="", metavar="FILE", help="the figures; - is stdout")
    parser.add_argument("--peers", action="store_true", help="others beside us, where they are")
    parser.add_argument(
        "--case",
        action="append",
        default=[],
        choices=(*stall_cases.CASES, *analytics.CASES),
        help="run only this case of `stalls` or `analytics`; repeatable",
    )
    parser.add_argument("--quick", action="store_true", help="one short run of each")
    parser.add_argument("--runs", type=int, default=RUNS, help=f"of each case (default {RUNS})")
    parser.add_argument(
        "--directory", type=Path, default=Path("local"), help="where data is made (default local)"
    )
    arguments = parser.parse_args(words)
    if arguments.runs < 1:
        parser.error("--runs is at least 1")
    return arguments


def _known(name: str) -> str:
    """Not by argparse's `choices`, which wants the default to be one of them."""
    if name not in BENCHES:
        raise argparse.ArgumentTypeError(f"{name} is none of {' '.join(BENCHES)}")
    return name


if __name__ == "__main__":
    sys.exit(main())

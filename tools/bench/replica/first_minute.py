"""The CPU time and memory of the first minute of `up`, beside the last release.

Each case starts three replicas with the README's command, and leaves them idle.

    cold      the working tree, with an empty numba cache
    cached    the working tree, with its compiled kernel
    release   the release, with an empty cache; a quick run omits it
"""

import json
import os
import resource
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tools.bench.profiling.machine import cpu_seconds, resident_mb
from tools.bench.registry import Bench, Context
from tools.support import releases

if TYPE_CHECKING:
    from tools.bench.figures import Figures

NAME: Final = "first-minute"
BASELINE: Final = "0.5.0"
SECONDS: Final = 60.0


def measure(context: Context) -> None:
    """Measure each case once per run."""
    trees = {"cold": releases.ROOT, "cached": releases.ROOT}
    if not context.quick and not releases.unavailable_reason(BASELINE):
        trees["release"] = releases.extract(BASELINE, context.directory / "release")
        (trees["release"] / "numba.py").unlink()  # This stub would prevent the compilation.
        subprocess.run([sys.executable, "-m", "compileall", "-q", trees["release"]], check=True)
    for run in range(context.runs):
        for case, tree in trees.items():
            context.log(case)
            directory = (context.directory / f"{case}-{run}").absolute()
            cache = {} if case == "cached" else {"NUMBA_CACHE_DIR": str(directory / "cache")}
            environment = os.environ | cache | {"PYTHONPATH": str(tree.absolute())}
            cpu, memory = _measure_up(directory, environment, 0 if context.quick else SECONDS)
            context.figures.add(NAME, f"{case}_cpu", cpu, "s")
            context.figures.add(NAME, f"{case}_memory", memory, "MB")


def _measure_up(
    directory: Path, environment: dict[str, str], seconds: float
) -> tuple[float, float]:
    """Return the CPU time of the command and its replicas, and the replicas' final memory."""

    def raftalloc(*arguments: str) -> bytes:
        command = [sys.executable, "-m", "raftalloc.cli.main", *arguments]
        return subprocess.run(
            command, cwd=directory, env=environment, check=True, capture_output=True
        ).stdout

    directory.mkdir(parents=True)
    deadline = time.perf_counter() + seconds
    before = _children_seconds()
    started = json.loads(raftalloc("up", "--detach", "--register", "--any-ports", "--json"))
    try:
        command_seconds = _children_seconds() - before
        time.sleep(max(0, deadline - time.perf_counter()))
        pids = [each["pid"] for each in started["replicas"].values()]
        return command_seconds + sum(map(cpu_seconds, pids)), sum(map(resident_mb, pids))
    finally:
        raftalloc("down")


def _children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def relate(figures: Figures) -> None:
    """The targets are about 1 for CPU time, and at most 1 for memory."""
    cpu = f"first minute: CPU without a cache / that of {BASELINE}"
    figures.relate(cpu, (NAME, "cold_cpu"), [(NAME, "release_cpu", 1)])
    memory = "first minute: memory without a cache / with one"
    figures.relate(memory, (NAME, "cold_memory"), [(NAME, "cached_memory", 1)])


BENCH: Final = Bench(NAME, "the first minute of `up`, beside the last release", measure, relate)

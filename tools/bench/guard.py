"""Detect regressions in the hot paths, on any machine and under any load.

`instructions` counts the bytecode instructions per operation in this package's functions, which is
deterministic. It omits libraries and compiled code, so `ratios` compares each path's CPU time with
a reference workload in the same run, taking the best of several tries. `bytecodes` has the figures of
the `counts` benchmark, which cover a whole replica and client. All are checked against
`baselines.json`; absolute times never are.

After a change that justifies its cost, update the baselines with `python -m tools.bench.guard`.

A test fails if the instruction counts grow by more than 20%, or those of a whole grant in a real leader or
client by more than 8%. CPU time is only reported, if it doubles against the reference workload.
"""

import asyncio
import json
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np

import raftalloc
from tools.bench import hot_paths
from tools.bench.counts import counts
from tools.bench.registry import Bench, Context

if TYPE_CHECKING:
    from collections.abc import Mapping
    from types import FrameType

    from tools.bench.figures import Figures

NAME: Final = "guard"
BASELINES: Final = Path(__file__).with_name("baselines.json")
INSTRUCTIONS_FACTOR: Final = 1.2
"""The allowed multiple of the baseline, which leaves room for small features."""
BYTECODES_FACTOR: Final = 1.08
"""These counts vary by a few percent between runs."""
RATIO_FACTOR: Final = 2.0
"""On a busy machine, a path can slow down by half while the reference workload does not."""
_PACKAGE: Final = str(Path(raftalloc.__file__).parent)
_TRIES: Final = 7
VERSION: Final = f"{sys.version_info.major}.{sys.version_info.minor}"
"""Instruction counts differ between Python versions."""

Work = Callable[[], int]
"""Runs a path and returns the number of operations."""


def instructions(work: Work) -> float:
    """Count the bytecode instructions per operation in this package."""
    count = 0

    def each(_frame: FrameType, event: str, _argument: Any) -> Any:
        nonlocal count
        if event == "opcode":
            count += 1
        return each

    def call(frame: FrameType, _event: str, _argument: Any) -> Any:
        if not frame.f_code.co_filename.startswith(_PACKAGE):
            return None
        frame.f_trace = each  # Python enables opcode events only if this is already set.
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return each

    before = sys.gettrace()
    sys.settrace(call)
    try:
        operations = work()
    finally:
        sys.settrace(before)
    return round(count / operations, 1)


def seconds(work: Work) -> float:
    """Return the CPU time per operation, as the best of several tries."""

    def once() -> float:
        began = time.process_time()
        operations = work()
        return (time.process_time() - began) / operations

    return min(once() for _ in range(_TRIES))


def reference_workload() -> int:
    """Run a reference workload like the hot paths: small objects, dictionaries and arrays."""
    counts: dict[int, tuple[int, str]] = {}
    for number in range(20_000):
        counts[number % 997] = (number, str(number))
    column = np.arange(1_000)
    for _ in range(500):
        np.flatnonzero(column % 7 == 3).sum()
    return 1


def instruction_counts() -> dict[str, float]:
    """Return the instruction count of each path."""
    return {name: instructions(work) for name, work in _warm().items()}


def bytecode_counts() -> dict[str, float]:
    """Return the bytecodes of a grant and its release in a real replica and in the client."""
    with tempfile.TemporaryDirectory() as directory:
        return asyncio.run(counts.count_all(Path(directory)))


def cpu_ratios() -> dict[str, float]:
    """Return each path's CPU time, in millionths of the reference workload's."""
    result = {name: seconds(work) for name, work in _warm().items()}
    unit = seconds(reference_workload)
    return {name: round(elapsed / unit * 1e6, 1) for name, elapsed in result.items()}


def baselines() -> dict[str, dict[str, float]]:
    """Return the recorded CPU ratios, and the instruction counts for this version of Python."""
    recorded = json.loads(BASELINES.read_text(encoding="utf-8"))
    by_version = {kind: recorded[kind][VERSION] for kind in ("instructions", "bytecodes")}
    return by_version | {"ratios": recorded["ratios"]}


def record_baselines() -> None:
    recorded = json.loads(BASELINES.read_text(encoding="utf-8"))
    recorded["instructions"][VERSION] = instruction_counts()
    recorded["bytecodes"][VERSION] = bytecode_counts()
    recorded["ratios"] = cpu_ratios()
    BASELINES.write_text(json.dumps(recorded, indent=2) + "\n", encoding="utf-8")


def exceeded(kind: str, result: Mapping[str, float], factor: float) -> list[str]:
    """Describe each figure that exceeds the allowed multiple of its baseline."""
    recorded = baselines()[kind]
    return [
        f"{name}: {value:g} against a baseline of {recorded[name]:g}"
        for name, value in result.items()
        if value > recorded[name] * factor
    ]


def _warm() -> dict[str, Work]:
    """Run each path once, so that initialization is not counted."""
    works = hot_paths.prepare()
    for work in works.values():
        work()
    return works


async def measure(context: Context) -> None:
    """Measure in a thread, because the paths run their own event loops."""
    for _ in range(context.runs):
        result = await asyncio.to_thread(cpu_ratios)
        for name, value in result.items():
            context.figures.add(NAME, f"{name}, relative CPU", value, "ppm")
        for problem in exceeded("ratios", result, RATIO_FACTOR):
            context.log(f"slower than the baseline: {problem}")
    result = await asyncio.to_thread(instruction_counts)
    for name, value in result.items():
        context.figures.add(NAME, f"{name}, instructions", value, "")
    for problem in exceeded("instructions", result, INSTRUCTIONS_FACTOR):
        context.log(f"more instructions than the baseline: {problem}")
    result = await asyncio.to_thread(bytecode_counts)
    for name, value in result.items():
        context.figures.add(NAME, f"{name}, bytecodes", value, "")
    for problem in exceeded("bytecodes", result, BYTECODES_FACTOR):
        context.log(f"more bytecodes than the baseline: {problem}")


def relate(figures: Figures) -> None:
    """Compare with the baselines."""
    recorded = baselines()
    labels = {"ratios": "relative CPU", "instructions": "instructions", "bytecodes": "bytecodes"}
    for kind, label in labels.items():
        for name, value in recorded[kind].items():
            result = figures.median(NAME, f"{name}, {label}")
            if result is not None:
                figures.ratios[f"{name}, {label} / baseline"] = round(result / value, 3)


BENCH: Final = Bench(NAME, "the hot paths against their recorded baselines", measure, relate)


if __name__ == "__main__":
    record_baselines()

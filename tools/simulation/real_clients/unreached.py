"""List the lines of `client/handles` and `client/rpc` that the first seeds never run.

Usage: python -m tools.simulation.real_clients.unreached [SEEDS]
"""

import inspect
import sys
from itertools import groupby
from pathlib import Path
from types import CodeType
from typing import TYPE_CHECKING, Any

from tools.simulation.seed import run_without_gc, simulate_real_clients
from tools.support.releases import ROOT
from tools.support.reporting import say

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from types import FrameType

CLIENT = ROOT / "raftalloc/client"
PACKAGES = ("handles", "rpc")
SEEDS = 200


def function_lines(code: CodeType) -> Iterator[int]:
    """Yield the lines in the bodies of functions. The others run on import."""
    if code.co_flags & inspect.CO_OPTIMIZED and not code.co_name.startswith("<"):
        yield from (line for _, _, line in code.co_lines() if line and line != code.co_firstlineno)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from function_lines(constant)


def run_seeds(seeds: Iterable[int], unreached: dict[str, set[int]]) -> None:
    """Remove the lines that run from `unreached`, which has them by file name."""

    def trace(frame: FrameType, _event: str, _argument: object) -> Any:
        if not (lines := unreached.get(frame.f_code.co_filename)):
            return None
        lines.discard(frame.f_lineno)
        return trace

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        for seed in seeds:
            run_without_gc(simulate_real_clients, seed)
    finally:
        sys.settrace(earlier)


def describe_ranges(lines: set[int], unreached: set[int]) -> str:
    runs = groupby(sorted(lines), unreached.__contains__)
    ranges = (list(run) for is_unreached, run in runs if is_unreached)
    return " ".join(f"{each[0]}-{each[-1]}" if each[1:] else str(each[0]) for each in ranges)


def main(seeds: int) -> None:
    paths = [path for package in PACKAGES for path in sorted((CLIENT / package).rglob("*.py"))]
    lines = {
        str(path): set(function_lines(compile(path.read_text(), path, "exec"))) for path in paths
    }
    unreached = {name: set(each) for name, each in lines.items()}
    run_seeds(range(seeds), unreached)
    for name, missed in unreached.items():
        if missed:
            ranges = describe_ranges(lines[name], missed)
            say(f"{Path(name).relative_to(CLIENT)}: {len(missed)} of {len(lines[name])}: {ranges}")
    for package in PACKAGES:
        names = [name for name in lines if Path(name).is_relative_to(CLIENT / package)]
        missed_count = sum(len(unreached[name]) for name in names)
        say(
            f"{package}: {missed_count} of {sum(len(lines[name]) for name in names)} lines never ran"
        )


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else SEEDS)

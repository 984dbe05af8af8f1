"""The CPU time of short commands, which is mostly start-up, against an interpreter that imports gRPC."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from typing import TYPE_CHECKING, Final

from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.registry import Bench, Context
from tools.bench.support import harness
from tools.bench.support.children import ChildFailed

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from tools.bench.figures import Figures

NAME: Final = "commands"
_FLOOR: Final = "import grpc"
_CASES: Final = {
    _FLOOR: ("-c", _FLOOR),
    "status": ("-m", "raftalloc.cli.main", "status"),
    "submit": ("-m", "raftalloc.cli.main", "submit", "cpu=0.001"),
}


async def measure(context: Context) -> None:
    """Run each case beside a local cluster, interleaved."""
    directory = context.directory / NAME
    async with harness.started((directory / "local").resolve(), nodes=1, kind=LocalCluster):
        for _ in range(context.runs):
            for case, arguments in _CASES.items():
                seconds = await asyncio.to_thread(_cpu_seconds, arguments, directory)
                context.figures.add(NAME, f"{case}: cpu", seconds, "s")


def _cpu_seconds(arguments: Sequence[str], directory: Path) -> float:
    with subprocess.Popen(
        [sys.executable, *arguments],
        cwd=directory,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise ChildFailed(f"python {' '.join(arguments)} failed")
    return usage.ru_utime + usage.ru_stime


def relate(figures: Figures) -> None:
    """Add each command's CPU time as a multiple of the floor."""
    for case in ("status", "submit"):
        figures.relate(f"{case} / {_FLOOR}", (NAME, f"{case}: cpu"), [(NAME, f"{_FLOOR}: cpu", 1)])


BENCH: Final = Bench(NAME, "CPU time of `raftalloc status` and `submit`", measure, relate)

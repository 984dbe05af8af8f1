"""The CPU time of short commands and scripts, which is mostly start-up."""

import asyncio
import os
import subprocess
import sys
from typing import TYPE_CHECKING, Final

from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.registry import Bench, Context
from tools.bench.support import harness
from tools.bench.support.children import ChildFailed
from tools.support import releases

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from tools.bench.figures import Figures

NAME: Final = "commands"
_FLOOR: Final = "import grpc"
_RELEASE: Final = releases.LATEST_RELEASE
_RELEASED_SCRIPT: Final = f"script in {_RELEASE}"
_RELEASED_RUN: Final = f"run in {_RELEASE}"
_SCRIPT: Final = """
from raftalloc import SyncResourceManager
with SyncResourceManager() as manager, manager.acquire(cpu=0.001, agent_id="script"):
    pass
"""
_REGISTER: Final = (
    "-m",
    "raftalloc.cli.main",
    "node",
    "register",
    "here",
    "cpu=1",
    "--attribute",
    f"hostname={os.uname().nodename}",
)
_CASES: Final = {
    _FLOOR: ("-c", _FLOOR),
    "status": ("-m", "raftalloc.cli.main", "status"),
    "submit": ("-m", "raftalloc.cli.main", "submit", "cpu=0.001"),
    "run": ("-m", "raftalloc.cli.main", "run", "cpu=0.001", "--", "true"),
    "script": ("-c", _SCRIPT),
}


async def measure(context: Context) -> None:
    """Run each case beside a local cluster, interleaved."""
    directory = context.directory / NAME
    cases = {case: (arguments, releases.ROOT) for case, arguments in _CASES.items()}
    if not releases.unavailable_reason(_RELEASE):
        cases[_RELEASED_SCRIPT] = _CASES["script"], releases.shared_source(_RELEASE)
        cases[_RELEASED_RUN] = _CASES["run"], releases.shared_source(_RELEASE)
    async with harness.started((directory / "local").resolve(), nodes=1, kind=LocalCluster):
        await asyncio.to_thread(_cpu_seconds, _REGISTER, releases.ROOT, directory)
        for run in range(1 + context.runs):
            for case, (arguments, source) in cases.items():
                seconds = await asyncio.to_thread(_cpu_seconds, arguments, source, directory)
                if run:  # The first one compiles the bytecode.
                    context.figures.add(NAME, f"{case}: cpu", seconds, "s")


def _cpu_seconds(arguments: Sequence[str], source: Path, directory: Path) -> float:
    with subprocess.Popen(
        [sys.executable, *arguments],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(source)},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise ChildFailed(f"python {' '.join(arguments)} failed")
    return usage.ru_utime + usage.ru_stime


def relate(figures: Figures) -> None:
    """Compare each command with the floor, and the script and `run` with a release."""
    for case, base in (
        ("status", _FLOOR),
        ("submit", _FLOOR),
        ("script", _RELEASED_SCRIPT),
        ("run", _RELEASED_RUN),
    ):
        figures.relate(f"{case} / {base}", (NAME, f"{case}: cpu"), [(NAME, f"{base}: cpu", 1)])


BENCH: Final = Bench(NAME, "CPU time of short commands and a script's first grant", measure, relate)

"""Compare the CPU time of source trees by running them together on one core.

The speed of a virtual machine drifts by more than the differences of interest, so runs in turn mislead.
"""

import os
import subprocess
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tools.bench.support.children import ROOT, ChildFailed


def run_side_by_side(module: str, trees: Iterable[Path], *arguments: str) -> list[str]:
    """Run a module on the `raftalloc` package of each tree, and return the outputs."""

    def run(tree: Path) -> str:
        with subprocess.Popen(
            [sys.executable, "-m", module, *arguments],
            cwd=tree,
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as child:
            if hasattr(os, "sched_setaffinity"):
                os.sched_setaffinity(child.pid, [max(os.sched_getaffinity(0))])
            output, errors = child.communicate()
        if child.returncode:
            raise ChildFailed(errors[-2_000:])
        return output

    with ThreadPoolExecutor() as pool:
        return list(pool.map(run, trees))

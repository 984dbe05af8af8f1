"""The cost of a grant on a full fleet with a deep queue, beside release 0.3.0.

`workload` defines the fleet and its tasks. `--peers` adds the release, and `--quick` runs a tenth of
the nodes and requests.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from tools.bench.busy import workload
from tools.bench.busy.state_machine import Costs
from tools.bench.figures import Figures
from tools.bench.registry import Bench, Context
from tools.bench.support.children import ROOT, ChildFailed
from tools.support import releases

NAME: Final = "busy"
BASELINE: Final = "0.3.0"
DEPTHS: Final = (0, 1_000, 10_000)
RELEASES_PER_DEPTH: Final = 4_000
SECONDS_PER_DEPTH: Final = 40
"""CPU time after which a slow run stops early."""


def measure(context: Context) -> None:
    trees = {"": ROOT}
    if context.peers:
        trees["baseline_"] = _baseline_tree(context)
    for _ in range(context.runs):
        for prefix, tree in trees.items():
            context.log(f"the state machine of {BASELINE if prefix else 'the working tree'}")
            _measure_state_machine(context, tree, prefix)


def _baseline_tree(context: Context) -> Path:
    """Return the source of the baseline. It is kept between runs, with its compiled kernel."""
    tree = context.directory.parent / f"release-{BASELINE}"
    if not tree.exists():
        releases.extract(BASELINE, tree)
        (tree / "numba.py").unlink()  # This stub would disable the fast path.
    return tree


def _measure_state_machine(context: Context, tree: Path, prefix: str) -> None:
    """Run `state_machine` on the `raftalloc` package in `tree`."""
    divisor = 10 if context.quick else 1
    full_sizes = workload.NODES, RELEASES_PER_DEPTH, SECONDS_PER_DEPTH, *DEPTHS
    sizes = [str(size // divisor) for size in full_sizes]
    child = subprocess.run(
        [sys.executable, "-m", "tools.bench.busy.state_machine", *sizes],
        cwd=tree,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    if child.returncode:
        raise ChildFailed(child.stderr[-2_000:])
    for depth, line in zip(DEPTHS, child.stdout.splitlines(), strict=True):
        costs = Costs(**json.loads(line))
        seconds = costs.request_seconds + costs.release_seconds
        for name, value, unit in (
            ("grants", costs.grants / seconds, "per CPU second"),
            ("request", 1_000 * costs.request_seconds / costs.requests, "ms"),
            ("release", 1_000 * costs.release_seconds / costs.releases, "ms"),
            ("costliest_release", 1_000 * costs.costliest_release_seconds, "ms"),
            ("utilization", 100 * costs.utilization, "%"),
        ):
            context.figures.add(NAME, f"{prefix}waiting_{depth}_{name}", value, unit)


def relate(figures: Figures) -> None:
    """Compare the state machine with an empty queue, and with the baseline."""
    for name, over, under in (
        (
            "CPU per grant, 1,000 waiting / none (target: at most 4)",
            "waiting_0_grants",
            "waiting_1000_grants",
        ),
        (
            "CPU per grant, 10,000 waiting / none (target: at most 5)",
            "waiting_0_grants",
            "waiting_10000_grants",
        ),
        (
            f"costliest release, 10,000 waiting / {BASELINE} (target: at most 0.1)",
            "waiting_10000_costliest_release",
            "baseline_waiting_10000_costliest_release",
        ),
    ):
        figures.relate(name, (NAME, over), [(NAME, under, 1.0)])


BENCH: Final = Bench(NAME, "a full fleet whose grants come from a deep queue", measure, relate)

"""The cost of a grant on a full fleet with a deep queue, beside release 0.3.0.

`workload` defines the fleet and its tasks. `--peers` adds the release, and `--quick` runs a tenth of
the nodes and requests. `--case` selects from:

    state_machine   the state machine alone
    replica         separate agents saturate a replica, and the queue stays deep
    overload        the fleet has free capacity, and the agents that saturate a replica are tripled
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from itertools import product
from pathlib import Path
from typing import Final

from tools.bench.busy import replica, workload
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
CASES: Final = ("state_machine", "replica", "overload")
REPLICA_AGENTS: Final = 2_000
REPLICA_OPEN_NODES: Final = 120
"""Enough for about 800 tasks."""
PEAK_AGENTS: Final = 1_000
REPLICA_SECONDS: Final = 24


def measure(context: Context) -> None:
    trees = {"": ROOT}
    if context.peers:
        trees["baseline_"] = _baseline_tree(context)
    cases = [case for case in CASES if case in context.cases or not context.cases]
    for run, case, (prefix, tree) in product(range(context.runs), cases, trees.items()):
        if case == "overload" and prefix:
            continue  # Its targets do not refer to the baseline.
        context.log(f"{case}: {BASELINE if prefix else 'the working tree'}")
        if case == "state_machine":
            _measure_state_machine(context, tree, prefix)
        else:
            _measure_replica(context, tree, prefix, case, run)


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


def _measure_replica(context: Context, tree: Path, prefix: str, case: str, run: int) -> None:
    divisor = 10 if context.quick else 1
    nodes = workload.NODES // divisor
    if case == "replica":
        stages = {"replica": REPLICA_AGENTS // divisor}
        open_nodes = REPLICA_OPEN_NODES // divisor
    else:
        stages = {"peak": PEAK_AGENTS // divisor, "overload": 3 * PEAK_AGENTS // divisor}
        open_nodes = nodes
    seconds = REPLICA_SECONDS / (4 if context.quick else 1)
    load = replica.Load(nodes, open_nodes, list(stages.values()))
    directory = context.directory / f"{NAME}-{prefix}{case}-{run}"
    measured = asyncio.run(replica.measure(directory, tree, load, seconds))
    for stage, results in zip(stages, measured, strict=True):
        for name, (value, unit) in results.items():
            context.figures.add(NAME, f"{prefix}{stage}_{name}", value, unit)


def relate(figures: Figures) -> None:
    """Compare with an empty queue, the baseline and the peak."""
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
        (
            f"grants per CPU second of the leader / {BASELINE} (target: at least 2)",
            "replica_grants_per_cpu",
            "baseline_replica_grants_per_cpu",
        ),
        (
            "grants with three times the agents / peak (target: about 1)",
            "overload_grants",
            "peak_grants",
        ),
    ):
        figures.relate(name, (NAME, over), [(NAME, under, 1.0)])


BENCH: Final = Bench(NAME, "a full fleet whose grants come from a deep queue", measure, relate)

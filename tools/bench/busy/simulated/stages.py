"""Run the simulated loads on the `raftalloc` package of any source tree, and name their figures."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from tools.bench.agents.steady import Results
from tools.bench.busy import workload
from tools.bench.busy.shortages import SHORTAGES
from tools.bench.busy.simulated import full_fleet, shortage_queue
from tools.bench.busy.simulated.shortage_queue import GrantCosts
from tools.bench.support.children import ROOT, ChildFailed

FULL_FLEET_DEPTHS: Final = (0, 1_000, 10_000)
SHORTAGE_QUEUES: Final = {
    "100": {"depth": 100},
    "1000": {"depth": 1_000},
    "100_with_100000_running": {"depth": 100, "running": 100_000},
}
VICTIM_QUEUES: Final = {
    f"{name}_with_victims": SHORTAGE_QUEUES[name] | {"victims": 2} for name in ("100", "1000")
}
_RELEASES_PER_DEPTH: Final = 2_000
_SECONDS_PER_DEPTH: Final = 20
"""CPU time after which a slow run stops early."""


def measure_full_fleet(tree: Path, divisor: int) -> dict[str, Results]:
    sizes = workload.NODES, _RELEASES_PER_DEPTH, _SECONDS_PER_DEPTH, *FULL_FLEET_DEPTHS
    outputs = _run(full_fleet, tree, *(str(size // divisor) for size in sizes))
    stages = {}
    for depth, output in zip(FULL_FLEET_DEPTHS, outputs, strict=True):
        costs = full_fleet.Costs(**output)
        seconds = costs.request_seconds + costs.release_seconds
        stages[f"waiting_{depth}"] = {
            "grants": (costs.grants / seconds, "per CPU second"),
            "request": (1_000 * costs.request_seconds / costs.requests, "ms"),
            "release": (1_000 * costs.release_seconds / costs.releases, "ms"),
            "costliest_release": (1_000 * costs.costliest_release_seconds, "ms"),
            "utilization": (100 * costs.utilization, "%"),
        }
    return stages


def measure_shortages(
    tree: Path, queues: dict[str, dict[str, int]], divisor: int
) -> dict[str, Results]:
    stages = {}
    releases = shortage_queue.RELEASES // divisor
    for queue, sizes in queues.items():
        options = [f"--{option}={max(size // divisor, 2)}" for option, size in sizes.items()]
        runs = _run_shortages(tree, list(SHORTAGES), *options, f"--releases={releases}")
        for name, costs in runs.items():
            stages[f"{name}_{queue}"] = {
                "cpu": (costs.ms_per_grant, "ms a grant"),
                "attempts": (costs.attempts_per_grant, "a grant"),
                "competing": (100 * costs.competing_grants / costs.grants, "% of grants"),
            }
    return stages


def digest_shortages(tree: Path, rules: int) -> dict[str, str]:
    """Return the digest of a short run's events for each shortage."""
    runs = _run_shortages(tree, list(SHORTAGES), f"--rules={rules}", "--releases=100")
    return {name: costs.digest for name, costs in runs.items()}


def _run_shortages(tree: Path, names: Sequence[str], *options: str) -> dict[str, GrantCosts]:
    outputs = _run(shortage_queue, tree, *names, *options)
    return {name: GrantCosts(**output) for name, output in zip(names, outputs, strict=True)}


def _run(module: ModuleType, tree: Path, *arguments: str) -> list[dict[str, Any]]:
    child = subprocess.run(
        [sys.executable, "-m", module.__name__, *arguments],
        cwd=tree,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    if child.returncode:
        raise ChildFailed(child.stderr[-2_000:])
    return [json.loads(line) for line in child.stdout.splitlines()]

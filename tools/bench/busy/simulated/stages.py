"""Run the simulated loads on the `raftalloc` package of any source tree, and name their figures."""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from tools.bench.agents.steady import Results
from tools.bench.busy import workload
from tools.bench.busy.shortages import SHORTAGES
from tools.bench.busy.simulated import full_fleet, shortage_queue
from tools.bench.busy.simulated.shortage_queue import GrantCosts
from tools.bench.support.side_by_side import run_side_by_side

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

Trees = Mapping[str, Path]
"""Source trees, by the prefix of their figures."""


def measure_full_fleet(trees: Trees, divisor: int) -> dict[str, Results]:
    sizes = workload.NODES, _RELEASES_PER_DEPTH, _SECONDS_PER_DEPTH, *FULL_FLEET_DEPTHS
    stages = {}
    for prefix, outputs in _run(full_fleet, trees, *(str(size // divisor) for size in sizes)):
        for depth, output in zip(FULL_FLEET_DEPTHS, outputs, strict=True):
            costs = full_fleet.Costs(**output)
            seconds = costs.request_seconds + costs.release_seconds
            stages[f"{prefix}waiting_{depth}"] = {
                "grants": (costs.grants / seconds, "per CPU second"),
                "request": (1_000 * costs.request_seconds / costs.requests, "ms"),
                "release": (1_000 * costs.release_seconds / costs.releases, "ms"),
                "costliest_release": (1_000 * costs.costliest_release_seconds, "ms"),
                "utilization": (100 * costs.utilization, "%"),
            }
    return stages


def measure_shortages(
    trees: Trees, queues: dict[str, dict[str, int]], divisor: int
) -> dict[str, Results]:
    stages = {}
    releases = shortage_queue.RELEASES // divisor
    for queue, sizes in queues.items():
        options = [f"--{option}={max(size // divisor, 2)}" for option, size in sizes.items()]
        for name, costs in _run_shortages(trees, *options, f"--releases={releases}").items():
            stages[f"{name}_{queue}"] = {
                "cpu": (costs.ms_per_grant, "ms a grant"),
                "attempts": (costs.attempts_per_grant, "a grant"),
                "competing": (100 * costs.competing_grants / costs.grants, "% of grants"),
            }
    return stages


def digest_shortages(tree: Path, rules: int) -> dict[str, str]:
    """Return the digest of a short run's events for each shortage."""
    runs = _run_shortages({"": tree}, f"--rules={rules}", "--releases=100")
    return {name: costs.digest for name, costs in runs.items()}


def _run_shortages(trees: Trees, *options: str) -> dict[str, GrantCosts]:
    return {
        prefix + name: GrantCosts(**output)
        for prefix, outputs in _run(shortage_queue, trees, *SHORTAGES, *options)
        for name, output in zip(SHORTAGES, outputs, strict=True)
    }


def _run(
    module: ModuleType, trees: Trees, *arguments: str
) -> Iterator[tuple[str, list[dict[str, Any]]]]:
    outputs = run_side_by_side(module.__name__, trees.values(), *arguments)
    for prefix, output in zip(trees, outputs, strict=True):
        yield prefix, [json.loads(line) for line in output.splitlines()]

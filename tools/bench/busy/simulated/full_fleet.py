"""The busy workload on the state machine alone.

Each release and each request is a log entry of its own. After a release, the queue is refilled to its
depth. At depth 0, one request that does not wait follows each release.

`python -m tools.bench.busy.simulated.full_fleet NODES RELEASES SECONDS DEPTH...` prints one JSON object
per depth.
"""

import gc
import json
import math
import random  # noqa: TID251 - seeded
import statistics
import sys
from dataclasses import asdict, dataclass

from raftalloc.core.fastpath.kernel import KERNEL
from tools.bench.busy import workload
from tools.bench.busy.simulated.driver import BATCH, Driver


@dataclass(slots=True)
class Costs:
    """The CPU time of `machine.apply` over a run."""

    grants: int = 0
    requests: int = 0
    request_seconds: float = 0.0
    releases: int = 0
    release_seconds: float = 0.0
    costliest_release_seconds: float = 0.0
    utilization: float = 0.0
    """The mean share of the cores that are allocated."""


class BusyFleet:
    """A fleet that starts full."""

    def __init__(self, nodes: int) -> None:
        self._driver = Driver()
        self._rng = random.Random(5)
        self._cpu_capacity = nodes * workload.NODE_CORES * 1_000
        self._tasks = 0

        self._driver.set_prices()
        self._driver.configure(*workload.setup_steps(nodes, self._driver.now_ms))
        self._fill_fleet()

    def fill_queue(self, depth: int) -> None:
        """Submit requests in batches until `depth` of them wait."""
        while (missing := depth - self._driver.waiting) > 0:
            self._driver.submit(*(self._draw_task() for _ in range(min(missing, BATCH))))

    def run(self, releases: int, depth: int, seconds_max: float = math.inf) -> Costs:
        """Release the allocations that end first, and keep `depth` requests waiting.

        Stop early once the releases have taken `seconds_max` of CPU time.
        """
        costs = Costs()
        utilizations = []
        grants_before = self._driver.grants
        while costs.releases < releases and costs.release_seconds < seconds_max:
            seconds = self._release_next()
            costs.releases += 1
            costs.release_seconds += seconds
            costs.costliest_release_seconds = max(costs.costliest_release_seconds, seconds)
            if depth == 0:
                self._submit(costs, wait_ms=0)
            while self._driver.waiting < depth:
                self._submit(costs, wait_ms=workload.WAIT_MS)
            utilizations.append(self._driver.cpu_allocated / self._cpu_capacity)
        costs.utilization = statistics.fmean(utilizations)
        costs.grants = self._driver.grants - grants_before
        return costs

    def _fill_fleet(self) -> None:
        """Grant tasks until ten were rejected."""
        while self._tasks - self._driver.grants < 10:
            self._driver.submit(*(self._draw_task(wait_ms=0) for _ in range(BATCH)))
        self._driver.stagger_ends(self._rng)

    def _release_next(self) -> float:
        """Release the task that ends first, and return the CPU seconds."""
        before = self._driver.seconds
        self._driver.release_next()
        return self._driver.seconds - before

    def _submit(self, costs: Costs, *, wait_ms: int) -> None:
        before = self._driver.seconds
        self._driver.submit(self._draw_task(wait_ms=wait_ms))
        costs.requests += 1
        costs.request_seconds += self._driver.seconds - before

    def _draw_task(self, *, wait_ms: int = workload.WAIT_MS) -> workload.Task:
        self._tasks += 1
        return workload.draw_task(self._rng, f"w{self._tasks}", wait_ms=wait_ms)


def main() -> None:
    """Measure each depth in turn on one fleet. The depths must increase."""
    nodes, releases, seconds_max, *depths = map(int, sys.argv[1:])
    KERNEL.load()
    fleet = BusyFleet(nodes)
    for depth in depths:
        fleet.fill_queue(depth)
        gc.freeze()  # Otherwise the costliest release is whichever meets a full collection.
        sys.stdout.write(json.dumps(asdict(fleet.run(releases, depth, seconds_max))) + "\n")


if __name__ == "__main__":
    main()

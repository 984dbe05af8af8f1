"""The busy workload on the state machine alone, in simulated time: no RPC, Raft or storage.

Each release and each request is a log entry of its own. After a release, the queue is refilled to its
depth. At depth 0, one request that does not wait follows each release.

`python -m tools.bench.busy.state_machine NODES RELEASES SECONDS DEPTH...` prints one JSON object per
depth. Earlier releases run this module too, so it imports only names that they have.
"""

from __future__ import annotations

import gc
import heapq
import json
import math
import random  # noqa: TID251 - seeded
import statistics
import sys
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass

from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from raftalloc.core import machine
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted
from raftalloc.core.model.records import REJECTED
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.server.convert import whatif
from tools.bench.busy import workload

_START_MS = 1_800_000_000_000
_BATCH = 50
_CONVERTER = whatif.StepConverter(default_policy=commands.BEST_FIT, principal="local")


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
    """A state machine whose fleet starts full, and the holders of its allocations."""

    def __init__(self, nodes: int) -> None:
        self.state = State.genesis()
        self._now_ms = _START_MS
        self._rng = random.Random(5)
        self._cpu_capacity = nodes * workload.NODE_CORES * 1_000
        self._cpu_allocated = 0
        self._grants = 0
        self._tasks = 0
        self._run_ms: dict[str, int] = {}  # By workflow, until the grant.
        self._ends: list[tuple[int, int, Granted]] = []  # A heap by time and allocation ID.

        self._apply([commands.SwitchRules(RULES_VERSION)])
        self._apply([whatif.WRITE_RPCS[type(workload.PRICES)].to_command(workload.PRICES)])
        for step in workload.setup_steps(nodes, self._now_ms):
            (outcome,) = self._apply([self._convert(step)])[0].outcomes
            assert outcome.status != REJECTED, outcome.rejection
        self._fill_fleet()

    def fill_queue(self, depth: int) -> None:
        """Submit requests in batches until `depth` of them wait."""
        while (missing := depth - len(self.state.queue.requests)) > 0:
            self._apply([self._draw_request() for _ in range(min(missing, _BATCH))])

    def run(self, releases: int, depth: int, seconds_max: float = math.inf) -> Costs:
        """Release the allocations that end first, and keep `depth` requests waiting.

        Stop early once the releases have taken `seconds_max` of CPU time.
        """
        costs = Costs()
        utilizations = []
        grants_before = self._grants
        while costs.releases < releases and costs.release_seconds < seconds_max:
            seconds = self._release_next()
            costs.releases += 1
            costs.release_seconds += seconds
            costs.costliest_release_seconds = max(costs.costliest_release_seconds, seconds)
            if depth == 0:
                self._submit(costs, wait_ms=0)
            while len(self.state.queue.requests) < depth:
                self._submit(costs, wait_ms=workload.WAIT_MS)
            utilizations.append(self._cpu_allocated / self._cpu_capacity)
        costs.utilization = statistics.fmean(utilizations)
        costs.grants = self._grants - grants_before
        return costs

    def _fill_fleet(self) -> None:
        """Grant tasks until ten were rejected, as if each had already run for part of its time."""
        while self._tasks - self._grants < 10:
            self._apply([self._draw_request(wait_ms=0) for _ in range(_BATCH)])
        self._ends = sorted(
            (self._rng.randint(self._now_ms, end_ms), allocation_id, granted)
            for end_ms, allocation_id, granted in self._ends
        )

    def _release_next(self) -> float:
        """Advance to the next end of a task, release it, and return the CPU seconds."""
        self._now_ms, _, granted = heapq.heappop(self._ends)
        self._cpu_allocated -= dict(granted.demand)["cpu"]
        release = commands.Release(granted.allocation_id, granted.token, granted.agent_id)
        return self._apply([release])[1]

    def _submit(self, costs: Costs, *, wait_ms: int) -> None:
        costs.requests += 1
        costs.request_seconds += self._apply([self._draw_request(wait_ms=wait_ms)])[1]

    def _draw_request(self, *, wait_ms: int = workload.WAIT_MS) -> commands.Command:
        self._tasks += 1
        task = workload.draw_task(self._rng, f"w{self._tasks}", wait_ms=wait_ms)
        self._run_ms[task.request.workflow_id] = task.run_ms
        return self._convert(WhatIfStep(allocate=task.request))

    def _convert(self, step: WhatIfStep) -> commands.Command:
        return _CONVERTER.to_envelope(step, self.state).command

    def _apply(self, batch: Iterable[commands.Command]) -> tuple[machine.ApplyResult, float]:
        """Apply one entry, and schedule the ends of its grants. Also return its CPU seconds."""
        entry = commands.Entry(self._now_ms, "bench", tuple(map(commands.CommandEnvelope, batch)))
        began = time.thread_time()
        result = machine.apply(self.state, entry, self.state.index + 1)
        seconds = time.thread_time() - began
        for record in result.events:
            if isinstance(granted := record.event, Granted):
                self._grants += 1
                self._cpu_allocated += dict(granted.demand)["cpu"]
                end_ms = self._now_ms + self._run_ms.pop(granted.workflow_id)
                heapq.heappush(self._ends, (end_ms, granted.allocation_id, granted))
        return result, seconds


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

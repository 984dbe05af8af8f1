"""Replay a trace on a fixed fleet and on elastic pools, and meter the machines of each.

Each distinct node shape becomes a pool that starts empty and may grow to the fleet's number of such
nodes. The state machine decides what to order and retire. This module stands in for the autoscaler
and the cloud: it calls `ScalePool` as soon as that would change anything, registers ordered nodes
after a fixed delay, and confirms removals at once.
"""

from collections import Counter, deque
from collections.abc import Sequence
from typing import Any, Final

from raftalloc.core import machine
from raftalloc.core.decide.pools.scaling import plan_scaling
from raftalloc.core.model.commands import Command, RegisterNode
from raftalloc.core.model.events import Ended, Event, Granted, NodeRegistered
from raftalloc.core.model.fleet.pools import (
    ORDERED,
    POOLS_MAX,
    REMOVED,
    REMOVING,
    ConfirmRemoval,
    PoolNodeChanged,
    ScalePool,
    SetPool,
)
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.scheduler.pools.sizes import compute_pool_sizes
from raftalloc.errors import InvalidRequest
from raftalloc.replay.offline.runner import ORIGIN_MS, OfflineReplay
from raftalloc.replay.traces.fleet import NodeSpec
from raftalloc.replay.traces.workload import Submission, Workload
from raftalloc.values.settings import POOL_NODES_MAX

STARTUP_MS: Final = 120_000
"""Time from a node's order to its registration."""
COOLDOWN_MS: Final = 600_000
_HOUR_MS: Final = 3_600_000


def pools_for(fleet: Sequence[NodeSpec]) -> list[SetPool]:
    """Define a pool for each node shape.

    Raises InvalidRequest if the fleet exceeds the limits of pools.
    """
    counts = Counter((len(node.devices), node.capacity, node.devices) for node in fleet)
    if len(counts) > POOLS_MAX or max(counts.values(), default=0) > POOL_NODES_MAX:
        problem = f"--elastic allows {POOLS_MAX:,} node shapes of {POOL_NODES_MAX:,} nodes each"
        raise InvalidRequest("nodes", problem, "sample the fleet with --nodes-every")
    return [
        SetPool(
            f"shape{number}",
            capacity=capacity,
            devices=devices,
            max_nodes=count,
            cooldown_ms=COOLDOWN_MS,
            startup_ms=2 * STARTUP_MS,
        )
        for number, ((_, capacity, devices), count) in enumerate(sorted(counts.items()), 1)
    ]


class MeteredReplay(OfflineReplay):
    """A replay that lasts until every task with a duration has ended, and meters its machines."""

    def __init__(self, fleet: Sequence[NodeSpec], workload: Workload, **options: Any) -> None:
        super().__init__(fleet, workload, **options)
        self._machines: dict[str, int] = {}
        """The GPUs of each machine that is being paid for."""
        self._gpus = 0
        self._peak = 0
        self._totals: Counter[str] = Counter()
        self._metered_ms = ORIGIN_MS
        self._finite: set[int] = set()

    def costs(self) -> dict[str, float]:
        """Return the totals up to the last submission, grant, end, order or removal."""
        return {
            "hours": round((self._metered_ms - ORIGIN_MS) / _HOUR_MS, 3),
            "node_hours": round(self._totals["nodes"] / _HOUR_MS, 3),
            "gpu_hours": round(self._totals["gpus"] / _HOUR_MS, 3),
            "allocated_gpu_hours": round(self._totals["allocated"] / DEVICE_UNITS / _HOUR_MS, 3),
            "peak_nodes": self._peak,
        }

    def _has_work(self) -> bool:
        return super()._has_work() or bool(self._finite or self.jobs.next_release_ms())

    def _apply(
        self,
        at_ms: int,
        commands: Sequence[Command],
        counts: Sequence[int],
        runs_ms: Sequence[int] = (),
    ) -> machine.ApplyResult:
        allocated = self.tally.usage.used[GPU]
        applied = super()._apply(at_ms, commands, counts, runs_ms)
        events = [record.event for record in applied.events]
        # Timers of requests that can never start must not lengthen the metered period.
        if counts or any(isinstance(each, Granted | Ended | PoolNodeChanged) for each in events):
            span_ms = at_ms - self._metered_ms
            self._metered_ms = at_ms
            self._totals["nodes"] += len(self._machines) * span_ms
            self._totals["gpus"] += self._gpus * span_ms
            self._totals["allocated"] += allocated * span_ms
        for event in events:
            self._observe(event)
        return applied

    def _observe(self, event: Event) -> None:
        if isinstance(event, Granted) and event.ends_ms:
            self._finite.add(event.allocation_id)
        elif isinstance(event, Ended):
            self._finite.discard(event.allocation_id)
        elif isinstance(event, NodeRegistered) and event.node_id not in self._machines:
            self._start_machine(event.node_id, len(event.devices))

    def _start_machine(self, node_id: str, gpus: int) -> None:
        self._machines[node_id] = gpus
        self._gpus += gpus
        self._peak = max(self._peak, len(self._machines))


class ElasticReplay(MeteredReplay):
    """A metered replay on `pools_for(fleet)`. It lasts until the idle nodes are removed."""

    def __init__(self, fleet: Sequence[NodeSpec], workload: Workload, **options: Any) -> None:
        super().__init__(fleet, workload, **options)
        self.pools = {pool.name: pool for pool in pools_for(fleet)}
        self.orders = 0
        self._starting: deque[tuple[int, RegisterNode]] = deque()
        self._retired: list[Command] = []

    def _fleet_commands(self) -> list[Command]:
        return list(self.pools.values())

    def _has_work(self) -> bool:
        return super()._has_work() or bool(self._starting or self.state.pools.idle)

    def _next_ms(self) -> int:
        pools = self.state.pools
        cooldowns = (pools.managed[node_id].deadline_ms for node_id in pools.idle)
        times = [super()._next_ms(), *(each for each in cooldowns if each > self.at_ms)]
        times += [self._starting[0][0]] if self._starting else []
        return min(filter(None, times), default=0)

    def _step(self, due_ms: int) -> None:
        arrivals = []
        while self._starting and self._starting[0][0] <= due_ms:
            arrivals.append(self._starting.popleft()[1])
        if arrivals:
            self._apply_all(due_ms, arrivals)
        else:
            super()._step(due_ms)
        self._scale()

    def _submit(self, at_ms: int, block: Sequence[Submission]) -> None:
        super()._submit(at_ms, block)
        self._scale()

    def _scale(self) -> None:
        """Scale until nothing is due. A removal can make room for an order."""
        while due := self._due_pools():
            self._apply_all(self.at_ms, [ScalePool(name) for name in due])
            retired = self._retired
            self._retired = []
            self._apply_all(self.at_ms, retired)

    def _due_pools(self) -> list[str]:
        state = self.state
        sizes = compute_pool_sizes(state, list(self.pools))
        pools = state.pools.elastic()
        return [pool.name for pool in pools if plan_scaling(state, pool, sizes[pool.name])]

    def _observe(self, event: Event) -> None:
        if not isinstance(event, PoolNodeChanged):
            super()._observe(event)
        elif event.stage == ORDERED:
            pool = self.pools[event.pool]
            arrival = RegisterNode(event.node_id, False, pool.capacity, pool.devices, static=True)
            self._starting.append((self.at_ms + STARTUP_MS, arrival))
            self._start_machine(event.node_id, len(pool.devices))
            self.orders += 1
        elif event.stage == REMOVING:
            self._retired.append(ConfirmRemoval(event.node_id))
        elif event.stage == REMOVED:
            self._gpus -= self._machines.pop(event.node_id)

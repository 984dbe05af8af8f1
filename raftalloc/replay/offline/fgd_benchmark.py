"""GPU packing benchmark of Weng et al., "Beware of Fragmentation", USENIX ATC'23, section 6.

The trace is shuffled by seed, then trimmed, or extended by sampling with replacement, so that GPU
demand just reaches 1.3 times capacity.

Tasks arrive one at a time as ordinary Allocate commands and never leave; those that do not fit are
dropped. The metric is the share of GPU capacity allocated at the end.

Placement ties go to the earliest registered node, so registration order is shuffled per seed, as in
the paper. Also as in the paper, `fgd` is given the trace's demand mix in advance; `least_waste`
learns it from live allocations.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftalloc.core.machine import apply, fold
from raftalloc.core.model.commands import (
    FGD,
    POLICY_NAMES,
    Allocate,
    Command,
    CommandEnvelope,
    Entry,
    RegisterNode,
    SwitchRules,
)
from raftalloc.core.model.events import EventRecord, WorkloadSet
from raftalloc.core.model.quantities import GPU
from raftalloc.core.model.scheduling.placement_spec import TypicalDemand
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.fleet import NodeSpec
from raftalloc.replay.traces.tasks import Task

PUBLISHED: Final = (
    ("Random", 87.47),
    ("DotProd", 90.85),
    ("GpuClustering", 91.88),
    ("GpuPacking", 92.00),
    ("BestFit", 93.08),
    ("FGD", 95.39),
)
"""Percentage of 6,212 GPUs allocated on the paper's `default` trace; mean of ten seeds."""
PUBLISHED_FOR: Final = (
    "the default trace of Alibaba's cluster-trace-gpu-v2023 (8,152 pods, 1,213 nodes, 6,212 GPUs)"
)
TASKS_MAX: Final = 1_000_000

_TARGET_LOAD_TENTHS: Final = 13
_COVERED_PERCENT: Final = 95
_BATCH_SIZE: Final = 100
_MASK_64: Final = (1 << 64) - 1


@dataclass(frozen=True, slots=True)
class PackingResult:
    """The result of one run. `percent` is the share of GPU capacity allocated at the end."""

    policy: int
    seed: int
    percent: float
    placed: int
    dropped: int


class _SplitMix64:
    """SplitMix64 (Steele et al., OOPSLA'14), reproducible on every platform."""

    def __init__(self, seed: int) -> None:
        self._state = seed & _MASK_64

    def below(self, limit: int) -> int:
        """Return an integer in [0, limit). Modulo bias is below 2^-40 for the limits used."""
        self._state = (self._state + 0x9E3779B97F4A7C15) & _MASK_64
        mixed = self._state
        mixed = ((mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9) & _MASK_64
        mixed = ((mixed ^ mixed >> 27) * 0x94D049BB133111EB) & _MASK_64
        return (mixed ^ mixed >> 31) % limit

    def shuffled(self, items: Iterable[int]) -> list[int]:
        """Return a Fisher-Yates shuffle of the items."""
        order = list(items)
        for last in range(len(order) - 1, 0, -1):
            other = self.below(last + 1)
            order[last], order[other] = order[other], order[last]
        return order


def run_packing(
    fleet: Sequence[NodeSpec],
    tasks: Sequence[Task],
    policy: int,
    seed: int,
    *,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> PackingResult:
    """Benchmark one policy and seed. Raise InvalidRequest if fleet or trace has no GPUs."""
    capacity = sum(dict(node.capacity).get(GPU, 0) for node in fleet)
    if sum(task.count for task in tasks) > TASKS_MAX:
        problem = f"supports at most {TASKS_MAX:,} tasks"
        raise InvalidRequest("protocol", problem, "sample the trace with --every or --limit")
    pods = [task for task in tasks if task.demand for _ in range(task.count)]
    if not capacity or not any(dict(task.demand).get(GPU) for task in pods):
        raise InvalidRequest(
            "protocol",
            "requires GPUs in both the fleet and the trace",
            "use node and trace files that set num_gpu",
        )
    rng = _SplitMix64(seed)
    order = inflate_workload(pods, capacity, rng)
    state = State.genesis()
    index = _register(state, fleet, rng)
    if policy == FGD:
        index += 1
        declared = WorkloadSet(0, find_typical_demands(pods), declared=True)
        fold(state, (EventRecord(declared, -1),), index=index, at_ms=1)
    placed = 0
    for start in range(0, len(order), _BATCH_SIZE):
        batch = [
            _build_request(pods[position], policy)
            for position in order[start : start + _BATCH_SIZE]
        ]
        index += 1
        applied = apply(state, Entry(1, "replay", tuple(map(CommandEnvelope, batch))), index)
        placed += sum(outcome.count for outcome in applied.outcomes if outcome.rejection is None)
        progress(start + len(batch), len(order))
    allocated = state.quotas.charged(state.quotas.row("root"), state.kinds.column(GPU))
    percent = 100 * allocated / capacity
    return PackingResult(policy, seed, percent, placed, len(order) - placed)


def inflate_workload(pods: Sequence[Task], capacity: int, rng: _SplitMix64) -> list[int]:
    """Return indices into `pods`: a shuffle, trimmed or extended to 1.3 x capacity."""
    gpu = [dict(pod.demand).get(GPU, 0) for pod in pods]
    shuffled = rng.shuffled(range(len(pods)))
    order: list[int] = []
    requested = 0
    while requested * 10 < capacity * _TARGET_LOAD_TENTHS:
        drawn = shuffled[len(order)] if len(order) < len(pods) else rng.below(len(pods))
        order.append(drawn)
        requested += gpu[drawn]
    return order


def find_typical_demands(pods: Iterable[Task]) -> tuple[TypicalDemand, ...]:
    """Return the most frequent demands that cover 95% of tasks, as in the published FGD."""
    counts = Counter(pod.demand for pod in pods)
    frequent = []
    covered = 0
    for demand, count in sorted(counts.items(), key=lambda item: (-item[1], item[0])):
        if covered * 100 >= _COVERED_PERCENT * counts.total():
            break
        frequent.append(TypicalDemand(demand, count))
        covered += count
    return tuple(frequent)


def summarize_runs(runs: Sequence[PackingResult]) -> dict[str, Any]:
    """Summarize one policy's runs over several seeds as a table row."""
    percents = [run.percent for run in runs]
    return {
        "policy": POLICY_NAMES[runs[0].policy],
        "seeds": len(runs),
        "percent": round(sum(percents) / len(percents), 3),
        "least": round(min(percents), 3),
        "most": round(max(percents), 3),
    }


def _register(state: State, fleet: Sequence[NodeSpec], rng: _SplitMix64) -> int:
    """Register the nodes in shuffled order and return the log index used."""
    order = rng.shuffled(range(len(fleet)))
    commands: list[Command] = [SwitchRules(RULES_VERSION)]
    commands += [_build_registration(fleet[position]) for position in order]
    apply(state, Entry(1, "replay", tuple(map(CommandEnvelope, commands))), 1)
    return 1


def _build_registration(node: NodeSpec) -> RegisterNode:
    return RegisterNode(
        node.node_id, provider=False, capacity=node.capacity, devices=node.devices, static=True
    )


def _build_request(pod: Task, policy: int) -> Allocate:
    return Allocate(
        agent_id="replay",
        agent_type="replay",
        workflow_id="",
        priority=pod.priority,
        demand=pod.demand,
        gpu_models=pod.gpu_models,
        policy=policy,
    )

"""The tasks of five types of compliance agents. They depend on the seed, and not on the schedule."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import count
from random import Random  # noqa: TID251 - seeded
from typing import Final, NamedTuple
from uuid import UUID

from raftalloc.core.model.commands import CRITICAL, HIGH, LOW, MEDIUM
from tools.bench.scheduling.backlog import DAY_MS, HOUR_MS, MINUTE_MS

Amounts = dict[str, int]


def amounts(**resources: int) -> Amounts:
    """Convert cores, GiB and counts to canonical units."""
    return {
        kind: amount * (1024 if kind in ("memory", "disk") else 1000)
        for kind, amount in resources.items()
    }


@dataclass(frozen=True, eq=False)
class Task:
    """Work for one agent. After `run_ms`, it keeps its resources until its `nested` task is done."""

    agent_type: str
    agent: int
    priority: int
    demand: Amounts
    run_ms: int
    duration_ms: int = 0
    nested: Task | None = None
    is_backlog: bool = False
    is_draw: bool = False


class _Shape(NamedTuple):
    weight: int
    agent_type: str
    demand: Amounts
    nested_demand: Amounts | None = None


_SHAPES: Final = (
    _Shape(14, "policy_analyzer", amounts(cpu=1, memory=2, api_quota=100)),
    _Shape(10, "policy_analyzer", amounts(cpu=2, memory=4), amounts(api_quota=300)),
    _Shape(14, "gap_assessment", amounts(cpu=1, memory=2, disk=20, db_connections=1)),
    _Shape(4, "risk_analyzer", amounts(cpu=2, memory=8, gpu=1, api_quota=500)),
    _Shape(8, "risk_analyzer", amounts(cpu=4, memory=8)),
    _Shape(18, "compliance_auditor", amounts(cpu=2, memory=4), amounts(db_connections=4)),
    _Shape(3, "compliance_auditor", amounts(cpu=2, memory=8, gpu=1, api_quota=300)),
    _Shape(24, "data_processor", amounts(cpu=2, memory=8, db_connections=1)),
    _Shape(5, "data_processor", amounts(cpu=8, memory=16, db_connections=8)),
)
_BACKLOG_SHAPE: Final = _Shape(1, "data_processor", amounts(cpu=4, memory=8, db_connections=1))
_PRIORITY_WEIGHTS: Final = {LOW: 20, MEDIUM: 55, HIGH: 18, CRITICAL: 7}
AGENT_TYPES: Final = tuple(dict.fromkeys(shape.agent_type for shape in _SHAPES))
WEEK_MS: Final = 7 * DAY_MS
FLEET_CORES: Final = 32
LOAD: Final = 0.6
SHARE_WITH_DURATION: Final = 0.15
_AGENTS_PER_TYPE: Final = 6
_POD_ALPHABET: Final = "bcdfghjklmnpqrstvwxz2456789"

NIGHTLY_RESERVED: Final = amounts(cpu=4, gpu=1)
NIGHTLY_DRAW: Final = Task(
    "compliance_auditor",
    agent=0,
    priority=MEDIUM,
    demand=NIGHTLY_RESERVED | amounts(memory=8, db_connections=2),
    run_ms=HOUR_MS,
    is_draw=True,
)


def arrivals(seed: int) -> Iterator[tuple[int, Task]]:
    """Yield a week's tasks with their times, in no order. They ask for `LOAD` of the cores."""
    rng = Random(seed)
    offered = 0
    while offered < LOAD * FLEET_CORES * 1000 * WEEK_MS:
        (shape,) = rng.choices(_SHAPES, [each.weight for each in _SHAPES])
        (priority,) = rng.choices(list(_PRIORITY_WEIGHTS), list(_PRIORITY_WEIGHTS.values()))
        task = _draw_task(rng, shape, priority)
        offered += task.demand["cpu"] * (task.run_ms + (task.nested.run_ms if task.nested else 0))
        yield rng.randrange(MINUTE_MS, WEEK_MS, MINUTE_MS), task


def backlog(seed: int) -> Iterator[Task]:
    """Yield LOW tasks without end, each from a new agent."""
    rng = Random(f"backlog {seed}")
    for agent in count(_AGENTS_PER_TYPE):
        yield replace(_draw_task(rng, _BACKLOG_SHAPE, LOW), agent=agent, is_backlog=True)


def _draw_task(rng: Random, shape: _Shape, priority: int) -> Task:
    run_ms = MINUTE_MS * min(1 + int(rng.lognormvariate(5.4, 0.7)), 900)
    task = Task(shape.agent_type, rng.randrange(_AGENTS_PER_TYPE), priority, shape.demand, run_ms)
    if shape.nested_demand:
        nested = replace(task, demand=shape.nested_demand, run_ms=MINUTE_MS * rng.randint(2, 15))
        task = replace(task, nested=_maybe_with_duration(rng, nested))
    return _maybe_with_duration(rng, task)


def _maybe_with_duration(rng: Random, task: Task) -> Task:
    if rng.random() >= SHARE_WITH_DURATION:
        return task
    return replace(task, duration_ms=2 * task.run_ms + (HOUR_MS if task.nested else 0))


def tidy_id(task: Task) -> str:
    return f"{task.agent_type}_{task.agent:02}"


def generated_id(task: Task) -> str:
    """Name the agent as Kubernetes or a process manager would, in another way for each type."""
    rng = Random(tidy_id(task))
    pod = "".join(rng.choices(_POD_ALPHABET, k=5))
    return {
        "policy_analyzer": f"policy-analyzer-7d9f8b6c5-{pod}",
        "gap_assessment": f"gap-assessment-{task.agent}",
        "risk_analyzer": f"risk-analyzer-{rng.getrandbits(48):012x}",
        "compliance_auditor": f"compliance_auditor-{UUID(int=rng.getrandbits(128))}",
        "data_processor": f"data-processor-{29_000_000 + task.agent}-{pod}",
    }[task.agent_type]

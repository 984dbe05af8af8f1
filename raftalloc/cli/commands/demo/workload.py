"""Generate reproducible jobs for five types of compliance agent.

    policy_analyzer   reads policies with a language model: little CPU, high API quota
    gap_assessment    compares controls with evidence: database connections and searches
    risk_analyzer     scores risks: memory, fractional GPUs, occasionally a whole A100
    auditor           samples records: disk and connections in one zone, sometimes critical
    data_processor    processes evidence in arrays and gangs: CPU, memory, network, cache

Every job has a lease and a duration, so its resources are freed even if the agent fails.
"""

from dataclasses import dataclass, field
from enum import Enum
from random import Random  # noqa: TID251 - seeded
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli.commands.demo.fleet import ZONES
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, unit_scale

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

LEASE_MS: Final = 4000
DURATION_MS: Final = 60_000
SHORT_DURATION_MS: Final = 1000
WAIT_MS: Final = 3000
HOLD_MS: Final = (50, 600)

LOW: Final = types_pb2.PRIORITY_LOW
MEDIUM: Final = types_pb2.PRIORITY_MEDIUM
HIGH: Final = types_pb2.PRIORITY_HIGH
CRITICAL: Final = types_pb2.PRIORITY_CRITICAL


class Ending(Enum):
    """The way a job's allocations end."""

    RELEASE = "released"
    RENEW = "renewed once, then released"
    ABANDON = "abandoned until its lease expires"
    RUN_OUT = "kept until its duration ends"


@dataclass(frozen=True, slots=True)
class Job:
    """A request, how long to hold its allocations and how to end them."""

    request: allocator_pb2.AllocateRequest
    hold_ms: int
    ending: Ending
    calls_model: bool = True

    @property
    def workflow_id(self) -> str:
        """The workflow id, unique to this job."""
        return self.request.workflow_id

    @property
    def count(self) -> int:
        """Number of members requested."""
        return self.request.count or 1


@dataclass(frozen=True, slots=True)
class _JobSpec:
    """The requirements of a job, with resources in canonical units."""

    resources: dict[str, int]
    priority: types_pb2.Priority.ValueType
    gpu_models: tuple[str, ...] = ()
    constraints: tuple[types_pb2.Constraint, ...] = ()
    count: int = 1
    gang: bool = False
    wait_percent: int = 50
    policy: types_pb2.Policy.ValueType = field(default=types_pb2.POLICY_BEST_FIT)


def _policy_analyzer(rng: Random) -> _JobSpec:
    resources = _units(cpu=rng.randint(1, 4), memory=rng.randint(2, 8))
    resources |= _units(api_quota=rng.choice((100, 200, 500, 1000)))
    if rng.random() < 0.25:
        resources["api_quota.regulations"] = 50 * unit_scale("api_quota")
    return _JobSpec(resources, rng.choice((MEDIUM, MEDIUM, HIGH)))


def _gap_assessment(rng: Random) -> _JobSpec:
    resources = _units(cpu=rng.randint(1, 2), memory=rng.randint(2, 4))
    resources |= _units(db_connections=rng.randint(1, 4), query_capacity=rng.randint(10, 60))
    return _JobSpec(resources, rng.choice((MEDIUM, HIGH)), wait_percent=70)


def _risk_analyzer(rng: Random) -> _JobSpec:
    resources = _units(cpu=rng.randint(2, 6), memory=rng.randint(8, 32))
    priority = rng.choice((HIGH, HIGH, CRITICAL))
    if rng.random() < 0.15:
        return _JobSpec(resources | {GPU: DEVICE_UNITS}, priority, gpu_models=("A100",))
    resources[GPU] = rng.choice((250, 500, 500, DEVICE_UNITS))
    return _JobSpec(resources, priority, gpu_models=("T4", "A100") if rng.random() < 0.5 else ())


def _auditor(rng: Random) -> _JobSpec:
    resources = _units(cpu=1, memory=2, disk=rng.randint(10, 100))
    resources |= _units(db_connections=rng.randint(1, 2))
    zone = types_pb2.Constraint(
        key="zone",
        operator=types_pb2.Constraint.OPERATOR_IN,
        values=[rng.choice(ZONES)],
    )
    newer = types_pb2.Constraint(
        key="generation", operator=types_pb2.Constraint.OPERATOR_GT, values=["4"]
    )
    constraints = (zone, newer) if rng.random() < 0.3 else (zone,)
    priority = CRITICAL if rng.random() < 0.1 else MEDIUM
    return _JobSpec(resources, priority, constraints=constraints)


def _data_processor(rng: Random) -> _JobSpec:
    resources = _units(cpu=rng.randint(1, 4), memory=rng.randint(4, 16))
    resources |= _units(network=rng.randint(100, 500), cache=rng.randint(64, 512))
    return _JobSpec(
        resources,
        LOW,
        count=rng.choice((1, 4, 8, 16)),
        gang=rng.random() < 0.25,
        policy=types_pb2.POLICY_WORST_FIT if rng.random() < 0.3 else types_pb2.POLICY_BEST_FIT,
    )


JOB_GENERATORS: Final[dict[str, Callable[[Random], _JobSpec]]] = {
    "policy_analyzer": _policy_analyzer,
    "gap_assessment": _gap_assessment,
    "risk_analyzer": _risk_analyzer,
    "auditor": _auditor,
    "data_processor": _data_processor,
}


def agent_ids(count: int) -> list[str]:
    """Return `count` ids, cycling through the types: policy_analyzer_01, gap_assessment_01, ..."""
    kinds = list(JOB_GENERATORS)
    return [f"{kinds[row % len(kinds)]}_{row // len(kinds) + 1:02d}" for row in range(count)]


def generate_jobs(agent_id: str, seed: int) -> Iterator[Job]:
    """Yield an agent's jobs forever. The cluster derives the agent type from the id."""
    kind = agent_id.rpartition("_")[0]
    rng = Random(seed)
    number = 0
    while True:
        number += 1
        yield _build_job(
            f"review/{agent_id}/{number:05d}", agent_id, JOB_GENERATORS[kind](rng), rng
        )


def _build_job(workflow_id: str, agent_id: str, spec: _JobSpec, rng: Random) -> Job:
    ending = _choose_ending(rng)
    request = allocator_pb2.AllocateRequest(
        agent_id=agent_id,
        workflow_id=workflow_id,
        priority=spec.priority,
        resources=spec.resources,
        gpu_models=spec.gpu_models,
        constraints=spec.constraints,
        count=spec.count,
        gang=spec.gang,
        duration_ms=SHORT_DURATION_MS if ending is Ending.RUN_OUT else DURATION_MS,
        lease_ttl_ms=LEASE_MS,
        wait_ms=WAIT_MS if rng.randrange(100) < spec.wait_percent else 0,
        policy=spec.policy,
    )
    return Job(request, rng.randint(*HOLD_MS), ending)


def _choose_ending(rng: Random) -> Ending:
    draw = rng.randint(1, 100)
    if draw <= 80:
        return Ending.RELEASE
    if draw <= 92:
        return Ending.RENEW
    return Ending.ABANDON if draw <= 96 else Ending.RUN_OUT


def _units(**amounts: int) -> dict[str, int]:
    return {kind: amount * unit_scale(kind) for kind, amount in amounts.items()}

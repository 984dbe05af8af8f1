"""The things that a queue can wait for while the nodes have free capacity.

The teams of one department compete for the scarce thing. As many other teams do not need it.
"""

import random  # noqa: TID251 - seeded
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from tools.bench.busy.workload import MINUTE_MS, PRIORITIES, WAIT_MS, Task, pod_name

Fields = Mapping[str, Any]
"""Fields of an API message."""

NODES: Final = 100
COMPETING: Final = "competing"
UNRELATED: Final = "unrelated"
"""These two begin the names of teams, agents and workflows."""
_UNIT: Final = 1_000
_GIB: Final = 1_024
_HOST: Final = {"cpu": 16 * _UNIT, "memory": 64 * _GIB}
_PODS_PER_TEAM: Final = 10**6
_SHARE_WITH_DURATION: Final = 0.15


@dataclass(frozen=True, slots=True)
class Shortage:
    """The supply of a scarce thing, and how a competing request differs from an unrelated one.

    Attributes:
        suppliers: The nodes and providers beside the ordinary nodes.
        pools: The specifications of pools.
        department: The quota above all competing teams.
        team: The quota of each competing team.
        amounts: For each further kind, the whole amounts from which a request chooses.
        request: The further fields of each request.
        needs_node: Whether a request also takes cores and memory.
        labels_jobs: Whether each request, competing or not, has a label of its own.
        pods: The number of agents in each competing team.
    """

    suppliers: Sequence[Fields] = ()
    pools: Sequence[Fields] = ()
    department: Fields = field(default_factory=dict)
    team: Fields = field(default_factory=dict)
    amounts: Mapping[str, Sequence[int]] = field(default_factory=dict)
    request: Fields = field(default_factory=dict)
    needs_node: bool = True
    labels_jobs: bool = False
    pods: int = _PODS_PER_TEAM

    def setup_steps(self, teams: int) -> Iterator[WhatIfStep]:
        quotas = [{"name": "department", **self.department}]
        for team in range(teams):
            quotas.append({"name": f"{UNRELATED}{team}"})
            quotas.append({"name": f"{COMPETING}{team}", "parent": "department", **self.team})
        yield WhatIfStep(apply_quotas={"nodes": quotas})
        for pool in self.pools:
            yield WhatIfStep(set_pool={"spec": pool})
        for number, node in enumerate([*_nodes(NODES), *self.suppliers]):
            yield WhatIfStep(register_node={"node_id": f"n{number}", "static": True, **node})

    def draw_unrelated(self, rng: random.Random, teams: int, number: int) -> Task:
        """Draw a task that needs only cores and memory, and does not wait."""
        agent_id = pod_name(f"{UNRELATED}{rng.randrange(teams)}", rng.randrange(_PODS_PER_TEAM))
        return self._draw(rng, agent_id, f"{UNRELATED}-{number}")

    def draw_competing(
        self, rng: random.Random, teams: int, number: int, *, wait_ms: int = WAIT_MS
    ) -> Task:
        """Draw a task that needs the scarce thing."""
        agent_id = pod_name(f"{COMPETING}{rng.randrange(teams)}", rng.randrange(self.pods))
        task = self._draw(rng, agent_id, f"{COMPETING}-{number}")
        if not self.needs_node:
            task.request.resources.clear()
        resources = {kind: rng.choice(choices) * _UNIT for kind, choices in self.amounts.items()}
        task.request.MergeFrom(
            AllocateRequest(resources=resources, wait_ms=wait_ms, **self.request)
        )
        return task

    def _draw(self, rng: random.Random, agent_id: str, workflow_id: str) -> Task:
        cores = rng.choice([1, 1, 2, 2, 4, 8])
        request = AllocateRequest(
            agent_id=agent_id,
            workflow_id=workflow_id,
            resources={"cpu": cores * _UNIT, "memory": cores * rng.choice([1, 2, 4]) * _GIB},
            priority=rng.choice(PRIORITIES),
        )
        if rng.random() < _SHARE_WITH_DURATION:
            request.duration_ms = rng.choice([2, 5, 10, 30]) * MINUTE_MS
        if self.labels_jobs:
            request.terms.labels["job"] = workflow_id
        return Task(request, run_ms=rng.randint(10_000, 80_000))


def _nodes(count: int, **fields: Any) -> list[Fields]:
    return [{"capacity": _HOST, **fields}] * count


def _provider(kind: str, amount: int) -> list[Fields]:
    return [{"provider": True, "capacity": {kind: amount * _UNIT}}]


_GPU: Final = Shortage(_nodes(10, devices=["A100"] * 4), amounts={"gpu": (1, 1, 2, 4)})
_API: Final = Shortage(_provider("api_quota.llm", 700), amounts={"api_quota.llm": (10, 20, 50)})
_BUDGET: Final = {"kind": "api_quota.llm", "amount_unit_s": 120_000 * _UNIT, "period": "PERIOD_DAY"}
SHORTAGES: Final = {
    "gpu": _GPU,
    "gpu_model": replace(
        _GPU,
        suppliers=[*_GPU.suppliers, *_nodes(10, devices=["T4"] * 4)],
        request={"gpu_models": ["A100"]},
    ),
    "licence": Shortage(
        _nodes(10, capacity=_HOST | {"licence": 4 * _UNIT}), amounts={"licence": (1, 2)}
    ),
    "zone": Shortage(
        _nodes(10, attributes={"zone": "eu"}),
        request={"constraints": [{"key": "zone", "operator": "OPERATOR_IN", "values": ["eu"]}]},
    ),
    "pool": Shortage(
        _nodes(5, attributes={"pool": "dedicated"}),
        pools=[{"name": "dedicated", "dedicated_to": ["department"]}],
        request={"terms": {"pool": "dedicated"}},
    ),
    "provider": _API,
    "labels": replace(_API, labels_jobs=True),
    "database": Shortage(
        _provider("db_connections", 70), amounts={"db_connections": (1, 2, 5)}, needs_node=False
    ),
    "named_provider": Shortage(
        [*_provider("db_connections", 70), *_provider("db_connections", 1_000)],
        amounts={"db_connections": (1, 2, 5)},
        request={"terms": {"providers": [f"n{NODES}"]}},
    ),
    "quota": Shortage(team={"limits": {"cpu": 8 * _UNIT}}),
    "parent": Shortage(department={"limits": {"cpu": 80 * _UNIT}}),
    "agent": Shortage(team={"allowance": {"agent_limits": {"cpu": 8 * _UNIT}}}, pods=1),
    # A duration commits part of the budget, and an early release returns the rest to the queue.
    "budget": replace(
        _API,
        suppliers=_provider("api_quota.llm", 10**6),
        department={"allowance": {"budgets": [_BUDGET]}},
        request={"duration_ms": 2 * MINUTE_MS},
    ),
}

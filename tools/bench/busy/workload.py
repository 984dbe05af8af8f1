"""A full fleet with a deep, mixed queue, as API requests.

Twenty tenants submit tasks of mixed sizes and priorities. Resources have prices, some tenants have a cost
budget, and five reservations are coming up. Tasks declare minutes and release after seconds, so
backfill plans for ends that never happen.

Earlier releases run this module too, so it imports only the API.
"""

import random  # noqa: TID251 - seeded
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.api.v1.analytics_pb2 import SetPricesRequest
from raftalloc.api.v1.simulation_pb2 import WhatIfStep

NODES: Final = 1_000
TENANTS: Final = 20
NODE_CORES: Final = 32
MINUTE_MS: Final = 60_000
WAIT_MS: Final = 24 * 60 * MINUTE_MS
SPEED_UP: Final = 40
"""On real replicas, tasks run this many times faster, so that 2,000 agents can offer 1,780 a second."""
PRICES: Final = SetPricesRequest(
    prices={
        "rates": [
            {"kind": "cpu", "micros_per_hour": 40_000},
            {"kind": "gpu", "micros_per_hour": 2_000_000},
        ]
    }
)
PRIORITIES: Final = ("PRIORITY_LOW", *["PRIORITY_MEDIUM"] * 3, "PRIORITY_HIGH")
_POD_LETTERS: Final = "bcdfghjklmnpqrstvwxz2456789"
_CORE: Final = 1_000
_GPU: Final = 1_000
_GIB: Final = 1_024
_MONTHLY_BUDGET: Final = {"kind": "cost", "amount_unit_s": 10**15, "period": 3}
_RESERVATIONS: Final = 5


@dataclass(frozen=True, slots=True)
class Task:
    """A request, whose holder releases it `run_ms` after its grant."""

    request: AllocateRequest
    run_ms: int


def setup_steps(nodes: int, now_ms: int, budgeted_tenants: int = 1) -> Iterator[WhatIfStep]:
    """Yield the nodes, quotas and reservations. Set `PRICES` first. Each step wraps an API request."""
    capacity = {"cpu": NODE_CORES * _CORE, "memory": 128 * _GIB}
    for number in range(nodes):
        devices = ["A100"] * 4 if number % 5 == 0 else []
        node = {"node_id": f"n{number}", "capacity": capacity, "devices": devices, "static": True}
        yield WhatIfStep(register_node=node)

    budget = {"allowance": {"budgets": [_MONTHLY_BUDGET]}}
    quotas = [{"name": f"t{number}", **budget} for number in range(budgeted_tenants)]
    quotas += [{"name": f"t{number}"} for number in range(budgeted_tenants, TENANTS)]
    yield WhatIfStep(apply_quotas={"nodes": quotas})

    for number in range(1, _RESERVATIONS + 1):
        reservation = {
            "workflow_id": "nightly",
            "resources": {"cpu": NODE_CORES * _CORE},
            "start_ms": now_ms + number * 20 * MINUTE_MS,
            "duration_ms": 60 * MINUTE_MS,
        }
        yield WhatIfStep(reserve=reservation)


def pod_name(tenant: str, number: int) -> str:
    suffix = "".join(random.Random(number).choices(_POD_LETTERS, k=5))
    return f"{tenant}-7d9f8b6c5-{suffix}"


def draw_task(rng: random.Random, workflow_id: str, *, wait_ms: int = WAIT_MS) -> Task:
    """Draw a task of 1 to 16 cores with 1 to 6 GiB each. One in twenty also takes a GPU."""
    cores = rng.choice([1, 1, 2, 2, 4, 4, 8, 16])
    resources = {"cpu": cores * _CORE, "memory": cores * rng.choice([1, 2, 4, 6]) * _GIB}
    if rng.random() < 0.05:
        resources["gpu"] = _GPU
    request = AllocateRequest(
        agent_id=f"t{rng.randrange(TENANTS)}_1",
        workflow_id=workflow_id,
        resources=resources,
        priority=rng.choice(PRIORITIES),
        duration_ms=rng.choice([2, 5, 10, 30, 60]) * MINUTE_MS,
        wait_ms=wait_ms,
    )
    return Task(request, run_ms=rng.randint(10_000, 80_000))

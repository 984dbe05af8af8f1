"""The part of the demo in which demand exceeds supply.

Two weighted teams keep a LOW backlog for the query slots of a data warehouse, and a third sends occasional
requests of higher priority. A LOW job holds a whole archive until a CRITICAL request preempts it.
"""

from itertools import count, cycle
from random import Random  # noqa: TID251 - seeded
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli.commands.demo.fleet import to_canonical
from raftalloc.cli.commands.demo.workload import (
    CRITICAL,
    HIGH,
    HOLD_MS,
    LEASE_MS,
    LOW,
    MEDIUM,
    Ending,
    Job,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.manager.managers import ResourceManager

WAREHOUSE: Final = "query_capacity.warehouse"
ARCHIVE: Final = "query_capacity.archive"
TEAM_WEIGHTS: Final = {"research": 2, "reporting": 1}
URGENT_INTERVAL_SECONDS: Final = 0.5
_WAIT_MS: Final = 20_000


async def set_up(manager: ResourceManager, slots: int) -> None:
    await manager.register_node("warehouse", {WAREHOUSE: slots}, provider=True)
    await manager.register_node("archive", {ARCHIVE: 1}, provider=True)
    for team, weight in TEAM_WEIGHTS.items():
        await manager.set_quota(team, {}, weight=weight)
    await manager.set_queue(preemption="lower_priority", grace="1s", min_run="2s")


def team_jobs(slots: int, seed: int) -> list[Iterator[Job]]:
    """Return the jobs of enough workers for either team to fill the warehouse and still queue."""
    return [
        _queries(f"{team}_{number:02d}", (LOW,), seed)
        for number in range(2 * slots)
        for team in TEAM_WEIGHTS
    ]


def urgent_jobs(seed: int) -> Iterator[Job]:
    return _queries("support_01", (MEDIUM, HIGH, CRITICAL), seed)


def preemption_jobs() -> Iterator[Job]:
    """Yield a job that never releases the archive, and then one that needs it."""
    endless = _build_request("indexer_01", 1, ARCHIVE, LOW)
    endless.lease_ttl_ms = 0
    yield Job(endless, 0, Ending.ABANDON, calls_model=False)
    incident = _build_request("incident_01", 1, ARCHIVE, CRITICAL)
    yield Job(incident, 0, Ending.RELEASE, calls_model=False)


def _queries(
    agent_id: str, priorities: tuple[types_pb2.Priority.ValueType, ...], seed: int
) -> Iterator[Job]:
    rng = Random(f"{seed}/{agent_id}")
    for number, priority in zip(count(1), cycle(priorities)):
        request = _build_request(agent_id, number, WAREHOUSE, priority)
        request.non_preemptible = True  # Queue order alone decides the waits.
        yield Job(request, rng.randint(*HOLD_MS), Ending.RELEASE, calls_model=False)


def _build_request(
    agent_id: str, number: int, kind: str, priority: types_pb2.Priority.ValueType
) -> allocator_pb2.AllocateRequest:
    return allocator_pb2.AllocateRequest(
        agent_id=agent_id,
        workflow_id=f"query/{agent_id}/{number:05d}",
        priority=priority,
        resources=to_canonical({kind: 1}),
        lease_ttl_ms=LEASE_MS,
        wait_ms=_WAIT_MS,
    )

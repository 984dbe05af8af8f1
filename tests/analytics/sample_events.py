"""Short constructors for the events of allocations."""

from raftalloc.core.model.commands import LOW
from raftalloc.core.model.events import (
    DURATION_ENDED,
    Ended,
    Granted,
)

DEMAND = (("cpu", 1000), ("gpu", 500))


def granted(allocation_id, *, request_id=1, priority=LOW, waited_ms=0, demand=DEMAND):
    return Granted(
        allocation_id=allocation_id,
        request_id=request_id,
        agent_id="a",
        agent_type="a",
        workflow_id="w",
        principal="local",
        priority=priority,
        demand=demand,
        node_id="n1",
        suppliers=("n1",) * len(demand),
        devices=(),
        token=allocation_id,
        expires_ms=0,
        ends_ms=0,
        lease_ttl_ms=0,
        reservation_id=0,
        waited_ms=waited_ms,
    )


def ended(allocation_id, reason=DURATION_ENDED):
    return Ended(allocation_id, reason, "a", "w", "n1")

"""Nodes and pending requests, in whole units."""

from dataclasses import dataclass, field
from datetime import datetime

from raftalloc.api.gpu_cards import GpuCard, list_cards
from raftalloc.api.v1 import fleet_pb2, types_pb2
from raftalloc.client.model.requests import Priority
from raftalloc.values.quantities import vector_to_whole_units
from raftalloc.values.times import to_datetime


@dataclass(frozen=True, slots=True)
class Node:
    """A node or a provider. Amounts are whole units by resource kind.

    Attributes:
        node_id: Its ID.
        provider: Whether it is a provider.
        state: "ready", "cordoned", "draining" or "lost".
        capacity: The amounts that it offers.
        used: The amounts that are allocated.
        reserved: The amounts that reservations hold.
        attributes: The attributes that constraints match.
        gpus: Its cards.
        out_of_service: The unallocated amounts on cordoned or withheld GPUs.
    """

    node_id: str
    provider: bool
    state: str
    capacity: dict[str, int | float]
    used: dict[str, int | float]
    reserved: dict[str, int | float]
    attributes: dict[str, str]
    gpus: tuple[GpuCard, ...]
    out_of_service: dict[str, int | float] = field(default_factory=dict)

    @classmethod
    def of(cls, message: fleet_pb2.Node) -> Node:
        """Convert the protobuf message."""
        return cls(
            node_id=message.node_id,
            provider=message.provider,
            state=fleet_pb2.Node.State.Name(message.state).removeprefix("STATE_").lower(),
            capacity=vector_to_whole_units(message.capacity),
            used=vector_to_whole_units(message.used),
            reserved=vector_to_whole_units(message.reserved),
            attributes=dict(message.attributes),
            gpus=list_cards(message),
            out_of_service=vector_to_whole_units(message.out_of_service),
        )


@dataclass(frozen=True, slots=True)
class PendingRequest:
    """A request in the queue.

    Attributes:
        request_id: Its ID, for `explain`, `prioritize` and `terminate`.
        position: Its place in the queue, where 1 is next.
        agent_id: The agent that submitted it.
        agent_type: The quota that it is charged to.
        workflow_id: Its workflow.
        priority: Its priority class.
        resources: The amounts of each member, in whole units by resource kind.
        count: The number of members that have not started.
        queued_at: When it was queued.
        deadline: When it is withdrawn.
    """

    request_id: int
    position: int
    agent_id: str
    agent_type: str
    workflow_id: str
    priority: Priority
    resources: dict[str, int | float]
    count: int
    queued_at: datetime | None
    deadline: datetime | None

    @classmethod
    def of(cls, message: types_pb2.Allocation) -> PendingRequest:
        """Convert the protobuf message."""
        return cls(
            request_id=message.request_id,
            position=message.position,
            agent_id=message.agent_id,
            agent_type=message.agent_type,
            workflow_id=message.workflow_id,
            priority=Priority(message.priority or Priority.MEDIUM),
            resources=vector_to_whole_units(message.resources),
            count=message.waiting_count or 1,
            queued_at=to_datetime(message.queued_ms),
            deadline=to_datetime(message.deadline_ms),
        )

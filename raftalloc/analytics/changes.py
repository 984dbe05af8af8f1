"""Translate allocation events into one stream of usage changes.

Resize and end events do not carry the previous demand, so the stream tracks it for every live allocation. A new event
that changes an allocation's demand needs handling only here.
"""

from dataclasses import dataclass

from raftalloc.core.model.events import Ended, Event, Granted, Resized
from raftalloc.core.model.quantities import Vector


@dataclass(slots=True)
class UsageChange:
    """A change in the resources held by one allocation.

    Attributes:
        allocation_id: The allocation.
        agent_type: Its agent type, or None if unknown because the grant precedes the stream.
        before: The previous demand; empty for a grant.
        after: The new demand; empty once the allocation has ended.
        suppliers: The node or provider of each resource kind in `after`.
    """

    allocation_id: int
    agent_type: str | None
    before: Vector
    after: Vector
    suppliers: tuple[str, ...]


class UsageStream:
    """Turns events, in log order, into usage changes. `live` maps allocation ids to agent type and demand."""

    def __init__(self) -> None:
        self.live: dict[int, tuple[str | None, Vector]] = {}

    def seed(self, allocation_id: int, demand: Vector, agent_type: str | None = None) -> None:
        """Record an allocation that was granted before the first event."""
        self.live[allocation_id] = (agent_type, demand)

    def apply(self, event: Event) -> UsageChange | None:
        """Return the change caused by an event, if any. The end of an unknown allocation is ignored."""
        agent_type: str | None
        before: Vector
        if type(event) is Granted:
            agent_type = event.agent_type
            before = ()
        elif type(event) is Resized:
            agent_type, before = self.live.get(event.allocation_id, (None, ()))
        elif type(event) is Ended and event.allocation_id in self.live:
            agent_type, before = self.live.pop(event.allocation_id)
            return UsageChange(event.allocation_id, agent_type, before, (), ())
        else:
            return None
        self.live[event.allocation_id] = (agent_type, event.demand)
        return UsageChange(event.allocation_id, agent_type, before, event.demand, event.suppliers)

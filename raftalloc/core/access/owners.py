"""Find the tenant of an allocation, pending request or reservation."""

from typing import NamedTuple

from raftalloc.core import work
from raftalloc.core.model.events import Event, Granted, Queued, ReservationDefined, ReservationMade
from raftalloc.core.state.root import State


class Owner(NamedTuple):
    """The agent type and principal of some work, with its node or else the pool that it names.

    For work that may have ended, `at_index` is a log entry at which it existed.
    """

    agent_type: str
    principal: str
    node_id: str = ""
    named_pool: str = ""
    at_index: int = 0

    def pool(self, state: State) -> str:
        row = state.fleet.row(self.node_id)
        return state.fleet.pool(row) if row >= 0 else self.named_pool


def find_current_owner(state: State, subject_id: int) -> Owner | None:
    """Return the owner of a live allocation, pending request, reservation or template."""
    table = state.allocations
    text = state.strings.text
    if (row := table.row(subject_id)) >= 0:
        node = table.get(row, "node")
        names = text(table.get(row, "agent_type")), text(table.get(row, "principal"))
        return Owner(*names, state.fleet.ids[node] if node >= 0 else "")
    if pending := state.queue.requests.get(subject_id):
        return event_owner(pending.queued)
    reservation = state.find_reservation(subject_id)
    return event_owner(reservation) if reservation else None


def find_owner(state: State, subject_id: int) -> Owner | None:
    """Like `find_current_owner`, but also for a member that has yet to start. O(pending)."""
    if owner := find_current_owner(state, subject_id):
        return owner
    for request_id, pending in work.counted(state.queue.requests.items(), 1):
        if request_id <= subject_id < request_id + pending.queued.count:
            return event_owner(pending.queued)
    return None


def event_owner(event: Event) -> Owner | None:
    """Return the owner of the work that an event creates, or None for other events."""
    match event:
        case Granted():
            return Owner(event.agent_type, event.principal, event.node_id)
        case Queued():
            return Owner(event.agent_type, event.principal, named_pool=event.terms.pool)
        case ReservationMade():
            return Owner(event.agent_type, event.principal, event.node_id, event.pool)
        case ReservationDefined():
            return Owner(event.agent_type, event.principal, named_pool=event.pool)
        case _:
            return None

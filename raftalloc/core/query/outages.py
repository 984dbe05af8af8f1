"""Find when nodes and providers go out of service."""

from typing import NamedTuple

from raftalloc.core import work
from raftalloc.core.state.root import State


class Outage(NamedTuple):
    """The time at which a drain or maintenance ends the work that is still on a supplier."""

    at_ms: int
    cause: str
    node_id: str


def has_outages(state: State) -> bool:
    """Return whether any supplier has a drain deadline or a maintenance window."""
    return bool(state.fleet.timed_drains) or state.reservations.has_maintenance()


def next_outage(state: State, node_id: str) -> Outage | None:
    """Return a supplier's drain deadline or next start of maintenance, whichever is earlier."""
    windows = state.reservations.maintenance_on(node_id)
    work.spend(2 + len(windows))
    outages = [
        Outage(window.event.start_ms, "maintenance", node_id)
        for window in windows
        if not window.open
    ]
    row = state.fleet.row(node_id)
    if row in state.fleet.timed_drains:
        outages.append(Outage(state.fleet.deadlines_ms[row], "drain", node_id))
    return min(outages, default=None)

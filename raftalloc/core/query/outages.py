"""Find when nodes and providers go out of service, and when their work ends."""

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


def allocation_end_ms(state: State, row: int) -> int:
    """Return the earliest end of an allocation that no renewal postpones, or 0."""
    suppliers = (supplier for _, _, supplier in state.allocations.parts(row))
    planned = (at_ms for each in suppliers for at_ms in _planned_ends(state, each))
    return min(filter(None, (_own_end_ms(state, row), *planned)), default=0)


def clearing_ms(state: State, node_id: str) -> int:
    """Return when a drain or maintenance ends the last of a supplier's work, or 0 if neither does."""
    supplier = state.fleet.row(node_id)
    if supplier < 0:
        return 0
    times = _planned_ends(state, supplier)
    windows = state.reservations.maintenance_on(node_id)
    if starts := [each.event.start_ms for each in windows if state.now_ms >= state.notice_ms(each)]:
        # The notices have been given. A window that was booked late leaves them the grace period.
        rows = work.counted(state.allocations.supplier_index.rows(supplier), 3)
        times.append(max(state.now_ms, min(starts), *(_own_end_ms(state, row) for row in rows)))
    return min(times, default=0)


def _own_end_ms(state: State, row: int) -> int:
    get = state.allocations.get
    ends = get(row, "ends_ms"), get(row, "preempt_ms"), get(row, "migrate_ms")
    return min(filter(None, ends), default=0)


def _planned_ends(state: State, supplier: int) -> list[int]:
    """Return the drain deadline, and the starts of the maintenance windows that have yet to give notice."""
    fleet = state.fleet
    windows = work.counted(state.reservations.maintenance_on(fleet.ids[supplier]), 1)
    times = [each.event.start_ms for each in windows if state.now_ms < state.notice_ms(each)]
    if supplier in fleet.timed_drains:
        times.append(fleet.deadlines_ms[supplier])
    return times

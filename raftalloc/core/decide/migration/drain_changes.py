"""Make a drain's migrations follow its deadline and its cancellation (the rule `moves_follow_drains`).

The cluster cannot know whether a holder has begun to move. So a cancelled drain only *calls off* its
migrations: the deadline passes from the original to the replacement. A holder that releases the original
by then keeps the replacement. Any other keeps the original.
"""

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.decide.migration.moves import MIGRATION_MS, build_retimed_event, is_called_off
from raftalloc.core.model.events import DRAINING, Event
from raftalloc.core.state.root import State


def follow_drain(state: State, supplier: int) -> Iterator[Event]:
    """Update the migrations that drains began on a fleet row, after its state or deadline changed."""
    allocations = state.allocations
    for allocation_id in work.counted(allocations.ids_on_supplier(supplier), 5):
        row = allocations.row(allocation_id)
        has_replacement = allocations.row(allocations.get(row, "replacement")) >= 0
        if has_replacement and allocations.get(row, "moves_for_drain"):
            yield from _follow(state, row)


def _follow(state: State, row: int) -> Iterator[Event]:
    fleet = state.fleet
    old_deadline_ms = state.allocations.get(row, "migrate_ms")
    # Its node and its providers can be drained separately.
    deadlines = [
        fleet.deadlines_ms[supplier]
        for _, _, supplier in state.allocations.parts(row)
        if fleet.states[supplier] == DRAINING
    ]
    deadline_ms = min(filter(None, deadlines), default=0)
    event = replace(build_retimed_event(state, row, deadline_ms), for_drain=True)
    if deadlines:
        if deadline_ms != old_deadline_ms or is_called_off(state, row):
            yield event
    elif not is_called_off(state, row):
        yield replace(event, undo_ms=old_deadline_ms or state.now_ms + MIGRATION_MS)

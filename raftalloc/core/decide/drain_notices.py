"""Announce the deadlines of drains and pool evictions (the rule `drain_notices`).

One grace period before a deadline, the allocations that would outlast it get a preemption notice, as do
the gangs that they would leave too small. They end as `DRAINED`, and are requeued like any victim. A nearer
deadline shortens the grace period, because the machine may be gone by then.

A notice is withdrawn if its allocation migrates after all, or the drain is cancelled or postponed.
"""

from collections.abc import Iterator

from raftalloc.core import work
from raftalloc.core.decide.pools.evictions import misplaced_ids
from raftalloc.core.model.events import Event
from raftalloc.core.model.events.preemption import FOR_NODE
from raftalloc.core.preemption.eligibility import Gangs, column, with_other_half
from raftalloc.core.preemption.notices import (
    awaits_release,
    build_preempting_event,
    build_spared_event,
)
from raftalloc.core.state.root import State


def notice_times(state: State) -> list[int]:
    """Return the future times at which notices are due."""
    times = (state.grace_start_ms(at_ms) for at_ms in state.eviction_deadlines())
    return [at_ms for at_ms in times if at_ms > state.now_ms]


def review(state: State) -> Iterator[Event]:
    """Give, move and withdraw notices, so that exactly the allocations that must end have one."""
    allocations = state.allocations
    get = allocations.get
    deadlines = _victim_deadlines(state)
    for allocation_id in work.counted(allocations.victim_ids(FOR_NODE), 2):
        row = allocations.row(allocation_id)
        # The rest of a gang is due after its members on the node have ended.
        if row not in deadlines and get(row, "preempt_ms") > state.now_ms:
            yield build_spared_event(state, allocation_id)
    for row in work.counted(sorted(deadlines, key=lambda row: get(row, "id")), 2):
        if get(row, "preempt_ms") != deadlines[row]:
            yield build_preempting_event(state, row, FOR_NODE, deadlines[row])
    # It is derived, so it may be cleared outside `evolve`.
    state.freed.needs_drain_review = False


def _victim_deadlines(state: State) -> dict[int, int]:
    """Return the earliest deadline of each allocation row that must have a notice."""
    near = sorted(_near_deadlines(state))
    if not near:
        return {}
    gangs = Gangs(state, column(state, "id") > 0)
    deadlines: dict[int, int] = {}
    for deadline_ms, ids in near:
        rows = work.counted(map(state.allocations.row, ids), 5)
        unmoved = [row for row in rows if with_other_half(state, row) == [row]]
        staying = [row for row in unmoved if _outlasts(state, row, deadline_ms)]
        stranded = gangs.with_stranded(staying)[len(staying) :]
        # Work that awaits its release may still run, and its node would be granted to others.
        revocable = [row for row in work.counted(stranded, 2) if not awaits_release(state, row)]
        for row in work.counted(staying + revocable, 2):
            if _outlasts(state, row, deadline_ms):
                deadlines.setdefault(row, deadline_ms)
    return deadlines


def _near_deadlines(state: State) -> Iterator[tuple[int, list[int]]]:
    """Yield each deadline within a grace period, with the IDs of the allocations that must leave."""
    fleet = state.fleet
    horizon_ms = state.grace_end_ms
    for row in work.counted(fleet.timed_drains, 1):
        if fleet.deadlines_ms[row] <= horizon_ms:
            yield fleet.deadlines_ms[row], state.allocations.ids_on_supplier(row)
    for eviction in work.counted(state.pools.evictions.values(), 1):
        if 0 < eviction.deadline_ms <= horizon_ms:
            yield eviction.deadline_ms, misplaced_ids(state, fleet.row(eviction.node_id))


def _outlasts(state: State, row: int, deadline_ms: int) -> bool:
    """Return whether neither its own end nor another notice ends an allocation by a deadline."""
    get = state.allocations.get
    notice_ms = 0 if get(row, "preemptor") == FOR_NODE else get(row, "preempt_ms")
    lapsed_ms = get(row, "expires_ms") if get(row, "expires_ms") <= state.now_ms else 0
    return not any(
        0 < at_ms <= deadline_ms for at_ms in (get(row, "ends_ms"), notice_ms, lapsed_ms)
    )

"""Tell whether the plans of other requests could keep a request from using a suggested change.

Planning is lazy, so most of those plans do not exist until the request tries to start.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model import records
from raftalloc.core.model.events import Promised, Queued, Unpromised
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.scheduler import feasibility
from raftalloc.core.scheduler.backfill import planning
from raftalloc.core.scheduler.backfill.protected_starts import ProtectedStarts
from raftalloc.core.state.queue.plans import build_planned_start
from raftalloc.core.state.root import State


def depends_on_plans(
    state: State,
    original: Queued,
    demand: Demand,
    changes: Sequence[records.Change],
    leaving: Column,
) -> bool:
    """Return whether plans block or move the changed request, or differ once the IDs `leaving` are gone."""
    own_id = original.request_id
    queued, members = _as_changed(state, original, changes)
    if queued is not original and own_id in state.planned_starts.by_id:
        return True  # Cancelling it frees what its plan kept from the others.
    end_ms = feasibility.end_time_ms(state, queued)

    def place(events: Sequence[Promised | Unpromised]) -> list[Placement] | None:
        promises = (each for each in events if isinstance(each, Promised))
        plans = tuple(map(build_planned_start, promises))
        capacity = FreeCapacity(state)
        capacity.planned_starts = ProtectedStarts(state, queued, plans)
        return feasibility.place_members(state, capacity, queued, demand, end_ms, members)

    events = planning.plan_all_lanes_ahead(state, queued, skipped_id=own_id)
    planned = [each.request_id for each in events if isinstance(each, Promised)]
    owners = [*state.planned_starts.by_id, *planned]
    if not owners:
        return False
    if np.isin(owners, leaving).any() or not place(events):
        return True
    # Admission plans only the lanes that the request competes in, which may give other plans.
    # If they move the request, it overtakes further requests, which are planned next.
    first = place(())
    planner = planning.Planner(state, queued, skipped_id=own_id)
    return not first or place(planner.plan_ahead_of(queued, first)) != first


def _as_changed(
    state: State, queued: Queued, changes: Sequence[records.Change]
) -> tuple[Queued, int]:
    """Return the request as it is resubmitted, if the changes alter it, and the members that it needs."""
    members = feasibility.required_members(state, queued)
    if not any(each.what in records.REQUEST_CHANGES for each in changes):
        return queued, members
    for change in changes:
        if change.what == records.FEWER:
            members -= change.amount
        elif change.what == records.SHORTER:
            queued = replace(queued, duration_ms=change.amount)
    terms = replace(queued.terms, gang_min=0)
    return replace(queued, request_id=state.next_id, count=members, terms=terms), members

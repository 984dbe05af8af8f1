"""Send the commands that dedicated pools, shared reservations or triggers concern to the slow path.

The kernel places every request outside the dedicated pools, which is right for all other tenants.
"""

from __future__ import annotations

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.root import State


def has_own_capacity(state: State, agent_type: str) -> bool:
    """Return whether an agent type may use capacity that is closed to others."""
    return bool(state.admitted_pools(agent_type)) or state.shares_reservation(agent_type)


def open_providers(state: State) -> list[int]:
    """Return the ready providers outside dedicated pools, in registration order."""
    fleet, is_open = state.fleet, state.fleet.access_mask(())
    return [row for row in fleet.providers() if fleet.is_ready[row] and is_open[row]]


def count_unwatched(state: State, run: Run) -> int:
    """Count the leading commands of workflows that no conditional reservation waits for."""
    watched = np.zeros(len(run.is_release), np.bool_)
    watched[~run.is_release] = run.batch.allocate.map_strings(
        "workflow_id", state.templates.watched.__contains__, run.grant_slice
    )
    rows = state.allocations.find_rows(run.inputs.allocation_ids)
    watched[np.flatnonzero(run.is_release)[rows >= 0]] = is_watched(state, rows[rows >= 0])
    return int(np.flatnonzero(watched).min(initial=len(watched)))


def is_watched(state: State, rows: Column) -> Mask:
    """Return a mask of the allocation rows whose workflow a conditional reservation waits for."""
    names = [state.strings.find(name) for name in state.templates.watched]
    return np.isin(state.allocations.table.columns["workflow"][rows], names)

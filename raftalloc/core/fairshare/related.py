"""Select the allocations that count for an agent's turn (the rule `related_turns`).

While an agent waits only for providers or GPUs, an allocation counts if it has some of
those. For example, neither its cores nor its Redis connections cost it a turn on PostgreSQL.
"""

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare.units import Units, has_own_share
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.model.scheduling.blockers import DEDICATED_POOL, POOL, RESOURCE, Blocker
from raftalloc.core.state.queue.agent_turns import ANY_WORK, WaitingAgent, Want
from raftalloc.core.state.root import State


def wants_of(state: State, queued: Queued, kinds: list[int]) -> list[Want]:
    """Return the providers and GPUs that a request for these kinds names, or else `ANY_WORK`."""
    terms = queued.terms
    if terms.alternatives or not state.rules.related_turns:
        return [ANY_WORK]
    models = () if terms.unplaced or terms.roles else queued.gpu_models
    constraints = queued.constraints if terms.constrains_providers else ()
    wants = [
        Want(kind, models) if kind == GPU_COLUMN else Want(kind, terms.providers, constraints)
        for kind in kinds
        if has_own_share(state, kind)
    ]
    return wants if wants and not _lacked_nodes(state, queued, kinds) else [ANY_WORK]


def _lacked_nodes(state: State, queued: Queued, kinds: list[int]) -> bool:
    """Return whether a request without GPUs was queued for room on a node.

    The recorded blocker never changes, so usage cannot reorder every waiting agent at once.
    """
    blocker = Blocker.decode(queued.blocker)
    kind = state.kinds.column(blocker.kind)
    is_capacity = blocker.type in (RESOURCE, POOL, DEDICATED_POOL) and kind in kinds
    return is_capacity and not has_own_share(state, kind) and GPU_COLUMN not in kinds


def is_related(state: State, agent: WaitingAgent, row: int) -> bool:
    """Return whether one of an agent's allocations counts."""
    return ANY_WORK in agent.wants or any(each.held_by(state, row) for each in _units(state, agent))


def select_related(state: State, agent: WaitingAgent, rows: Column) -> Mask:
    """Return `is_related` for many allocations."""
    if ANY_WORK in agent.wants:
        return np.ones(len(rows), np.bool_)
    is_selected = np.zeros(len(rows), np.bool_)
    for units in _units(state, agent):
        is_selected |= units.held_by_each(state, rows) > 0
    return is_selected


def _units(state: State, agent: WaitingAgent) -> Iterator[Units]:
    for want in work.counted(agent.wants, 10):
        yield Units(want.kind, _places(state, want) if want.is_selective else None)


def _places(state: State, want: Want) -> Mask:
    fleet = state.fleet
    if want.kind == GPU_COLUMN:
        return fleet.installed_mask(want.names)
    places = fleet.constraint_mask(want.constraints)
    is_named = np.zeros(len(places), np.bool_)
    is_named[[row for row in map(fleet.row, want.names) if row >= 0]] = True
    # Names bind only the kinds that those providers offer.
    return places & is_named if fleet.matrix.capacity[is_named, want.kind].any() else places

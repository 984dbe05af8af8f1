"""Resources are not kept from a request that could take them back by preemption or reclaim."""

from __future__ import annotations

from raftalloc.core.model.commands import LOWER_PRIORITY, NO_RECLAIM
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import Vector
from raftalloc.core.state.planned_starts import PlannedStart
from raftalloc.core.state.root import State


def may_pass(state: State, queued: Queued, plan: PlannedStart) -> bool:
    """Return whether a request could evict the owner of a plan once that has started."""
    settings, owner = state.queue.settings, state.queue.requests[plan.event.request_id].queued
    if owner.protected:
        return False
    if settings.preemption == LOWER_PRIORITY and queued.priority > owner.priority:
        return True
    if settings.reclaim == NO_RECLAIM or not state.quotas.lending.active:
        return False
    quotas = state.quotas
    path = list(quotas.chain(quotas.charged_row(queued.agent_type)))
    owner_path = list(quotas.chain(quotas.charged_row(owner.agent_type)))
    members = (queued.terms.gang_min or queued.count) if queued.gang else 1
    return any(
        _is_guaranteed(state, row, queued.demand, members) for row in path if row not in owner_path
    ) and not any(
        _is_guaranteed(state, row, plan.event.demand, plan.event.members)
        for row in owner_path
        if row not in path
    )


def _is_guaranteed(state: State, row: int, demand: Vector, members: int) -> bool:
    """Return whether a quota has a nominal amount of some requested kind, and enough of each."""
    lending = state.quotas.lending
    within = [
        lending.load.item(row, column) + amount * members <= lending.quota.item(row, column)
        for column, amount in state.kinds.columns(demand).items()
        if lending.quota.item(row, column)
    ]
    return bool(within) and all(within)

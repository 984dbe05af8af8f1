"""Apply pool events."""

from collections.abc import Iterable
from dataclasses import replace
from typing import assert_never

from raftalloc.core import work
from raftalloc.core.evolve import invalidation, kubernetes_kinds, pool_history, reservations
from raftalloc.core.model.fleet.pools import (
    NodeMoved,
    PoolDeleted,
    PoolEvent,
    PoolEviction,
    PoolNodeChanged,
    PoolSet,
)
from raftalloc.core.state import deadlines
from raftalloc.core.state.deadlines import TimerType
from raftalloc.core.state.root import State


def apply_pool_event(state: State, event: PoolEvent) -> None:
    pools = state.pools
    match event:
        case PoolSet():
            if state.rules.adaptive_scaling:
                pool_history.before_pool_set(state, event)
            pools.set(event)
            kubernetes_kinds.on_offered(state, event.capacity)
            state.fleet.set_dedicated(event.name, is_dedicated=bool(event.dedicated_to))
            invalidation.on_pools_changed(state)
            reservations.check_at_risk(state)
            _review_evictions(
                state, (state.fleet.ids[row] for row in state.fleet.members(event.name))
            )
        case PoolDeleted():
            pools.remove(event.name)
            state.fleet.set_dedicated(event.name, is_dedicated=False)
            invalidation.on_pools_changed(state)
        case NodeMoved():
            pools.assigned[event.node_id] = event.pool
        case PoolEviction():
            state.next_id = max(state.next_id, event.eviction_id + 1)
            if event.retry_ms:
                _schedule(state, event)
            else:
                pools.end_eviction(event.node_id)
        case PoolNodeChanged():
            state.next_id = max(state.next_id, event.order_id + 1)
            before = pools.managed.get(event.node_id)
            pools.set_stage(event)
            state.fleet.set_stage(event)
            if state.rules.adaptive_scaling:
                pool_history.on_stage_changed(state, before, event)
        case _:
            assert_never(event)


def on_tenants_changed(state: State) -> None:
    """Review all placements after a quota joined or left a subtree that pools may name."""
    if state.pools.by_tenant:
        invalidation.on_pools_changed(state)
        reservations.check_all(state)
        _review_evictions(state, list(state.pools.evictions))


def on_provider_changed(state: State) -> None:
    """Retry all requests: a provider that enters or leaves a pool changes the choice of others."""
    if state.pools.by_name:
        invalidation.on_pools_changed(state)
        reservations.check_at_risk(state)


def _schedule(state: State, eviction: PoolEviction) -> None:
    state.pools.set_eviction(eviction)
    state.deadlines.push(eviction.retry_ms, TimerType.POOL_EVICTION, eviction.node_id)


def _review_evictions(state: State, node_ids: Iterable[str]) -> None:
    """Retry these nodes' evictions at once, since their victims may now be allowed to stay."""
    for node_id in work.counted(node_ids, 1):
        eviction = state.pools.evictions.get(node_id)
        if eviction is not None and eviction.retry_ms != deadlines.IMMEDIATELY:
            _schedule(state, replace(eviction, retry_ms=deadlines.IMMEDIATELY))

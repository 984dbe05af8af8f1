"""Update what elastic pools have learned, as their definitions and nodes change."""

from dataclasses import replace

from raftalloc.core.evolve import invalidation
from raftalloc.core.model.fleet.pools import (
    ACTIVE,
    FAILED,
    IDLE,
    MISMATCHED,
    ORDERED,
    REMOVING,
    TIMED_OUT,
    PoolNodeChanged,
    PoolSet,
)
from raftalloc.core.state.pools.history import Backoff, Machines
from raftalloc.core.state.root import State


def before_pool_set(state: State, new: PoolSet) -> None:
    """Retry at once after any change, and forget the machines of a replaced template."""
    old = state.pools.by_name.get(new.name, new)
    state.pools.backoffs.pop(new.name, None)
    if (old.capacity, old.devices, old.attributes) != (new.capacity, new.devices, new.attributes):
        state.pools.machines[new.name] = Machines(new.name, state.next_id)


def on_stage_changed(state: State, before: PoolNodeChanged | None, node: PoolNodeChanged) -> None:
    pools = state.pools
    was_failing = node.pool in state.pools.backoffs
    was_ordered = before is not None and before.stage == ORDERED
    if before is not None:
        _learn(state, before, node)
    orders = pools.count(node.pool, ORDERED)
    was_awaited = orders + was_ordered - (node.stage == ORDERED) > 0 and not was_failing
    is_awaited = orders > 0 and node.pool not in pools.backoffs
    if is_awaited != was_awaited and state.queue.buckets.topology_request_count:
        invalidation.on_pools_changed(state)  # See `awaits_new_domain`.


def _learn(state: State, before: PoolNodeChanged, node: PoolNodeChanged) -> None:
    pools = state.pools
    pool = pools.by_name[node.pool]
    machines = pools.machines.get(node.pool, Machines(node.pool))
    if node.order_id < machines.first_order_id:
        return
    if before.stage == ORDERED and node.stage == ACTIVE:
        registered = state.fleet.find(node.node_id)
        expected = pools.as_registered(pool)
        assert registered is not None, "an active node is not registered"
        boot_ms = min(state.now_ms - before.deadline_ms, 0) + pool.startup_ms
        pools.machines[pool.name] = machines.add(pool, registered, boot_ms)
        if pools.as_registered(pool) != expected:
            invalidation.on_pools_changed(state)
        _note_arrival(state, pool, node)
    elif node.stage == REMOVING and node.reason in (FAILED, TIMED_OUT, MISMATCHED):
        _note_failure(state, pool, node)


def _note_failure(state: State, pool: PoolSet, node: PoolNodeChanged) -> None:
    pools = state.pools
    old = state.pools.backoffs.get(pool.name)
    if old is None or not old.is_recent(pool, state.now_ms):
        old = Backoff(pool.name, 0, "", 0, 0, 0, pools.count(pool.name, ACTIVE, IDLE))
    if node.order_id >= old.next_order_id:
        old = replace(old, failures=old.failures + 1, next_order_id=state.next_id)
    pools.backoffs[pool.name] = replace(
        old, reason=node.reason, failed_ms=state.now_ms, stock=pools.machine_count(pool.name)
    )


def _note_arrival(state: State, pool: PoolSet, node: PoolNodeChanged) -> None:
    """End a backoff once a whole attempt has succeeded, and shorten it while the pool gains nodes."""
    pools = state.pools
    backoff = state.pools.backoffs.get(pool.name)
    if backoff is None or backoff.reason == MISMATCHED:  # Mismatched machines did register.
        return
    registered = pools.count(pool.name, ACTIVE, IDLE)
    is_complete = node.order_id >= backoff.next_order_id and not pools.count(pool.name, ORDERED)
    if is_complete and registered > backoff.stock:
        del pools.backoffs[pool.name]
    elif registered > backoff.peak:
        pools.backoffs[pool.name] = replace(backoff, failures=1, peak=registered)

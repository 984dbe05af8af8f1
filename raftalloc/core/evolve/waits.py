"""Apply the events of waits, and retry their owners when capacity appears."""

from collections.abc import Iterable
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.evolve import invalidation
from raftalloc.core.model.scheduling.waits import CapacityAwaited, CapacityWaitEnded
from raftalloc.core.placement.timeline import project_row
from raftalloc.core.state.deadlines import TimerType
from raftalloc.core.state.root import State

WatchedWait = tuple[CapacityAwaited, int]
"""A wait and a fleet row."""


def apply_wait_event(state: State, event: CapacityAwaited | CapacityWaitEnded) -> None:
    if old := state.waits.by_id.get(event.owner_id):
        state.waits.remove(event.owner_id)
        invalidation.on_hold_changed(state, old.suppliers)
    if isinstance(event, CapacityAwaited):
        state.waits.add(event)
        state.next_id = max(state.next_id, event.claim_id + 1)
        invalidation.on_hold_changed(state, event.suppliers)


def before_release(state: State, rows: Iterable[int]) -> list[WatchedWait]:
    """Return the waits that a release could help on each row. See also `at_risk.watched_rows`."""
    return [
        (wait, row)
        for row in rows
        for wait in work.counted(state.waits.by_id.values(), 10)
        if state.fleet.ids[row] in wait.suppliers or not _has_room(state, wait, row)
    ]


def after_release(state: State, watched: list[WatchedWait]) -> None:
    for wait, row in work.counted(watched, 10):
        if _has_room(state, wait, row):
            _retry(state, wait)


def _has_room(state: State, wait: CapacityAwaited, row: int) -> bool:
    fleet = state.fleet
    free = state.fleet.matrix.free[row]
    if wait.start_ms > state.now_ms and fleet.ids[row] in wait.suppliers:
        free, _ = project_row(state, row, wait.start_ms)
    on_node, on_providers = state.split_demand(wait.demand)
    if not fleet.is_node[row]:
        return any(free[column] >= amount for column, amount in on_providers.items())
    return bool(
        on_node
        and all(free[column] >= amount for column, amount in on_node.items())
        and fleet.is_ready[row]
        and fleet.constraint_mask(wait.constraints)[row]
    )


def on_supplier_changed(state: State, row: int) -> None:
    """Retry all waits if a row may offer more, and otherwise those that counted on it."""
    if state.fleet.is_ready[row]:
        retry_all(state)
    for wait in state.waits.on_supplier(state.fleet.ids[row]):
        _retry(state, wait)


def retry_all(state: State) -> None:
    for wait in work.counted(state.waits.by_id.values(), 3):
        _retry(state, wait)


def _retry(state: State, wait: CapacityAwaited) -> None:
    """Make the owner's timer due, after the ends that are due as well."""
    now_ms = max(state.now_ms, 1)
    row = state.fleet.row(wait.node_id)
    push = state.deadlines.push
    if (drain := state.fleet.drains.get(row)) and drain.retry_ms > now_ms:
        state.fleet.drains[row] = replace(drain, retry_ms=now_ms)
        push(now_ms, TimerType.DRAIN_RETRY, wait.node_id)
    if (eviction := state.pools.evictions.get(wait.node_id)) and eviction.retry_ms > now_ms:
        state.pools.set_eviction(replace(eviction, retry_ms=now_ms))
        push(now_ms, TimerType.POOL_EVICTION, wait.node_id)
    owner = state.templates.by_id.get(wait.owner_id) or state.reservations.by_id.get(wait.owner_id)
    if owner and owner.check_ms > now_ms:
        owner.check_ms = now_ms
        push(now_ms, TimerType.RESERVATION_CHECK, wait.owner_id)

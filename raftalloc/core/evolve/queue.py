"""Apply events for planned starts, preemption, migration and historical usage."""

from __future__ import annotations

from typing import assert_never

from raftalloc.core.fairshare.drf import stand_together
from raftalloc.core.fairshare.hierarchy import is_flat
from raftalloc.core.model.events import (
    HOUR_MS,
    Migrating,
    PastReset,
    Preempting,
    Promised,
    PromiseDropped,
    QueueSet,
    Sought,
    Spared,
    Stayed,
    Unpromised,
)
from raftalloc.core.state.root import State
from raftalloc.core.state.usage_history import LOOK_MS


def order_changed(state: State, only: str = "") -> None:
    """Retry requests blocked by planned starts, since they may now rank ahead of the owners.

    With `agent_type`, consider only plans whose owner's share rises with that type's share.
    """
    if only and state.queue.lines.agent_types() == 1 and is_flat(state):
        return  # All pending requests share one type, so their order is unchanged.
    for ident in state.promises.by_id:
        holder = state.queue.requests[ident].queued.agent_type
        if not only or stand_together(state, holder, only):
            state.free_promise(ident)


def ahead(
    state: State, event: Promised | PromiseDropped | Unpromised | Sought | Preempting | Spared
) -> None:
    """Apply a backfill or preemption event."""
    match event:
        case Promised():
            state.promises.make(event)
        case PromiseDropped():
            promise_dropped(state, event.request_id)
        case Unpromised():
            state.queue.requests[event.request_id].look_ms = event.next_ms
        case Sought():
            state.queue.requests[event.request_id].seek_ms = event.next_ms
            state.watch_first(event.request_id)
        case Preempting():
            row = state.leases.row(event.allocation_id)
            if event.preemptor > 0:
                _count_preemption(state, row)
            _victim(state, row, event.preemptor, event.deadline_ms)
        case Spared():
            _victim(state, state.leases.row(event.allocation_id), 0, 0)
            state.budgets.look_again()
        case _:
            assert_never(event)


def moving(state: State, event: Migrating | Stayed) -> None:
    """Start or cancel a migration."""
    row = state.leases.row(event.allocation_id)
    if isinstance(event, Migrating):
        state.leases.set_migration(row, event.replacement, event.deadline_ms)
    else:
        state.leases.set_migration(row, 0, 0)
    state.leases.watch(row)


def promise_dropped(state: State, request_id: int) -> None:
    """Remove a request's planned start, if any, and mark its resources as freed."""
    state.free_promise(request_id)
    dropped = state.promises.drop(request_id)
    for node_id in dropped.takes if dropped else ():
        state.profiles.pop(state.fleet.row(node_id), None)


def _victim(state: State, row: int, preemptor: int, deadline_ms: int) -> None:
    leases = state.leases
    leases.set_victim(row, preemptor, deadline_ms)
    state.hopeless.clear()
    for _, _, supplier in leases.parts(row):
        state.forget_profile(supplier)
    leases.watch(row)


def _count_preemption(state: State, row: int) -> None:
    """Count a victim against its agent type for the current hour, dropping earlier hours."""
    agent_type = state.names.text(state.leases.get(row, "agent_type"))
    hour = state.now_ms // HOUR_MS
    before = {name: pair for name, pair in state.preemptions.items() if pair[0] == hour}
    count = before.get(agent_type, (hour, 0))[1]
    state.preemptions = {**before, agent_type: (hour, count + 1)}


def leave_queue(state: State, request_id: int) -> None:
    """Remove a pending request and schedule the timers of its bucket's new head."""
    promise_dropped(state, request_id)
    state.hopeless.pop(request_id, None)
    now_first = state.queue.remove(request_id)
    if now_first:
        state.watch_first(now_first)


def time_passed(state: State) -> None:
    """Advance the usage history, invalidating shares when a new sample interval starts."""
    past = state.quotas.past
    before, past.now_ms = past.now_ms, state.now_ms
    if before // LOOK_MS != state.now_ms // LOOK_MS:
        _seen_anew(state)


def remember(state: State, event: QueueSet) -> None:
    """Apply the half-life or reset period for historical usage."""
    past = state.quotas.past
    if (event.half_life_ms, event.reset) != (past.half_life_ms, past.reset):
        past.now_ms = state.now_ms
        state.quotas.remember(event.half_life_ms, event.reset)
    _seen_anew(state)


def past_reset(state: State, event: PastReset) -> None:
    """Start a new period of historical usage."""
    state.quotas.remember(0, event.reset)
    _seen_anew(state)


def _seen_anew(state: State) -> None:
    state.shares.clear()
    order_changed(state)

"""What events change about promises, victims and migrations: the part of `evolve` about who makes way for whom.

What time and settings change about past use, and with it about the order of the queue: a part of `evolve`.
"""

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
    """Who was behind a promise may now stand before its holder.

    only: just behind holders whose shares rise with that of this agent type.
    """
    if only and state.queue.lines.agent_types() == 1 and is_flat(state):
        return  # all that wait fall back together
    for ident in state.promises.by_id:
        holder = state.queue.requests[ident].queued.agent_type
        if not only or stand_together(state, holder, only):
            state.free_promise(ident)


def ahead(
    state: State, event: Promised | PromiseDropped | Unpromised | Sought | Preempting | Spared
) -> None:
    """Change the state by one event of these."""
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
    """An allocation is to end for its replacement, or stays after all."""
    row = state.leases.row(event.allocation_id)
    if isinstance(event, Migrating):
        state.leases.set_migration(row, event.replacement, event.deadline_ms)
    else:
        state.leases.set_migration(row, 0, 0)
    state.leases.watch(row)


def promise_dropped(state: State, request_id: int) -> None:
    """Nothing is promised to a request any more, if anything was."""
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
    """Of each agent type, how many became victims in this hour of the group's clock."""
    agent_type = state.names.text(state.leases.get(row, "agent_type"))
    hour = state.now_ms // HOUR_MS
    before = {name: pair for name, pair in state.preemptions.items() if pair[0] == hour}
    count = before.get(agent_type, (hour, 0))[1]
    state.preemptions = {**before, agent_type: (hour, count + 1)}


def leave_queue(state: State, request_id: int) -> None:
    """It waits no more, and the next of its line stands at the front."""
    promise_dropped(state, request_id)
    state.hopeless.pop(request_id, None)
    now_first = state.queue.remove(request_id)
    if now_first:
        state.watch_first(now_first)


def time_passed(state: State) -> None:
    """The state's time is another; where past use is seen anew, so is who stands before whom."""
    past = state.quotas.past
    before, past.now_ms = past.now_ms, state.now_ms
    if before // LOOK_MS != state.now_ms // LOOK_MS:
        _seen_anew(state)


def remember(state: State, event: QueueSet) -> None:
    """Past use fades as these settings say."""
    past = state.quotas.past
    if (event.half_life_ms, event.reset) != (past.half_life_ms, past.reset):
        past.now_ms = state.now_ms
        state.quotas.remember(event.half_life_ms, event.reset)
    _seen_anew(state)


def past_reset(state: State, event: PastReset) -> None:
    """Past use is counted anew."""
    state.quotas.remember(0, event.reset)
    _seen_anew(state)


def _seen_anew(state: State) -> None:
    state.shares.clear()
    order_changed(state)

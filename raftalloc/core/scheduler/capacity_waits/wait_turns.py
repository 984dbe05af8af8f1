"""Let higher priorities go first when a waiting migration or reservation fits.

Timers fire before the queue is served, so a wait would otherwise take freed capacity ahead of every
request. If a rival may want the same capacity, the wait instead gets a hold for `DELAY_MS`. That
keeps out lower priorities, and the wait then takes what its rivals have left.

A *rival* is a pending request that outranks the wait, or a wait of higher priority.
"""

from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.scheduling.waits import CapacityAwaited
from raftalloc.core.scheduler.capacity_waits import waits
from raftalloc.core.scheduler.feasibility import Blocked, compile_pending, try_start
from raftalloc.core.scheduler.order.classes import outranks_wait
from raftalloc.core.state.deadlines import TimerType
from raftalloc.core.state.queue.plans import kind_of_wait
from raftalloc.core.state.root import State

RIVALS_MAX: Final = 16
"""Maximum pending requests considered: the first of each queue bucket, by priority and then age."""
DELAY_MS: Final = 1_000


def give_way(
    state: State, need: CapacityAwaited, slots: list[waits.Slot]
) -> CapacityAwaited | None:
    """Return a wait that briefly holds these slots, or None if its owner may take them now.

    `need` describes the owner's wait, and `slots` are the places found for it, one per node.
    """
    old = state.waits.by_id.get(need.owner_id)
    # Giving way needs a wait. If no more may begin, the owner takes the capacity now.
    if old is None and not waits.may_begin(state, need.priority):
        return None
    if old is not None and kind_of_wait(old).is_claim:
        return None  # Its own victims freed the capacity.
    if _is_higher_wait_due(state, need) or _can_rival_start(state, need.priority, slots):
        return waits.with_hold(state, need, slots, state.now_ms + DELAY_MS)
    return None


def _is_higher_wait_due(state: State, need: CapacityAwaited) -> bool:
    """Return whether a wait of higher priority, unless from the same node, is about to be retried."""
    for other in work.counted(state.waits.by_id.values(), 2):
        leaves_same_node = need.node_id and other.node_id == need.node_id
        if other.priority > need.priority and not leaves_same_node:
            # A migration's timer belongs to the node that it leaves. A reservation has its own.
            times = (
                state.current_deadline(TimerType.DRAIN_RETRY, other.node_id),
                state.current_deadline(TimerType.POOL_EVICTION, other.node_id),
                state.current_deadline(TimerType.RESERVATION_CHECK, other.owner_id),
            )
            if any(0 < at_ms <= state.now_ms for at_ms in times):
                return True
    return False


def _can_rival_start(state: State, priority: int, slots: list[waits.Slot]) -> bool:
    """Return whether a request that outranks the wait, and wants one of its kinds, could start."""
    buckets = state.queue.buckets
    rivals = np.flatnonzero(buckets.all_slots() & (buckets.priority >= priority))
    work.spend(10 + len(rivals) // 10)
    order = np.lexsort((buckets.head[rivals], -buckets.priority[rivals]))
    rivals = rivals[order][:RIVALS_MAX]
    # The resource kinds that the slots would take.
    kinds = {
        state.kinds.names[column]: None for _, placement in slots for column in placement.suppliers
    }
    heads = (state.queue.requests[head].queued for head in buckets.head[rivals].tolist())
    return any(
        outranks_wait(state, head, priority)
        and any(kind in kinds for kind, _ in head.total(head.count))
        and not isinstance(try_start(state, head, compile_pending(state, head)), Blocked)
        for head in heads
    )
